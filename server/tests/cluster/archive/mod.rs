//! Tests the archive end to end: real members, the real archiver, and a directory or a service.
//!
//! `make archive-rounds` runs more rounds, and also the slow tests, which are ignored otherwise.

mod bucket;
mod certificates;
mod damage;
mod history;
mod keys;
mod loss;
mod points;
mod proofs;
mod restore;
mod retention;
mod sample;
mod stop;
mod survivor;
mod timelines;
mod unreliable;

use std::process::Command;
use std::time::Duration;

use ballast_api::etcdserverpb as pb;
use ballast_api::mvccpb::KeyValue;
use ballast_archive::report::{Outcome, State};
use ballast_testkit::http::get;
use ballast_testkit::ports::{free_port, local_url};
use ballast_testkit::process::ServerProcess;
use ballast_testkit::wait::{Retry, TIMEOUT};
use rustix::process::Signal;
use tokio::time::{Interval, MissedTickBehavior, interval};

use crate::harness::Member;
use bucket::Bucket;

const NO_PROOFS: &str = "--no-proofs";

/// `full` if `BALLAST_TEST_FULL` is set.
fn rounds(short: usize, full: usize) -> usize {
    std::env::var_os("BALLAST_TEST_FULL").map_or(short, |_| full)
}

/// Paces a loop of writes, which would otherwise take a whole core.
fn pace() -> Interval {
    let mut pace = interval(Duration::from_millis(rounds(50, 10) as u64));
    pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
    pace
}

/// A running `ballast archive run`, which is killed when it is dropped.
struct Archiver {
    process: ServerProcess,
    port: u16,
}

impl Archiver {
    /// Uploads every second, unless `flags` say otherwise.
    fn spawn<'a>(
        bucket: &Bucket,
        members: impl IntoIterator<Item = &'a Member>,
        flags: &[&str],
    ) -> Self {
        let endpoints: Vec<_> = members.into_iter().map(Member::client_url).collect();
        let port = free_port();
        let mut command = bucket.command(&format!("archive run --to={}", bucket.url()));
        command
            .env("BALLAST_ARCHIVE_INTERVAL", "1s")
            .arg(format!("--endpoints={}", endpoints.join(",")))
            .arg(format!("--listen=127.0.0.1:{port}"))
            .args(flags);
        let process = ServerProcess::spawn(&mut command).unwrap();
        Self { process, port }
    }

    /// Returns when the archiver has a base.
    async fn start<'a>(
        bucket: &Bucket,
        members: impl IntoIterator<Item = &'a Member>,
        flags: &[&str],
    ) -> Self {
        let mut archiver = Self::spawn(bucket, members, flags);
        archiver.until("a base", |it| it.last_base.is_some()).await;
        archiver
    }

    async fn get(&self, path: &str) -> anyhow::Result<(u16, String)> {
        get(&format!("{}{path}", local_url(self.port))).await
    }

    async fn state(&self) -> anyhow::Result<State> {
        Ok(serde_json::from_str(&self.get("/state").await?.1)?)
    }

    /// Waits for a state that `holds`. Fails at once if the archiver exits.
    async fn until(&mut self, what: &str, holds: impl Fn(&State) -> bool) -> State {
        let mut retry = Retry::new(what, TIMEOUT);
        loop {
            let state = match self.state().await {
                Ok(state) if holds(&state) => return state,
                other => other,
            };
            let waits = self.process.try_wait().unwrap().is_none() && retry.sleep().await.is_ok();
            assert!(waits, "{what}: {state:?}\n{}", self.process.log());
        }
    }

    /// Waits until `revision` can be restored.
    async fn reaches(&mut self, revision: i64) -> State {
        self.until("the revision", |it| it.revision >= revision)
            .await
    }

    /// Waits until the newest base has passed its proof.
    async fn proves(&mut self) -> State {
        self.until("a passed proof", |it| {
            let proof = it.last_proof.as_ref();
            proof.is_some_and(|proof| proof.outcome == Outcome::Passed)
                && it.last_passed_proof > it.last_base
        })
        .await
    }

    /// The value of `ballast_archive_<series>`.
    async fn metric(&self, series: &str) -> usize {
        let (_, text) = self.get("/metrics").await.unwrap();
        let prefix = format!("ballast_archive_{series} ");
        let value = text.lines().find_map(|line| line.strip_prefix(&prefix));
        value.unwrap().parse().unwrap()
    }

    /// Sends SIGTERM, and returns the log.
    async fn stop(mut self) -> String {
        self.process.signal(Signal::TERM).unwrap();
        let status = self.process.wait_exit(TIMEOUT).await.unwrap();
        assert!(status.success(), "{status}: {}", self.process.log());
        self.process.log()
    }
}

/// Returns what the command prints on stdout.
#[track_caller]
fn succeeds(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Asserts that the command fails and prints all of `words`. Returns all that it prints.
#[track_caller]
fn fails(command: &mut Command, words: &[&str]) -> String {
    let mut process = ServerProcess::spawn(command).unwrap();
    let (status, printed) = (process.wait_exit_blocking(TIMEOUT).unwrap(), process.log());
    let is_refusal = matches!(status.code(), Some(1 | 2 | 128));
    assert!(
        is_refusal && words.iter().all(|word| printed.contains(word)),
        "{command:?} should fail with {words:?}, but has {status}:\n{printed}"
    );
    printed
}

/// The current revision and all keys.
async fn all_keys(member: &Member) -> (i64, Vec<KeyValue>) {
    let request = pb::RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        ..Default::default()
    };
    let response = member.kv().range(request).await.unwrap().into_inner();
    (response.header.unwrap().revision, response.kvs)
}

/// Asserts that the archive's newest point has the member's keys.
async fn assert_latest_is(bucket: &Bucket, flags: &str, member: &Member) {
    let (copy, _) = bucket.start_copy(&format!("--keep-revision {flags}")).await;
    assert_eq!(all_keys(&copy.members[0]).await, all_keys(member).await);
}
