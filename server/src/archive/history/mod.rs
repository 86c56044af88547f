//! Reads the versions of keys, or their state at a point, from an archive and from a running store.
//!
//!     archived, live   pass on the records and the marks of each source
//!     collect, spool   give each version its time and its place; keep what waits in a file
//!
//! Promises: each version comes once. The state at a point is exact, or is refused. A gap in the
//! versions is named. Memory does not grow with the number of keys or versions.
//!
//! Not here: what a value means. Kubernetes' objects are decoded by `kubectl ballast`.

mod archived;
mod collect;
mod live;
mod spool;

use std::io;
use std::path::Path;

use anyhow::{Context as _, Result};
use ballast_api::etcdserverpb::RangeRequest;
use ballast_api::mvccpb::Event;
use ballast_archive::point::Point;
use jiff::Timestamp;

use super::scratch::Scratch;
use crate::client::{ClientError, Connection};
use crate::migrate::prefix::range_of;
pub(crate) use archived::Archived;
use collect::Collector;
use live::Live;

/// Which keys are wanted.
#[derive(Debug)]
pub(crate) struct Selection {
    /// Sorted, and none covers another.
    keys: Vec<String>,
    are_prefixes: bool,
    /// A key must contain one of these, if there are any.
    contains: Vec<String>,
}

impl Selection {
    pub(crate) fn new(mut keys: Vec<String>, are_prefixes: bool, contains: Vec<String>) -> Self {
        keys.sort();
        keys.dedup_by(|key, kept| key == kept || (are_prefixes && key.starts_with(kept.as_str())));
        Self {
            keys,
            are_prefixes,
            contains,
        }
    }

    fn has(&self, key: &[u8]) -> bool {
        let after = self.keys.partition_point(|it| it.as_bytes() <= key);
        let nearest = self.keys[..after].last().map(String::as_bytes);
        let holds = |text: &String| {
            text.is_empty() || key.windows(text.len()).any(|it| it == text.as_bytes())
        };
        // The record that raises a restored store's revision has no key.
        !key.is_empty()
            && nearest.is_some_and(|it| key == it || (self.are_prefixes && key.starts_with(it)))
            && (self.contains.is_empty() || self.contains.iter().any(holds))
    }

    fn ranges(&self) -> impl Iterator<Item = RangeRequest> {
        self.keys.iter().map(|key| match key.as_str() {
            "" => RangeRequest {
                key: "\0".into(),
                range_end: "\0".into(),
                ..RangeRequest::default()
            },
            prefix if self.are_prefixes => range_of(prefix),
            _ => RangeRequest {
                key: key.clone().into(),
                ..RangeRequest::default()
            },
        })
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Question {
    /// The state at a point, or at the oldest that is kept, and then each change; by revision.
    Since(Option<Point>),
    /// The state at a point, by key.
    At(Point),
}

impl Question {
    fn point(self) -> Option<Point> {
        match self {
            Self::Since(point) => point,
            Self::At(point) => Some(point),
        }
    }

    fn wants_changes(self) -> bool {
        matches!(self, Self::Since(_))
    }
}

/// Where the answer goes.
pub(crate) trait Output {
    /// `time` is that of the first mark at or after the event, if that is known.
    fn version(&mut self, event: Event, time: Option<Timestamp>) -> io::Result<()>;
    /// Says what the answer lacks.
    fn note(&mut self, text: &str);
}

/// Answers from the archive as far as it goes, and then from the store. `connect` is awaited only
/// if the store is needed.
pub(crate) async fn read(
    selection: &Selection,
    question: Question,
    archived: Option<Archived>,
    connect: Option<impl Future<Output = Result<Connection, ClientError>>>,
    scratch: &Path,
    output: &mut dyn Output,
) -> Result<()> {
    let scratch = Scratch::new(scratch)?;
    let mut collector = Collector::new(selection, question, scratch.path(), output)?;
    let has_archive = archived.is_some();
    if let Some(archived) = archived {
        let has_store = connect.is_some();
        archived
            .read(&mut collector, has_store, scratch.path())
            .await?;
    }
    if let Some(connect) = connect.filter(|_| !collector.is_done()) {
        let read = async {
            let live = Live::open(connect.await?, selection).await?;
            live.read(&mut collector, has_archive, scratch.path()).await
        };
        let read = read.await;
        if has_archive && read.as_ref().is_err_and(anyhow::Error::is::<ClientError>) {
            return read.context(
                "cannot read the newest changes from the store; without --endpoints and \
                 ETCDCTL_ENDPOINTS the archive alone is read",
            );
        }
        read?;
    }
    collector.finish()
}
