//! Watches all keys of the source, and returns the events one whole revision at a time.
//!
//! Promises: memory holds one revision and one fragment of a response. Cancelling a read loses no
//! event.

use std::collections::VecDeque;

use ballast_api::etcdserverpb::watch_client::WatchClient;
use ballast_api::etcdserverpb::watch_request::RequestUnion;
use ballast_api::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use ballast_api::mvccpb::Event;
use ballast_archive::segment::revision_of;
use futures::{StreamExt as _, stream};
use tonic::metadata::AsciiMetadataValue;
use tonic::{Request, Status, Streaming};

use crate::client::{ClientError, Connection};

/// One watch of the whole key space.
pub(super) struct Feed {
    responses: Streaming<WatchResponse>,
    /// The events that have been received and not yet returned, oldest first.
    events: VecDeque<Event>,
    /// Whether the last response was a fragment, so that its last revision may be incomplete.
    in_fragment: bool,
}

/// All the events of one revision of the source.
pub(super) struct WholeRevision {
    pub(super) revision: i64,
    pub(super) events: Vec<Event>,
}

impl Feed {
    /// Opens a watch whose first events are those of `start_revision`.
    pub(super) async fn open(
        source: &Connection,
        start_revision: i64,
    ) -> Result<Self, ClientError> {
        let watch = async |channel| {
            let request_union = Some(RequestUnion::CreateRequest(WatchCreateRequest {
                key: "\0".into(),
                range_end: "\0".into(),
                start_revision,
                fragment: true,
                ..WatchCreateRequest::default()
            }));
            // The stream of requests stays open for as long as the watch lasts.
            let requests = stream::iter([WatchRequest { request_union }]).chain(stream::pending());

            // With this header, a member that is cut off from its cluster ends the watch. Otherwise
            // the watch would only fall silent, and the mirror would not try another member.
            let mut request = Request::new(requests);
            request
                .metadata_mut()
                .insert("hasleader", AsciiMetadataValue::from_static("true"));

            WatchClient::new(channel)
                .max_decoding_message_size(usize::MAX)
                .watch(request)
                .await
        };
        Ok(Self {
            responses: source.call(watch).await?,
            events: VecDeque::new(),
            in_fragment: false,
        })
    }

    /// Waits until all events of the next revision have arrived, and returns them.
    pub(super) async fn next(&mut self) -> Result<WholeRevision, Status> {
        loop {
            if let Some(whole) = self.take_whole_revision() {
                return Ok(whole);
            }
            self.receive().await?;
        }
    }

    /// Removes the oldest revision from the received events, unless more of it may be on its way.
    fn take_whole_revision(&mut self) -> Option<WholeRevision> {
        let revision = revision_of(self.events.front()?);
        let events = self.events.iter();
        let count = events
            .take_while(|event| revision_of(event) == revision)
            .count();

        // Only a fragment can end in the middle of a revision.
        let later_revision_has_begun = count < self.events.len();
        if self.in_fragment && !later_revision_has_begun {
            return None;
        }
        Some(WholeRevision {
            revision,
            events: self.events.drain(..count).collect(),
        })
    }

    /// Adds the events of the next response to the received ones.
    async fn receive(&mut self) -> Result<(), Status> {
        // The end of the watch is a transient error, so the mirror reconnects. It then finds out
        // whether it can resume, or needs a new snapshot.
        let ended = |why: &str| Status::unavailable(format!("the watch ended: {why}"));
        let Some(response) = self.responses.message().await? else {
            return Err(ended("the stream was closed"));
        };
        if response.compact_revision != 0 {
            return Err(ended("a compaction overtook it"));
        }
        if response.canceled {
            return Err(ended(&response.cancel_reason));
        }

        self.in_fragment = response.fragment;
        self.events.extend(response.events);
        Ok(())
    }
}
