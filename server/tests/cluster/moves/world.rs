//! Holds the parts of one move, runs the user's commands on them, and judges how the move ends.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use ballast_api::error::Error as EtcdError;
use ballast_api::etcdserverpb as pb;
use ballast_api::mvccpb::KeyValue;
use ballast_testkit::process::ServerProcess;
use ballast_testkit::wait::{Retry, TIMEOUT, eventually};
use rustix::process::Signal;
use serde_json::Value;

use super::proxy::Hold;
use super::writer::Writer;
use crate::binary::ballast;
use crate::harness::{Cluster, Member, tool};

/// What a cut-over prints once it has sealed the source.
const STOP_NOW: &str = "stop all its members now";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    /// The copy is a data directory of Ballast.
    Inward,
    /// The copy is a data directory of etcd.
    Back,
}

pub(super) const DIRECTIONS: [Direction; 2] = [Direction::Inward, Direction::Back];

/// What the cut-over's journal says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Journal {
    Absent,
    Raised,
    Sealed,
    Done,
    Failed,
}

/// What a store does with a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Writes {
    Accepted,
    Blocked,
}

/// A source with a client that writes to it, and the member that is to replace it.
pub(super) struct Move {
    direction: Direction,
    pub(super) source: Cluster,
    pub(super) writer: Writer,
    pub(super) target: Cluster,
}

impl Move {
    /// Starts a source of `members` members, and returns when it has data. There is no copy yet.
    pub(super) async fn start(direction: Direction, members: usize) -> Self {
        Self::of_source(direction, Cluster::start(members, &[]).await).await
    }

    /// Like [`Self::start`], with a source that serves already.
    pub(super) async fn of_source(direction: Direction, source: Cluster) -> Self {
        let writer = Writer::start(&source.members[0]);
        writer.complete_a_round().await;
        Self {
            direction,
            source,
            writer,
            target: Cluster::prepare(1, &[]),
        }
    }

    /// Starts a source of one member, and returns when it has a copy that lacks the latest writes.
    pub(super) async fn mirrored(direction: Direction) -> Self {
        let world = Self::start(direction, 1).await;
        world.run_mirror().await;
        world.writer.complete_a_round().await;
        world
    }

    /// The client URLs of all the source's members.
    pub(super) fn endpoints(&self) -> String {
        let members = self.source.members.iter();
        let urls: Vec<_> = members.map(Member::client_url).collect();
        urls.join(",")
    }

    pub(super) fn spawn_mirror(&self, endpoints: &str) -> Tool {
        match self.direction {
            Direction::Inward => self.spawn(&["run", "--check-interval=200ms"], &[], endpoints),
            Direction::Back => self.spawn(&["back"], &self.member_flags(), endpoints),
        }
    }

    /// A mirror for the way back, which has each base proved by the program `etcd`.
    pub(super) fn spawn_proving_mirror(&self, etcd: &str) -> Tool {
        let words = ["back", "--prove-with", etcd];
        self.spawn(&words, &self.member_flags(), &self.endpoints())
    }

    pub(super) fn spawn_cutover(&self, endpoints: &str, flags: &[&str]) -> Tool {
        Tool::spawn(&mut self.cutover_command(endpoints, flags))
    }

    pub(super) fn cutover_command(&self, endpoints: &str, flags: &[&str]) -> Command {
        let command: &[&str] = match self.direction {
            Direction::Inward => &["cutover"],
            Direction::Back => &["back", "--cutover"],
        };
        let words = [command, &["--await-stop", "--timeout=10m"], flags].concat();
        self.command(&words, &self.member_flags(), endpoints)
    }

    pub(super) fn spawn(&self, words: &[&str], member_flags: &[String], endpoints: &str) -> Tool {
        Tool::spawn(&mut self.command(words, member_flags, endpoints))
    }

    fn command(&self, words: &[&str], member_flags: &[String], endpoints: &str) -> Command {
        let mut command = ballast();
        command
            .arg("mirror")
            .args(words)
            .args(member_flags)
            .arg(format!("--data-dir={}", self.copy_dir().display()))
            .arg(format!("--endpoints={endpoints}"))
            // On a busy machine these two timeouts could end a command that is only slow.
            .args(["--dial-timeout=0", "--keepalive-time=0"]);
        command
    }

    pub(super) fn member_flags(&self) -> [String; 4] {
        let member = &self.target.members[0];
        [
            format!("--name={}", member.name),
            format!("--initial-cluster={}", member.config().initial()),
            format!("--initial-cluster-token={}", self.target.token()),
            format!("--initial-advertise-peer-urls={}", member.peer_url()),
        ]
    }

    /// The `--data-dir` of the mirror and the cut-over.
    pub(super) fn copy_dir(&self) -> PathBuf {
        let member = &self.target.members[0];
        match self.direction {
            Direction::Inward => member.data_dir(),
            Direction::Back => member.folder().join("etcd"),
        }
    }

    /// A file of the mirror. On the way in, the cut-over renames the folder that holds it.
    pub(super) fn mirror_file(&self, name: &str) -> PathBuf {
        let folder = match self.direction {
            Direction::Inward if self.is_published() => "member",
            Direction::Inward => "member.mirroring",
            Direction::Back => "",
        };
        self.copy_dir().join(folder).join(name)
    }

    pub(super) fn journal(&self) -> Journal {
        match read_json(&self.mirror_file("cutover.json")) {
            None => Journal::Absent,
            Some(step) if step == "raised" => Journal::Raised,
            Some(step) if step.get("sealed").is_some() => Journal::Sealed,
            Some(step) if step.get("done").is_some() => Journal::Done,
            Some(step) if step.get("failed").is_some() => Journal::Failed,
            Some(step) => panic!("the journal has an unknown step: {step}"),
        }
    }

    /// A number in the mirror's report, or 0 before there is a report.
    pub(super) fn reported(&self, field: &str) -> i64 {
        let report = read_json(&self.mirror_file("mirror.json"));
        report.map_or(0, |report| report[field].as_i64().unwrap())
    }

    /// Whether a cut-over has decided that the copy replaces the source.
    pub(super) fn is_published(&self) -> bool {
        match self.direction {
            Direction::Inward => self.copy_dir().join("member").exists(),
            Direction::Back => self.journal() == Journal::Done,
        }
    }

    /// Tests ask this at each stage of a move, so it also checks that `ballast doctor` agrees.
    pub(super) async fn source_writes(&self) -> Writes {
        if probe(&self.source.members[0]).await.is_some() {
            self.source.assert_doctor_finds_nothing().await;
            Writes::Accepted
        } else {
            self.source.assert_doctor_finds_only_a_cutover();
            Writes::Blocked
        }
    }

    #[track_caller]
    pub(super) fn assert_doctor_says_of_copy(&self, words: &str) {
        let (_, printed) = tool(&["doctor", self.copy_dir().to_str().unwrap()]);
        assert!(printed.contains(words), "{printed}");
    }

    pub(super) fn stop_source(&mut self) {
        self.source.members.iter_mut().for_each(Member::kill);
    }

    pub(super) async fn restart_source(&mut self) {
        for index in 0..self.source.members.len() {
            self.source.run(index, "existing");
        }
        self.source.ready().await;
    }

    /// Waits until the running mirror has cleared the journal, and has copied a later write.
    pub(super) async fn wait_until_followed(&self, mirror: &mut Tool) {
        let is_cleared = || self.journal() == Journal::Absent;
        mirror.until("a cleared journal", is_cleared).await;

        let revision = probe(&self.source.members[0]).await;
        let revision = revision.expect("the mirror has left the source blocked");
        let is_copied = || self.reported("revision") >= revision;
        mirror.until("a current copy", is_copied).await;
    }

    /// Runs the mirror until it is current, and stops it. This also aborts a killed cut-over.
    pub(super) async fn run_mirror(&self) {
        let mut mirror = self.spawn_mirror(&self.endpoints());
        self.wait_until_followed(&mut mirror).await;
        mirror.interrupt();
        mirror.succeeds().await;
    }

    /// Runs a cut-over to its end.
    pub(super) async fn cut_over(&mut self) {
        let mut cutover = self.spawn_cutover(&self.endpoints(), &[]);
        self.wait_until_sealed(&mut cutover).await;
        self.stop_source();
        cutover.succeeds().await;
    }

    /// Waits until the cut-over asks the user to stop the source.
    pub(super) async fn wait_until_sealed(&self, cutover: &mut Tool) {
        cutover.asks_for_stop().await;
        assert_eq!(self.source_writes().await, Writes::Blocked);
        assert!(!self.is_published(), "the source has not stopped yet");
    }

    /// Asserts that only the source takes writes, and that it holds all that were acknowledged.
    pub(super) async fn assert_stayed(&mut self) {
        assert_eq!(self.source_writes().await, Writes::Accepted);
        self.writer.assert_held_by(&self.source.members[0]).await;

        assert!(!self.is_published());
        // The way back has no such guard, since etcd must be able to start on it after a disaster.
        if self.direction == Direction::Inward {
            self.target.run(0, "new");
            let member = &mut self.target.members[0];
            assert!(!member.wait_exit().await.success());
            let log = member.log();
            assert!(log.contains("contains a mirror"), "{log}");
        }
    }

    /// Starts the new store, and also the stopped source. Asserts that only the new store takes
    /// writes, and that it holds all that were acknowledged.
    pub(super) async fn assert_moved(&mut self) {
        assert!(self.is_published());
        if self.direction == Direction::Back {
            let etcd_dir = self.copy_dir();
            let import = ["import", etcd_dir.to_str().unwrap()];
            self.target.create_data(0, &import);
        }
        self.target.run(0, "new");
        self.restart_source().await;
        self.target.ready().await;

        assert_eq!(self.source_writes().await, Writes::Blocked);

        let new_member = &self.target.members[0];
        self.writer.assert_held_by(new_member).await;
        let left_behind = Contents::of(&self.source.members[0]).await;
        assert_eq!(Contents::of(new_member).await, left_behind);
        assert!(probe(new_member).await > Some(left_behind.revision));
        self.target.assert_doctor_finds_nothing().await;
    }
}

impl Drop for Move {
    #[expect(clippy::print_stderr, reason = "each test runs in both directions")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the direction of the move was {:?}", self.direction);
        }
    }
}

/// Returns nothing if the file does not exist.
fn read_json(path: &Path) -> Option<Value> {
    Some(serde_json::from_slice(&fs::read(path).ok()?).unwrap())
}

/// Writes a key, and returns its revision, or nothing if the store has a write block. Any other
/// failure, such as a timeout on a busy machine, is no answer to that question and is retried.
async fn probe(member: &Member) -> Option<i64> {
    eventually("a write that is accepted or blocked", || async {
        match member.put("probe", "").await {
            Ok(revision) => Some(Some(revision)),
            Err(status) if EtcdError::Corrupt.is(&status) => Some(None),
            Err(_) => None,
        }
    })
    .await
}

/// What a store holds now, including writes whose acknowledgement was lost.
#[derive(Debug, PartialEq)]
struct Contents {
    revision: i64,
    keys: Vec<KeyValue>,
    /// The granted TTL of each lease.
    leases: BTreeMap<i64, i64>,
}

impl Contents {
    async fn of(member: &Member) -> Self {
        let all_keys = pb::RangeRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            ..Default::default()
        };
        let range = member.kv().range(all_keys).await.unwrap().into_inner();

        let mut client = member.lease();
        let listed = client.lease_leases(pb::LeaseLeasesRequest {}).await;
        let mut leases = BTreeMap::new();
        for pb::LeaseStatus { id } in listed.unwrap().into_inner().leases {
            let request = pb::LeaseTimeToLiveRequest { id, keys: false };
            let lease = client.lease_time_to_live(request).await.unwrap();
            leases.insert(id, lease.get_ref().granted_ttl);
        }

        Self {
            revision: range.header.unwrap().revision,
            keys: range.kvs,
            leases,
        }
    }
}

/// A running mirror or cut-over.
pub(super) struct Tool(ServerProcess);

impl Tool {
    pub(super) fn spawn(command: &mut Command) -> Self {
        Self(ServerProcess::spawn(command).unwrap())
    }

    /// Waits until `holds` is true. Fails at once if the process exits.
    pub(super) async fn until(&mut self, what: &str, holds: impl Fn() -> bool) {
        let mut retry = Retry::new(what, TIMEOUT).without_backoff();
        while !holds() {
            let is_running = self.0.try_wait().unwrap().is_none();
            let may_wait = is_running && retry.sleep().await.is_ok();
            assert!(may_wait, "waited in vain for {what}:\n{}", self.0.log());
        }
    }

    pub(super) async fn asks_for_stop(&mut self) {
        self.0.wait_for_log(STOP_NOW).await.unwrap();
    }

    pub(super) async fn reaches(&mut self, hold: &Hold) {
        self.until("the held call", || hold.is_reached()).await;
    }

    /// Does what Ctrl-C does.
    pub(super) fn interrupt(&self) {
        self.0.signal(Signal::INT).unwrap();
    }

    /// Sends SIGKILL to a process that must still be running.
    pub(super) fn kill(mut self) {
        assert_eq!(self.0.try_wait().unwrap(), None, "{}", self.0.log());
        self.0.kill().unwrap();
    }

    /// Returns the output.
    pub(super) async fn succeeds(mut self) -> String {
        let status = self.0.wait_exit(TIMEOUT).await.unwrap();
        let output = self.0.log();
        assert!(status.success(), "{status}:\n{output}");
        output
    }

    /// Returns the output.
    pub(super) async fn fails_with(mut self, words: &str) -> String {
        let status = self.0.wait_exit(TIMEOUT).await.unwrap();
        let output = self.0.log();
        assert!(
            status.code() == Some(1) && output.contains(words),
            "expected a failure with {words:?}, but got {status}:\n{output}"
        );
        output
    }
}
