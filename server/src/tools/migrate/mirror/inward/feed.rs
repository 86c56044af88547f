//! Watches all keys of the source, and returns the events one whole revision at a time.
//!
//! Promises: memory holds one revision and one fragment of a response. Cancelling a read loses no
//! event.

use std::collections::VecDeque;

use ballast_api::etcdserverpb::watch_client::WatchClient;
use ballast_api::etcdserverpb::watch_request::RequestUnion;
use ballast_api::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use ballast_api::mvccpb::Event;
use futures::{StreamExt as _, stream};
use tonic::metadata::AsciiMetadataValue;
use tonic::{Request, Status, Streaming};

use crate::consensus::client::{ClientError, Connection};

pub(super) struct Feed {
    responses: Streaming<WatchResponse>,
    events: VecDeque<Event>,
    /// The last response was a fragment, so its last revision may be incomplete.
    in_fragment: bool,
}

impl Feed {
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
            let requests = stream::iter([WatchRequest { request_union }]).chain(stream::pending());
            let mut request = Request::new(requests);
            // Otherwise a member that is cut off from its cluster would only fall silent.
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

    /// The next revision and its events.
    pub(super) async fn next(&mut self) -> Result<(i64, Vec<Event>), Status> {
        let revision_of = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        loop {
            if let Some(revision) = self.events.front().map(revision_of) {
                let count = self
                    .events
                    .iter()
                    .take_while(|it| revision_of(it) == revision)
                    .count();
                if count < self.events.len() || !self.in_fragment {
                    return Ok((revision, self.events.drain(..count).collect()));
                }
            }
            let why = match self.responses.message().await? {
                Some(response) if response.compact_revision != 0 => {
                    "a compaction overtook it".into()
                }
                Some(response) if response.canceled => response.cancel_reason,
                Some(response) => {
                    self.in_fragment = response.fragment;
                    self.events.extend(response.events);
                    continue;
                }
                None => "the stream was closed".into(),
            };
            return Err(Status::unavailable(format!("the watch ended: {why}")));
        }
    }
}
