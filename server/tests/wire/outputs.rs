//! A member's log and audit log go to pipes that nobody reads for a while.

use std::process::Command;

use ballast_api::etcdserverpb as pb;
use ballast_testkit::client::Client;
use ballast_testkit::http::get;
use ballast_testkit::ports::{free_port, local_url};
use ballast_testkit::process::{READY, ServerProcess, listen_flags};
use ballast_testkit::wait::TIMEOUT;
use futures::{StreamExt, stream};
use pb::watch_request::RequestUnion;
use rustix::fs::{CWD, Mode, mkfifoat};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::net::unix::pipe;
use tokio::time::timeout;

use crate::binary::ballast;

const NOISE: &str = "ignoring watch request of unknown type";
/// More lines than a pipe and the log's queue hold.
const NOISE_LINES: usize = 30_000;
/// The same for the audit log.
const ACTIONS: usize = 700;

/// A member whose standard output is a pipe. Its standard error is a file.
struct Piped {
    process: ServerProcess,
    url: String,
    stdout: Lines<BufReader<pipe::Receiver>>,
    _dir: TempDir,
}

impl Piped {
    async fn start(flag: &str) -> Self {
        let (dir, url) = (tempfile::tempdir().unwrap(), local_url(free_port()));
        let path = dir.path().join("stdout");
        mkfifoat(CWD, &path, Mode::RUSR | Mode::WUSR).unwrap();
        let stdout = pipe::OpenOptions::new()
            .read_write(true)
            .open_receiver(&path);

        let mut command = Command::new("sh");
        command.env_clear().args(["-c", r#"exec "$@" >"$0""#]);
        command.arg(path).arg(ballast().get_program()).arg(flag);
        command.arg("--data-dir").arg(dir.path().join("data"));
        command.args(listen_flags(&url, &local_url(free_port())));

        let mut process = ServerProcess::spawn(&mut command).unwrap();
        process.wait_for_log(READY).await.unwrap();
        Self {
            process,
            url,
            stdout: BufReader::new(stdout.unwrap()).lines(),
            _dir: dir,
        }
    }

    /// Reads the pipe up to a line that contains `text`, which is the last of those returned.
    async fn read_until(&mut self, text: &str) -> Vec<Value> {
        let mut lines = Vec::new();
        loop {
            let line = timeout(TIMEOUT, self.stdout.next_line()).await;
            let line = line.unwrap().unwrap().unwrap();
            lines.push(line.parse().unwrap());
            if line.contains(text) {
                return lines;
            }
        }
    }

    async fn metric(&self, name: &str) -> u64 {
        let (_, text) = get(&format!("{}/metrics", self.url)).await.unwrap();
        let value = text.lines().find_map(|line| line.strip_prefix(name));
        value.unwrap().trim().parse().unwrap()
    }

    /// Returns once the member has logged [`NOISE_LINES`].
    async fn make_noise(&self) {
        let create = RequestUnion::CreateRequest(pb::WatchCreateRequest::default());
        let requests = stream::repeat(None)
            .take(NOISE_LINES)
            .chain(stream::iter([Some(create)]));
        let requests = requests.map(|request_union| pb::WatchRequest { request_union });

        let responses = Client::at(&self.url).unwrap().watch.watch(requests).await;
        let created = responses.unwrap().into_inner().message().await.unwrap();
        assert!(created.unwrap().created);
    }

    /// Makes [`ACTIONS`] calls that fail, and are audited with a long line each.
    async fn act(&self) {
        let mut client = Client::at(&self.url).unwrap();
        for _ in 0..ACTIONS {
            let request = pb::DowngradeRequest {
                version: "x".repeat(2000),
                ..Default::default()
            };
            client.maintenance.downgrade(request).await.unwrap_err();
        }
    }

    fn audit_lines_in_log(&self) -> usize {
        let log = self.process.log();
        log.matches("failed to write to the audit log").count()
    }
}

#[tokio::test]
async fn a_stalled_log_drops_its_oldest_lines_and_then_says_how_many() {
    let mut member = Piped::start("--log-outputs=stdout,stderr").await;
    member.make_noise().await;
    let counted = member.metric("ballast_log_dropped_lines_total").await;

    let lines = member.read_until(r#""output":"stdout""#).await;
    let dropped = lines.last().unwrap()["count"].as_u64().unwrap() as usize;
    let written = lines.iter().filter(|line| line["msg"] == NOISE).count();
    assert!(counted > 0 && written < NOISE_LINES, "{counted} {written}");
    assert!(written + dropped >= NOISE_LINES, "{written} {dropped}");
}

#[tokio::test]
async fn the_last_lines_reach_a_log_that_was_stalled_until_the_stop() {
    let mut member = Piped::start("--log-outputs=stdout,stderr").await;
    member.make_noise().await;

    member.process.signal(Signal::TERM).unwrap();
    let lines = member.read_until(r#""msg":"stopped""#).await;
    assert!(lines.iter().any(|line| line["msg"] == "stopping"));
}

#[tokio::test]
async fn each_audit_line_is_written_or_is_in_the_log_and_counted() {
    let mut member = Piped::start("--audit-log-file=stdout").await;
    member.act().await;
    let diverted = member.audit_lines_in_log();
    let counted = member.metric("ballast_audit_dropped_lines_total").await;

    let mut lines = member.read_until(r#""event":"dropped""#).await;
    let report = lines.pop().unwrap();
    assert_eq!(lines.len() + diverted, ACTIONS);
    assert_eq!(
        [report["count"].as_u64().unwrap(), counted],
        [diverted as u64; 2]
    );
}

#[tokio::test]
async fn a_member_stops_beside_a_stalled_audit_log_and_logs_the_lines_that_wait() {
    let mut member = Piped::start("--audit-log-file=stdout").await;
    member.act().await;
    let warning = "the audit log takes no lines";
    member.process.wait_for_log(warning).await.unwrap();

    member.process.signal(Signal::TERM).unwrap();
    member.process.wait_exit(TIMEOUT).await.unwrap();
    for _ in member.audit_lines_in_log()..ACTIONS {
        member.read_until("Downgrade").await;
    }
}
