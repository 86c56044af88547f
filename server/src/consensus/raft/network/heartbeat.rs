//! Exchanges heartbeats with one member over a long-lived stream.
//!
//! Each ReadIndex round sends a heartbeat, and a separate RPC for each would cost an eighth of the
//! CPU time of linearizable reads.

use ballast_api::ballastpeerpb as pb;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::consensus::peer::Client;

/// A stream on which no heartbeat is in flight.
#[derive(Debug)]
pub(super) struct HeartbeatStream {
    requests: mpsc::Sender<pb::AppendRequest>,
    answers: Streaming<pb::AppendReply>,
}

impl HeartbeatStream {
    /// Sends one request on `open`, or on a new stream. The stream comes back only with the reply,
    /// so a late reply is never taken for that to the next heartbeat.
    pub(super) async fn exchange(
        open: Option<Self>,
        mut client: Client,
        request: pb::AppendRequest,
    ) -> Result<(Self, pb::AppendReply), Status> {
        let ended = || Status::unavailable("the peer closed the heartbeat stream");
        let mut stream = if let Some(open) = open.filter(|it| !it.requests.is_closed()) {
            open.requests.send(request).await.map_err(|_| ended())?;
            open
        } else {
            // The first request goes with the opening, because that saves a round trip.
            let (requests, out) = mpsc::channel(1);
            requests.try_send(request).map_err(|_| ended())?;
            let answers = client.heartbeat(ReceiverStream::new(out)).await?;
            let answers = answers.into_inner();
            Self { requests, answers }
        };
        let reply = stream.answers.message().await?.ok_or_else(ended)?;
        Ok((stream, reply))
    }
}
