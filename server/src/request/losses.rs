//! Holds what the archiver or the operator has seen of this store, and the store now lacks.
//!
//! The members pass that knowledge to each other outside the log, and keep it outside the database.
//! So no backup carries it into a restored store, and earlier releases never see it.
//!
//! Promises: a loss survives restarts and the replacement of members. An accepted loss stays
//! accepted if it is reported again. A member serves no keys while it is below a loss that is
//! marked to stop it. A fault of the file stops no member.
//!
//! Not here: finding a loss (`tools/archive/run/loss.rs`), and deciding whether it stops the store
//! (`serve/rpc/archive/loss.rs`).

use std::cmp::Reverse;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Instant;

use ballast_api::MemberId;
use ballast_api::ballast::v1::{Loss, Losses, ShareLossesReply, ShareLossesRequest};
use ballast_storage::dirs;
use ballast_text::loss::{advice, describe, stops};
use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::watch;
use tonic::Status;

use super::Context;
use crate::consensus::peer::Purpose;
use crate::runtime::clock;
use crate::runtime::tasks::blocking;

/// The newest stay. Losses travel in a response's metadata, which some clients limit to 8 KiB.
const LOSSES_MAX: usize = 4;
const TIMELINES_MAX: usize = 32;
/// A wall clock that has gained more than this on the monotonic clock has jumped.
const CLOCK_JUMP_MS: i64 = 2000;

/// The losses of this store, and the timelines to which its data was archived.
#[derive(Debug, Default)]
pub(crate) struct KnownLosses {
    known: Mutex<Losses>,
    /// What the file holds. The lock is held while the file is written.
    saved: tokio::sync::Mutex<Losses>,
    path: OnceLock<PathBuf>,
    /// The loss because of which this member serves no keys.
    stop: watch::Sender<Option<Loss>>,
    started: OnceLock<Started>,
}

/// When this member started, by both clocks.
#[derive(Clone, Copy, Debug)]
struct Started {
    wall_ms: i64,
    instant: Instant,
}

/// Since when a member has run in touch with a leader, and the revision that it has reached.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Uptime {
    /// After this time the member's disk has not been set back, and the member has not been cut
    /// off. A member of a release before 0.7.0 does not tell, and so counts as having always run.
    pub(crate) since_ms: i64,
    pub(crate) revision: i64,
}

impl Uptime {
    /// That of a member which vouches for no time at all.
    const NEVER: Self = Self {
        since_ms: i64::MAX,
        revision: 0,
    };
}

/// A peer's answer in an exchange of losses.
struct Answer {
    known: Losses,
    uptime: Uptime,
}

impl From<ShareLossesReply> for Answer {
    fn from(reply: ShareLossesReply) -> Self {
        Self {
            known: Losses {
                losses: reply.losses,
                timelines: reply.timelines,
            },
            uptime: Uptime {
                since_ms: reply.running_since_ms,
                revision: reply.revision,
            },
        }
    }
}

impl KnownLosses {
    /// Reads the file of a member at `revision`, and keeps it current from now on. Blocking.
    pub(crate) fn open(&self, path: PathBuf, revision: i64) {
        match load(&path) {
            Ok(stored) => *self.known.lock() = stored,
            Err(error) => warn_of_file(&path, &error),
        }
        self.path.get_or_init(|| path);
        self.started.get_or_init(|| Started {
            wall_ms: clock::wall_ms(),
            instant: clock::now(),
        });
        self.stop_or_resume(revision);
    }

    /// The time since which this member has run, so that its disk cannot have been set back. None
    /// if the wall clock has jumped ahead, as when a machine is set back with its memory.
    fn running_since_ms(&self) -> Option<i64> {
        let started = self.started.get()?;
        let run_ms = i64::try_from((clock::now() - started.instant).as_millis()).ok()?;
        let missed_ms = clock::wall_ms() - started.wall_ms - run_ms;
        (missed_ms < CLOCK_JUMP_MS).then_some(started.wall_ms)
    }

    pub(crate) fn get(&self) -> Losses {
        self.known.lock().clone()
    }

    pub(crate) fn unaccepted(&self) -> Vec<Loss> {
        let mut losses = self.known.lock().losses.clone();
        losses.retain(|loss| !loss.accepted);
        losses
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stop.borrow().is_some()
    }

    /// Changes whenever [`Self::is_stopped`] does.
    pub(crate) fn stop_changes(&self) -> watch::Receiver<Option<Loss>> {
        self.stop.subscribe()
    }

    /// The error for calls that concern keys, while a loss stops this member.
    pub(crate) fn refusal(&self) -> Option<Status> {
        self.stop.borrow().as_ref().map(refusal)
    }

    /// Resolves with [`Self::refusal`] as soon as there is one.
    pub(crate) fn next_refusal(&self) -> impl Future<Output = Status> + Send + use<> {
        let mut changes = self.stop_changes();
        async move {
            let stop = changes.wait_for(Option::is_some).await.ok();
            let status = stop.and_then(|stop| stop.as_ref().map(refusal));
            match status {
                Some(status) => status,
                None => std::future::pending().await,
            }
        }
    }

    /// Each member compares its own revision. So one whose right disk was put back goes on serving,
    /// whatever its peers tell it.
    fn stop_or_resume(&self, revision: i64) {
        let known = self.known.lock();
        let cause = known.losses.iter().find(|loss| stops(loss, revision));
        if cause.is_some() == self.is_stopped() {
            return;
        }

        self.stop.send_replace(cause.cloned());
        if let Some(loss) = cause {
            tracing::error!(
                what = describe(loss),
                advice = advice(loss, revision),
                "the store has lost writes; this member serves no keys"
            );
        } else {
            tracing::info!("lost writes no longer keep this member from serving keys");
        }
    }

    /// Adds `news` to what a member at `revision` knows, and brings the file up to date.
    async fn learn(&self, news: Losses, revision: i64) {
        merge(&mut self.known.lock(), news);
        self.stop_or_resume(revision);

        let mut saved = self.saved.lock().await;
        let known = self.get();
        let Some(path) = self.path.get().filter(|_| *saved != known) else {
            return;
        };
        let (target, bytes) = (path.clone(), known.encode_to_vec());
        let save = move || dirs::replace_file(&target, &bytes).map_err(io::Error::other);
        match blocking(save).await.flatten() {
            Ok(()) => *saved = known,
            Err(error) => warn_of_file(path, &error),
        }
    }
}

impl Context {
    /// The error for calls that concern keys, while a data mismatch or a loss stops this member.
    pub(crate) fn refusal_of_keys(&self) -> Option<Status> {
        self.mismatch_refusal().or_else(|| self.losses.refusal())
    }

    /// Adds `news` to what is known. That may stop this member, or let it serve again.
    pub(crate) async fn learn_losses(&self, news: Losses) {
        let revision = self.store.view().revision();
        self.losses.learn(news, revision).await;
    }

    pub(crate) fn uptime(&self) -> Uptime {
        let uptime = |started_ms: i64| Uptime {
            since_ms: started_ms.max(self.raft.leadership.returned_ms()),
            revision: self.store.view().revision(),
        };
        self.losses.running_since_ms().map_or(Uptime::NEVER, uptime)
    }

    /// Exchanges what is known with each peer that answers. Returns the uptimes of those peers.
    pub(crate) async fn share_losses(&self) -> Vec<Uptime> {
        let mut others = self.raft.peers().ids();
        others.retain(|id| *id != self.cluster.member_id);
        let replies = join_all(others.into_iter().map(|id| self.exchange_losses(id))).await;

        let (mut news, mut uptimes) = (Losses::default(), Vec::new());
        for reply in replies.into_iter().flatten() {
            merge(&mut news, reply.known);
            uptimes.push(reply.uptime);
        }
        self.learn_losses(news).await;
        uptimes
    }

    /// Learns what a majority knows. Unlike [`Self::share_losses`], it waits for no member that is
    /// not needed for that.
    pub(crate) async fn ask_for_losses(&self) {
        let ask = |id| async move { (id, self.exchange_losses(id).await) };
        let mut replies: FuturesUnordered<_> = self
            .raft
            .roster
            .other_voters()
            .into_iter()
            .map(ask)
            .collect();

        let mut news = Losses::default();
        let mut answered = vec![self.cluster.member_id];
        while !self.raft.roster.is_quorum(|id| answered.contains(&id))
            && let Some((id, reply)) = replies.next().await
        {
            if let Some(reply) = reply {
                merge(&mut news, reply.known);
                answered.push(id);
            }
        }
        self.learn_losses(news).await;
    }

    /// Tells a peer what is known, and returns what that peer knows.
    async fn exchange_losses(&self, peer: MemberId) -> Option<Answer> {
        let (leader, term) = self.leadership();
        let mut client = self.raft.peers().client(peer, Purpose::Forward)?;
        let reply = client.share_losses(ShareLossesRequest {
            known: Some(self.losses.get()),
            origin: self.origin_digest(),
            leader,
            term,
        });
        let reply = tokio::time::timeout(self.watch.election_timeout, reply).await;
        Some(reply.ok()?.ok()?.into_inner().into())
    }

    /// Answers [`Self::share_losses`].
    pub(crate) async fn receive_losses(&self, request: ShareLossesRequest) -> ShareLossesReply {
        // While machines are restored in turn, the old store still runs under the same IDs. A
        // member that does not know its origin is recognised by its leader.
        let (leader, term) = self.leadership();
        let is_same_store = request.origin == self.origin_digest()
            || (request.leader, request.term) == (leader, term);
        let (known, uptime) = if leader != 0 && is_same_store {
            self.learn_losses(request.known.unwrap_or_default()).await;
            (self.losses.get(), self.uptime())
        } else {
            (Losses::default(), Uptime::NEVER)
        };

        ShareLossesReply {
            losses: known.losses,
            timelines: known.timelines,
            running_since_ms: uptime.since_ms,
            revision: uptime.revision,
        }
    }

    /// The leader's ID, or 0, and the term.
    fn leadership(&self) -> (u64, u64) {
        let status = self.raft.status();
        (MemberId::to_wire(status.leader), status.term)
    }

    fn origin_digest(&self) -> u64 {
        self.raft.origin().map_or(0, |origin| origin.digest)
    }
}

/// Unavailable, so that clients try again until a person has chosen.
fn refusal(loss: &Loss) -> Status {
    Status::unavailable(format!(
        "ballast: this member serves no keys because the store has lost writes up to revision {}; \
         see `ballast doctor --endpoints URL`",
        loss.seen_revision
    ))
}

fn merge(known: &mut Losses, news: Losses) {
    for loss in news.losses.into_iter().take(LOSSES_MAX) {
        let same = known.losses.iter_mut().find(|same| {
            same.seen_revision == loss.seen_revision && same.timeline == loss.timeline
        });
        match same {
            Some(same) => {
                same.accepted |= loss.accepted;
                same.stops |= loss.stops;
                same.time_ms = same.time_ms.min(loss.time_ms);
            }
            None => known.losses.push(loss),
        }
    }

    // Later reports must not push out a loss for which the store waits.
    known.losses.sort_by_key(|loss| {
        let awaits_choice = loss.stops && !loss.accepted;
        Reverse((awaits_choice, loss.time_ms, loss.seen_revision))
    });
    known.losses.truncate(LOSSES_MAX);

    // A timeline's name begins with its time.
    known.timelines.extend(news.timelines);
    known.timelines.sort_by(|one, other| other.cmp(one));
    known.timelines.dedup();
    known.timelines.truncate(TIMELINES_MAX);
}

/// Reads a member's file. Blocking.
pub(crate) fn load(path: &Path) -> io::Result<Losses> {
    match std::fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Losses::default()),
        read => Ok(Losses::decode(&read?[..])?),
    }
}

fn warn_of_file(path: &Path, error: &io::Error) {
    tracing::warn!(path = %path.display(), %error, "failed to read or write the record of lost writes; check the disk");
}
