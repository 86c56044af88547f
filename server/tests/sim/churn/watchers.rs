//! Runs a few watchers on one stream, and resumes them on one member after another.
//!
//! Each watcher must get exactly its events. At the end, each must reach the newest revision.

use std::time::Duration;

use ballast_api::etcdserverpb as pb;
use ballast_testkit::oracles::watch::{Response, Session};
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use rand::RngExt;
use rand::seq::IndexedRandom;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Status, Streaming};

use super::writer::{self, BUSY_KEYS, FLOOD_EVENT_BYTES};
use super::{Client, SMALL_KEYS};
use crate::expected::now_ns;
use crate::net;

const WATCHERS: usize = 3;
/// After this silence, the client asks for progress.
const SILENCE_MAX: Duration = Duration::from_millis(150);
/// How long the watchers may take to reach the newest revision, once the faults have ended.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(15);
/// HTTP/2's windows. The small one lets little wait in the client when it stops reading.
const WINDOW_BYTES: u32 = 64 << 10;
const STALLED_WINDOW_BYTES: u32 = 2 * FLOOD_EVENT_BYTES as u32;
/// The watch ID of a notification for all watchers of a stream.
const ALL_WATCHERS: i64 = -1;

/// The first stream after `floods_at` is not read during a flood of writes.
pub(super) async fn watch(mut client: Client, mut floods_at: Option<Duration>) {
    let mut sessions = Vec::new();
    loop {
        let is_last = !client.pause(0..=200).await;
        let is_due = |at: &mut Duration| is_last || *at <= turmoil::elapsed();
        let stalls = floods_at.take_if(is_due).is_some();
        replenish(&mut client, &mut sessions, stalls, is_last);

        let member = client.any_member();
        client.findings.note(format!("watches on {member}"));
        let has_finished = use_stream(&mut client, &member, &mut sessions, stalls, is_last).await;
        for session in &sessions {
            check(&client, session);
        }
        if has_finished {
            return;
        }
        sessions = sessions.iter().map(resumed).collect();
    }
}

/// Replaces some of the watchers with new ones.
fn replenish(client: &mut Client, sessions: &mut Vec<Session>, stalls: bool, is_last: bool) {
    sessions.retain(|_| is_last || client.rng.random_bool(0.6));
    sessions.resize_with(WATCHERS, || any_watch(client));
    if stalls {
        sessions[0] = Session {
            key: "w/".to_owned(),
            end: "w0".to_owned(),
            start: 0,
            no_puts: false,
            ..any_watch(client)
        };
    }

    // A stream gets no progress while one of its watchers waits for a future revision.
    if is_last {
        let head = *client.history().end();
        for session in sessions {
            session.start = session.start.min(head);
        }
    }
}

fn any_watch(client: &mut Client) -> Session {
    let one_key = format!("w/{}", client.rng.random_range(0..BUSY_KEYS));
    let ranges = [
        SMALL_KEYS,
        (one_key.as_str(), ""),
        ("w/", "w0"),
        ("w/2", "w/5"),
        ("q/", "q0"),
        ("ttl/", "ttl0"),
        // Reads of this key bring the watcher progress.
        ("k0", ""),
        ("nothing/", "nothing0"),
    ];
    let (key, end) = *ranges.choose(&mut client.rng).unwrap();
    let start = match client.rng.random_range(0..10) {
        0..2 => 0,
        2 => client.history().end() + client.rng.random_range(1..20),
        _ => client.past_revision(),
    };
    Session {
        key: key.to_owned(),
        end: end.to_owned(),
        start,
        no_puts: client.rng.random_bool(0.15),
        no_deletes: client.rng.random_bool(0.2),
        prev_kv: client.rng.random_bool(0.6),
        ..Session::default()
    }
}

/// The watch that goes on where this one ended, or else at the compaction that cancelled it.
fn resumed(session: &Session) -> Session {
    let compacted = session.responses.last().map(|last| last.compact_revision);
    Session {
        start: session.next().max(compacted.unwrap_or_default()),
        key: session.key.clone(),
        end: session.end.clone(),
        responses: Vec::new(),
        ..*session
    }
}

/// Returns true if this was the last stream, and it needs no repetition.
async fn use_stream(
    client: &mut Client,
    member: &str,
    sessions: &mut [Session],
    stalls: bool,
    is_last: bool,
) -> bool {
    let window_bytes = if stalls {
        STALLED_WINDOW_BYTES
    } else {
        WINDOW_BYTES
    };
    let Ok(mut stream) = Stream::open(client, connect(member, window_bytes), sessions).await else {
        return false;
    };
    if stalls {
        writer::flood(client).await;
        sleep(client.millis(0..=1000)).await;
    }

    if !is_last {
        let life = client.millis(300..=2000) * if stalls { 2 } else { 1 };
        _ = timeout(life, stream.read_until(client, sessions, i64::MAX)).await;
        return false;
    }

    let head = *client.history().end();
    let reading = stream.read_until(client, sessions, head);
    if let Ok(outcome) = timeout(DELIVERY_TIMEOUT, reading).await {
        return outcome.is_ok();
    }

    // A member that has been removed gets no more entries.
    let is_member = client.shared.members.lock().iter().any(|it| it == member);
    if is_member {
        let reached: Vec<_> = sessions.iter().map(Session::delivered).collect();
        let violation = format!("watchers on {member} stay at {reached:?}, before {head}");
        client.findings.violated(violation);
    }
    is_member
}

/// A connection of its own, which ends with its stream.
fn connect(member: &str, window_bytes: u32) -> Channel {
    let endpoint = Endpoint::from_shared(net::url(member)).unwrap();
    net::channel(&endpoint.initial_stream_window_size(window_bytes))
}

struct Stream {
    requests: mpsc::Sender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
}

impl Stream {
    /// The member numbers the watchers from 0, so a watch ID is an index into `sessions`.
    async fn open(client: &Client, channel: Channel, sessions: &[Session]) -> Result<Self, Status> {
        let (requests, queued) = mpsc::channel(WATCHERS);
        for session in sessions {
            let request_union = Some(RequestUnion::CreateRequest(session.request()));
            let create = pb::WatchRequest { request_union };
            requests.try_send(create).unwrap();
        }

        let mut watch = WatchClient::new(channel);
        let opening = watch.watch(ReceiverStream::new(queued));
        let responses = client.call("open a watch stream", opening).await?;
        Ok(Self {
            requests,
            responses,
        })
    }

    /// Records responses until each watcher has reached `revision` or is cancelled.
    async fn read_until(
        &mut self,
        client: &Client,
        sessions: &mut [Session],
        revision: i64,
    ) -> Result<(), Status> {
        let is_done =
            |session: &Session| is_cancelled(session) || session.last_delivered() >= revision;
        while !sessions.iter().all(is_done) {
            let Ok(message) = timeout(SILENCE_MAX, self.responses.message()).await else {
                // A full queue already holds such a request.
                let request_union =
                    Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
                _ = self.requests.try_send(pb::WatchRequest { request_union });
                continue;
            };
            let message = message?.ok_or_else(|| Status::unavailable("the stream has ended"))?;

            for (id, session) in (0..).zip(&mut *sessions) {
                let is_for_all = message.watch_id == ALL_WATCHERS && !is_cancelled(session);
                if is_for_all || message.watch_id == id {
                    record(client, session, &message);
                }
            }
        }
        Ok(())
    }
}

fn is_cancelled(session: &Session) -> bool {
    session.responses.last().is_some_and(|last| last.canceled)
}

fn record(client: &Client, session: &mut Session, message: &pb::WatchResponse) {
    let response = Response::of(message, now_ns()).unwrap();
    let (id, events, compacted) = (message.watch_id, &response.events, message.compact_revision);
    let revisions: Vec<_> = events.iter().map(|event| event.kv.modified).collect();
    client.findings.note(format!(
        "watcher {id} gets {revisions:?} at {}, compacted {compacted}",
        response.revision
    ));
    client.count(|tally| {
        tally.events += events.len();
        tally.overtaken += usize::from(compacted > 0);
    });

    if let Err(violation) = check_at_arrival(client, session, &response) {
        let (key, start) = (&session.key, session.start);
        let violation = format!("watch of {key:?} from {start}: {violation}");
        client.findings.violated(violation);
    }
    session.responses.push(response);
}

/// Checks what a later compaction would excuse, and what Ballast promises beyond etcd.
fn check_at_arrival(client: &Client, session: &Session, response: &Response) -> Result<(), String> {
    let expected = client.findings.expected();
    let compacted = expected.model.compacted();
    if response.canceled && !(1..=compacted).contains(&response.compact_revision) {
        return Err(format!(
            "{response:?}, but the store is compacted at {compacted}"
        ));
    }

    // Only the events at which a watch starts may have lost their previous values.
    let lacking = response.events.iter().filter(|event| event.prev.is_none());
    for event in lacking.filter(|_| session.prev_kv) {
        let revision = event.kv.modified;
        let mut due = expected.events_at(revision);
        let has_prev = due.any(|due| due.kv == event.kv && due.prev.is_some());
        if has_prev && (revision != session.start || revision > compacted) {
            return Err(format!("{event:?} lacks its previous value"));
        }
    }
    Ok(())
}

fn check(client: &Client, session: &Session) {
    let violations = session.check(&client.findings.expected().reference);
    for violation in violations {
        client.findings.violated(violation);
    }
}
