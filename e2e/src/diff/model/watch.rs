//! Models the responses of a watch stream.

use std::collections::BTreeMap;

use ballast_api::error::Error;
use ballast_api::etcdserverpb as pb;
use ballast_api::mvccpb::event::EventType;
use ballast_testkit::model::{Model, contains, header};
use bytes::Bytes;
use pb::watch_create_request::FilterType;

use super::super::op::{Op, Step};
use super::super::perform::Answer;
use super::super::watch::{Due, Plan, Session, SyncPoint, compaction_text, needs_sync_point};
use super::unary;

/// An open watch.
struct Watch {
    /// Its position in `Session::watches`.
    index: usize,
    key: Bytes,
    end: Bytes,
    /// The requested start revision; 0 means the next one.
    start: i64,
    /// The next revision to deliver.
    next: i64,
    filters: Vec<i32>,
    prev_kv: bool,
    compacted: bool,
}

#[derive(Default)]
struct Stream {
    session: Session,
    watches: BTreeMap<i64, Watch>,
    next_id: i64,
}

pub(super) fn answer(model: &mut Model, steps: &[Step]) -> (Answer, Plan) {
    let mut stream = Stream::default();
    let mut plan = Plan::default();
    for step in steps {
        let is_blocked = !blocking(model, &stream).is_empty();
        if needs_sync_point(step) {
            let compaction = matches!(step, Step::Write(Op::Compact(_)));
            let provable = compaction && !is_blocked && !stream.watches.is_empty();
            plan.points.push(SyncPoint {
                due: stream.due(),
                progress: provable.then(|| model.head()),
            });
        }
        let answered = match step {
            Step::Create(request) => {
                create(model, &mut stream, request);
                true
            }
            Step::Cancel(id) => cancel(model, &mut stream, *id),
            Step::Progress => false,
            Step::Write(Op::Compact(_)) if is_blocked => false,
            Step::Write(op) => {
                let answer = write(model, op);
                stream.session.replies.push(answer.text);
                true
            }
        };
        plan.answered.push(answered);
        deliver(model, &mut stream);
    }
    plan.points.push(SyncPoint {
        due: stream.due(),
        progress: None,
    });
    plan.blocking = blocking(model, &stream);
    for &id in &plan.blocking {
        cancel(model, &mut stream, id);
    }
    plan.progress = (!stream.watches.is_empty()).then(|| model.head());
    (stream.session.answer(), plan)
}

/// Returns the watches that keep etcd from sending progress on this stream.
fn blocking(model: &Model, stream: &Stream) -> Vec<i64> {
    let watches = stream.watches.iter();
    watches
        .filter(|(_, watch)| watch.compacted || watch.start > model.head())
        .map(|(id, _)| *id)
        .collect()
}

fn write(model: &mut Model, op: &Op) -> Answer {
    unary(model, op).unwrap_or_else(|status| Answer::refused(&status))
}

fn create(model: &Model, stream: &mut Stream, request: &pb::WatchCreateRequest) {
    let reply = pb::WatchResponse {
        header: header(model.head()),
        created: true,
        ..pb::WatchResponse::default()
    };
    let key = if request.key.is_empty() {
        Bytes::from_static(b"\0")
    } else {
        request.key.clone()
    };
    let refusal = if request.start_revision < 0 {
        Some(Error::Compacted.text())
    } else if !request.range_end.is_empty()
        && request.range_end != b"\0"[..]
        && key >= request.range_end
    {
        Some("mvcc: watcher range is empty")
    } else if request.watch_id != 0 && stream.watches.contains_key(&request.watch_id) {
        Some("mvcc: duplicate watch ID provided on the WatchStream")
    } else {
        None
    };
    if let Some(reason) = refusal {
        stream.session.reply(pb::WatchResponse {
            watch_id: -1,
            canceled: true,
            cancel_reason: reason.to_owned(),
            ..reply
        });
        return;
    }
    let mut watch_id = request.watch_id;
    if watch_id == 0 {
        while stream.watches.contains_key(&stream.next_id) {
            stream.next_id += 1;
        }
        watch_id = stream.next_id;
        stream.next_id += 1;
    }
    stream.watches.insert(
        watch_id,
        Watch {
            index: stream.session.watches.len(),
            key,
            end: request.range_end.clone(),
            start: request.start_revision,
            next: if request.start_revision == 0 {
                model.head() + 1
            } else {
                request.start_revision
            },
            filters: request.filters.clone(),
            prev_kv: request.prev_kv,
            compacted: false,
        },
    );
    stream.session.begin(watch_id);
    stream
        .session
        .reply(pb::WatchResponse { watch_id, ..reply });
}

/// Returns false for an unknown watch, whose cancellation gets no reply.
fn cancel(model: &Model, stream: &mut Stream, watch_id: i64) -> bool {
    let existed = stream.watches.remove(&watch_id).is_some();
    if existed {
        stream.session.reply(pb::WatchResponse {
            header: header(model.head()),
            watch_id,
            canceled: true,
            ..pb::WatchResponse::default()
        });
    }
    existed
}

/// Delivers all events up to the current revision.
fn deliver(model: &Model, stream: &mut Stream) {
    for (&watch_id, watch) in &mut stream.watches {
        let received = &mut stream.session.watches[watch.index];
        if watch.compacted || watch.next > model.head() {
            continue;
        }
        if watch.next < model.compacted() {
            watch.compacted = true;
            received.compacted = Some(compaction_text(pb::WatchResponse {
                // etcd sends revision 0 here.
                header: header(0),
                watch_id,
                canceled: true,
                compact_revision: model.compacted(),
                ..pb::WatchResponse::default()
            }));
            continue;
        }
        for event in model.events(watch.next, watch.prev_kv) {
            let filter = if event.r#type() == EventType::Delete {
                FilterType::Nodelete
            } else {
                FilterType::Noput
            };
            let key = event.kv.as_ref().map_or(&[][..], |kv| &kv.key);
            let wanted =
                contains(&watch.key, &watch.end, key) && !watch.filters.contains(&(filter as i32));
            if wanted {
                received.events.push(event);
            }
        }
        watch.next = model.head() + 1;
    }
}

impl Stream {
    fn due(&self) -> Vec<Due> {
        let watches = self.session.watches.iter();
        watches
            .map(|received| Due {
                events: received.events.len(),
                compacted: received.compacted.is_some(),
            })
            .collect()
    }
}
