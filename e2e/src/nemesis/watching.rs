//! Runs watchers through one window (one fault and its recovery) and records their responses.
//!
//! Each member has one watcher of the whole keyspace, which resumes after every failure. Further
//! short-lived watchers use random ranges, filters and start revisions. Each stream is recorded as
//! a [`Session`].
//!
//! Not here: checking the sessions (`ballast_testkit::oracles`).

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result};
use ballast_api::etcdserverpb as pb;
use ballast_testkit::oracles::watch::{Response, Session};
use pb::watch_request::RequestUnion;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio_stream::wrappers::ReceiverStream;

use super::traffic::{PREFIX, PREFIX_END, Shared};
use crate::servers::store_server::Client;

const RANDOM_WATCHERS: usize = 4;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(300);
/// The time limit for opening a stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(3);

/// The watchers of a window.
#[derive(Debug)]
pub struct Watchers {
    shared: Arc<Shared>,
    /// For each member, the revision that its whole-keyspace watcher has reached.
    delivered: Vec<Arc<Mutex<i64>>>,
    ended: Arc<Mutex<Vec<(bool, Session)>>>,
    stop: tokio::sync::watch::Sender<bool>,
    tasks: tokio::task::JoinSet<()>,
}

impl Watchers {
    /// `after` is the revision before the window.
    pub fn start(shared: &Arc<Shared>, members: &[Client], after: i64, seed: u64) -> Self {
        let (stop, _) = tokio::sync::watch::channel(false);
        let mut watching = Self {
            shared: Arc::clone(shared),
            delivered: Vec::new(),
            ended: Arc::default(),
            stop,
            tasks: tokio::task::JoinSet::new(),
        };
        for (member, client) in members.iter().enumerate() {
            let delivered = Arc::new(Mutex::new(after));
            watching.delivered.push(Arc::clone(&delivered));
            let session = Session {
                member,
                key: "\0".to_owned(),
                end: "\0".to_owned(),
                start: after + 1,
                prev_kv: true,
                ..Session::default()
            };
            let stream = watching.stream();
            let client = client.clone();
            watching
                .tasks
                .spawn(async move { stream.whole_keyspace(client, session, &delivered).await });
        }
        for number in 0..RANDOM_WATCHERS {
            let stream = watching.stream();
            let members = members.to_vec();
            let random = StdRng::seed_from_u64(seed ^ (0x3a7c4 + number as u64));
            watching
                .tasks
                .spawn(async move { stream.short_lived(members, random).await });
        }
        watching
    }

    fn stream(&self) -> Stream {
        Stream {
            shared: Arc::clone(&self.shared),
            ended: Arc::clone(&self.ended),
            stop: self.stop.subscribe(),
        }
    }

    /// Returns the revision that each member's whole-keyspace watcher has reached.
    pub fn delivered(&self) -> Vec<i64> {
        self.delivered
            .iter()
            .map(|delivered| *delivered.lock().unwrap_or_else(PoisonError::into_inner))
            .collect()
    }

    /// Stops all watchers and returns their sessions, with `true` for those of the whole keyspace.
    pub async fn end(mut self) -> Vec<(bool, Session)> {
        self.stop.send_replace(true);
        while self.tasks.join_next().await.is_some() {}
        std::mem::take(&mut *self.ended.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

struct Stream {
    shared: Arc<Shared>,
    ended: Arc<Mutex<Vec<(bool, Session)>>>,
    stop: tokio::sync::watch::Receiver<bool>,
}

impl Stream {
    fn stopped(&self) -> bool {
        *self.stop.borrow()
    }

    fn keep(&self, whole_keyspace: bool, session: Session) {
        if !session.responses.is_empty() {
            let mut ended = self.ended.lock().unwrap_or_else(PoisonError::into_inner);
            ended.push((whole_keyspace, session));
        }
    }

    async fn whole_keyspace(
        mut self,
        client: Client,
        mut session: Session,
        delivered: &Mutex<i64>,
    ) {
        while !self.stopped() {
            let ended = self
                .watch(&client, &mut session, None, &mut |revision| {
                    let mut delivered = delivered.lock().unwrap_or_else(PoisonError::into_inner);
                    *delivered = revision.max(*delivered);
                })
                .await;
            let mut start = session.next();
            if let Ok(Some(compacted)) = ended {
                start = start.max(compacted);
            }
            let next = Session {
                start,
                responses: Vec::new(),
                ..session.clone()
            };
            self.keep(true, std::mem::replace(&mut session, next));
            if !self.stopped() {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }

    async fn short_lived(mut self, members: Vec<Client>, mut random: StdRng) {
        while !self.stopped() {
            let mut session = self.random(members.len(), &mut random);
            let life = Duration::from_millis(random.random_range(300..3_000));
            let member = session.member;
            // The second stream resumes the first on the next member.
            for _ in 0..2 {
                let client = &members[session.member];
                let _ = self
                    .watch(client, &mut session, Some(life), &mut |_| {})
                    .await;
                let next = Session {
                    start: session.next(),
                    member: (member + 1) % members.len(),
                    responses: Vec::new(),
                    ..session.clone()
                };
                self.keep(false, std::mem::replace(&mut session, next));
                if self.stopped() {
                    return;
                }
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    fn random(&self, members: usize, random: &mut StdRng) -> Session {
        let head = self.shared.head.load(Ordering::Acquire);
        let (key, end) = match random.random_range(0..4) {
            0 => (
                format!("{PREFIX}{}", random.random_range(0..10)),
                String::new(),
            ),
            1 => (format!("{PREFIX}3"), format!("{PREFIX}7")),
            _ => (PREFIX.to_owned(), PREFIX_END.to_owned()),
        };
        let start = match random.random_range(0..3) {
            0 => 0,
            1 => (head - random.random_range(0..100)).max(1),
            _ => head + random.random_range(0..20),
        };
        Session {
            member: random.random_range(0..members),
            key,
            end,
            start,
            no_puts: random.random_bool(0.15),
            no_deletes: random.random_bool(0.2),
            prev_kv: random.random_bool(0.5),
            responses: Vec::new(),
        }
    }

    /// Records one stream until it fails, `life` has passed or the window ends. Returns the compact
    /// revision if a compaction canceled the watch.
    async fn watch(
        &mut self,
        client: &Client,
        session: &mut Session,
        life: Option<Duration>,
        delivered: &mut (dyn FnMut(i64) + Send),
    ) -> Result<Option<i64>> {
        let (sender, receiver) = tokio::sync::mpsc::channel(4);
        let request = |union| pb::WatchRequest {
            request_union: Some(union),
        };
        sender
            .send(request(RequestUnion::CreateRequest(session.request())))
            .await?;
        let mut watch = client.watch.clone();
        let mut stop = self.stop.clone();
        let opening = watch.watch(ReceiverStream::new(receiver));
        let opened = tokio::select! {
            opened = tokio::time::timeout(OPEN_TIMEOUT, opening) => opened,
            _ = stop.wait_for(|&stop| stop) => return Ok(None),
        };
        let mut stream = opened
            .context("opening the watch stream timed out")??
            .into_inner();
        let mut progress_timer = tokio::time::interval(PROGRESS_INTERVAL);
        let end = async {
            match life {
                Some(life) => tokio::time::sleep(life).await,
                None => std::future::pending().await,
            }
        };
        tokio::pin!(end);
        loop {
            let response = tokio::select! {
                response = stream.message() => response?.context("the stream ended")?,
                _ = progress_timer.tick() => {
                    // A full queue already holds a progress request.
                    let progress = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
                    let _ = sender.try_send(request(progress));
                    continue;
                }
                () = &mut end => return Ok(None),
                _ = stop.wait_for(|&stop| stop) => return Ok(None),
            };
            let compacted = response.compact_revision;
            let canceled = response.canceled;
            let at = self.shared.clock.now_ns();
            session.responses.push(Response::of(&response, at)?);
            delivered(session.last_delivered());
            if canceled {
                return Ok((compacted > 0).then_some(compacted));
            }
        }
    }
}
