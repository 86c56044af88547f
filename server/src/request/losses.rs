//! Holds what the archiver or the operator has seen of this store, and the store now lacks.
//!
//! The members pass that knowledge to each other outside the log, and keep it outside the database.
//! So no backup carries it into a restored store, and earlier releases never see it.
//!
//! Promises: a loss survives restarts and the replacement of members. An accepted loss stays
//! accepted if it is reported again. Neither a loss nor a fault of its file stops a member.
//!
//! Not here: finding a loss (`tools/archive/run/loss.rs`).

use std::cmp::Reverse;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use ballast_api::MemberId;
use ballast_api::ballast::v1::{Loss, Losses, ShareLossesRequest};
use ballast_storage::dirs;
use futures::future::join_all;
use parking_lot::Mutex;
use prost::Message as _;

use super::Context;
use crate::consensus::peer::Purpose;
use crate::runtime::tasks::blocking;

/// The newest stay. Losses travel in a response's metadata, which some clients limit to 8 KiB.
const LOSSES_MAX: usize = 4;
const TIMELINES_MAX: usize = 32;

/// The losses of this store, and the timelines to which its data was archived.
#[derive(Debug, Default)]
pub(crate) struct KnownLosses {
    known: Mutex<Losses>,
    /// What the file holds. The lock is held while the file is written.
    saved: tokio::sync::Mutex<Losses>,
    path: OnceLock<PathBuf>,
}

impl KnownLosses {
    /// Reads the file, and keeps it current from now on. Blocking.
    pub(crate) fn open(&self, path: PathBuf) {
        match load(&path) {
            Ok(stored) => *self.known.lock() = stored,
            Err(error) => warn_of_file(&path, &error),
        }
        self.path.get_or_init(|| path);
    }

    pub(crate) fn get(&self) -> Losses {
        self.known.lock().clone()
    }

    pub(crate) fn unaccepted(&self) -> Vec<Loss> {
        let mut losses = self.known.lock().losses.clone();
        losses.retain(|loss| !loss.accepted);
        losses
    }

    /// Adds `news` to what is known, and writes the file if that lacks anything.
    pub(crate) async fn learn(&self, news: Losses) {
        merge(&mut self.known.lock(), news);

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
    /// Exchanges what is known with each peer that answers.
    pub(crate) async fn share_losses(&self) {
        let peers = self.raft.peers();
        let (leader, term) = self.leadership();
        let exchange = |id| async move {
            let mut client = peers.client(id, Purpose::Forward)?;
            let reply = client.share_losses(ShareLossesRequest {
                known: Some(self.losses.get()),
                origin: self.origin_digest(),
                leader,
                term,
            });
            let reply = tokio::time::timeout(self.watch.election_timeout, reply).await;
            Some(reply.ok()?.ok()?.into_inner())
        };

        let mut others = peers.ids();
        others.retain(|id| *id != self.cluster.member_id);
        let replies = join_all(others.into_iter().map(exchange)).await;
        let mut news = Losses::default();
        for reply in replies.into_iter().flatten() {
            merge(&mut news, reply);
        }
        self.losses.learn(news).await;
    }

    /// Answers [`Self::share_losses`].
    pub(crate) async fn receive_losses(&self, request: ShareLossesRequest) -> Losses {
        // While machines are restored in turn, the old store still runs under the same IDs. A
        // member that does not know its origin is recognised by its leader.
        let (leader, term) = self.leadership();
        let is_same_store = request.origin == self.origin_digest()
            || (request.leader, request.term) == (leader, term);
        if leader == 0 || !is_same_store {
            return Losses::default();
        }
        self.losses.learn(request.known.unwrap_or_default()).await;
        self.losses.get()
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

fn merge(known: &mut Losses, news: Losses) {
    for loss in news.losses.into_iter().take(LOSSES_MAX) {
        let same = known.losses.iter_mut().find(|same| {
            same.seen_revision == loss.seen_revision && same.timeline == loss.timeline
        });
        match same {
            Some(same) => {
                same.accepted |= loss.accepted;
                same.time_ms = same.time_ms.min(loss.time_ms);
            }
            None => known.losses.push(loss),
        }
    }
    (known.losses).sort_by_key(|loss| Reverse((loss.time_ms, loss.seen_revision)));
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
