//! Tells the machine's stalls from the server's, by a control: a plain loop of writes and syncs.
//!
//! A stall that the control met too may be the machine's. But a server's own writes can stall the
//! control as well, so only as many are left out as the control meets beside an idle server.

use std::cmp::Reverse;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use ballast_e2e::wait;

/// A turn of the control or a request that takes longer than this has met a stall.
const STALL: Duration = Duration::from_millis(10);
/// The pause in each turn, so that the control leaves the disk to the server.
const PAUSE: Duration = Duration::from_millis(2);
const WRITE_BYTES: usize = 512;

/// The time of a stall, or of a request from when it was due until its response.
pub(crate) type Span = Range<Instant>;

/// Runs the control in `folder` for as long as `work` takes, and also returns its stalls.
pub(crate) async fn beside<T>(
    folder: &Path,
    work: impl Future<Output = Result<T>>,
) -> Result<(T, Vec<Span>)> {
    // The file has a name, since some file systems do less for a deleted one.
    let file = tempfile::NamedTempFile::new_in(folder)?;
    let (running, stopped) = mpsc::channel::<()>();
    let control = tokio::task::spawn_blocking(move || {
        let (mut stalls, mut began) = (Vec::new(), wait::now());
        // The pause is part of the turn: a machine can also stall by not running a thread.
        while stopped.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout) {
            file.as_file().write_all_at(&[1; WRITE_BYTES], 0)?;
            file.as_file().sync_data()?;
            let turn = began..wait::now();
            began = turn.end;
            if length(&turn) > STALL {
                stalls.push(turn);
            }
        }
        anyhow::Ok(stalls)
    });
    let value = work.await;
    drop(running);
    let stalls = control.await?.context("the control")?;
    Ok((value?, stalls))
}

pub(crate) fn length(span: &Span) -> Duration {
    span.end - span.start
}

/// Chooses at most `allowed` of the control's stalls: those that held up the most requests. Chooses
/// none if too few requests would remain to show anything.
pub(crate) fn excused(stalls: &[Span], requests: &[Span], allowed: usize) -> Vec<Span> {
    let slow: Vec<&Span> = requests
        .iter()
        .filter(|request| length(request) > STALL)
        .collect();
    let held_up = |stall| {
        slow.iter()
            .filter(|request| overlap(request, stall))
            .count()
    };
    let mut shared: Vec<(usize, &Span)> =
        stalls.iter().map(|stall| (held_up(stall), stall)).collect();
    shared.retain(|&(requests, _)| requests > 0);
    shared.sort_by_key(|&(requests, _)| Reverse(requests));
    let worst = shared.into_iter().take(allowed);
    let worst: Vec<Span> = worst.map(|(_, stall)| stall.clone()).collect();
    if 2 * latencies_outside(requests, &worst).len() < requests.len() {
        return Vec::new();
    }
    worst
}

/// The sorted latencies of the requests that were under way during none of these stalls.
pub(crate) fn latencies_outside(requests: &[Span], stalls: &[Span]) -> Vec<Duration> {
    let is_outside = |request: &&Span| !stalls.iter().any(|stall| overlap(request, stall));
    let mut latencies: Vec<Duration> = requests.iter().filter(is_outside).map(length).collect();
    latencies.sort_unstable();
    latencies
}

fn overlap(one: &Span, other: &Span) -> bool {
    one.start < other.end && other.start < one.end
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A request of 1 ms is due each millisecond for a second, and waits for the end of a stall of
    /// the server. Returns how many stalls are left out, and the slowest request that remains.
    fn judge(server: &[(u64, u64)], control: &[(u64, u64)], allowed: usize) -> (usize, u128) {
        let start = wait::now();
        let span =
            |(from, to)| start + Duration::from_millis(from)..start + Duration::from_millis(to);
        let request = |due| {
            let stall = server.iter().find(|(from, to)| (*from..*to).contains(&due));
            span((due, stall.map_or(due, |stall| stall.1) + 1))
        };
        let requests: Vec<Span> = (0..1_000).map(request).collect();
        let stalls: Vec<Span> = control.iter().copied().map(span).collect();
        let excused = excused(&stalls, &requests, allowed);
        let slowest = latencies_outside(&requests, &excused).pop().unwrap();
        (excused.len(), slowest.as_millis())
    }

    #[test]
    fn a_stall_that_the_control_met_too_is_left_out() {
        assert_eq!(judge(&[(100, 180)], &[(102, 180)], 1), (1, 1));
    }

    #[test]
    fn a_stall_of_the_server_alone_stays() {
        assert_eq!(judge(&[(100, 180)], &[(500, 580)], 5), (0, 81));
    }

    #[test]
    fn no_more_stalls_are_left_out_than_beside_an_idle_server_and_the_worst_first() {
        let stalls = [(100, 130), (300, 380), (500, 550)];
        assert_eq!(judge(&stalls, &stalls, 0), (0, 81));
        assert_eq!(judge(&stalls, &stalls, 2), (2, 31));
    }

    #[test]
    fn a_run_that_is_mostly_stalls_does_not_pass_on_its_rest() {
        assert_eq!(judge(&[(100, 900)], &[(100, 900)], 1), (0, 801));
    }

    #[test]
    fn what_the_server_stalls_after_the_control_stays() {
        assert_eq!(judge(&[(100, 180)], &[(100, 120)], 1), (1, 61));
    }
}
