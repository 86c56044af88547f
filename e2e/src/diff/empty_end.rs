//! Sends requests whose empty `range_end` is written out, as some clients' libraries do.
//!
//! prost omits an empty field, so the generated requests cannot express this. Such a request means
//! its key alone. A server that told an empty field from an absent one could read it as every key
//! from there on, even in a delete.

use ballast_api::etcdserverpb as pb;
use bytes::Bytes;
use prost::Message;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

use super::op::Op;

/// A call that has an empty `range_end` wherever it can have one.
#[derive(Clone, Debug)]
pub enum EmptyEnd {
    Range(Interval),
    RangeStream(Interval),
    Delete(Interval),
    Txn(Txn),
}

impl EmptyEnd {
    /// The same operation without the empty fields, which must get the same answer.
    pub fn plain(&self) -> Op {
        match self {
            Self::Range(request) => Op::Range(decode_as(request)),
            Self::RangeStream(request) => Op::RangeStream(decode_as(request)),
            Self::Delete(request) => Op::Delete(decode_as(request)),
            Self::Txn(request) => Op::Txn(decode_as(request)),
        }
    }
}

fn decode_as<T: Message + Default>(request: &impl Message) -> T {
    T::decode(&request.encode_to_vec()[..]).expect("the fields have etcd's numbers and types")
}

/// The first two fields of a `RangeRequest` and of a `DeleteRangeRequest`.
#[derive(Clone, Message)]
pub struct Interval {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", optional, tag = "2")]
    range_end: Option<Bytes>,
}

impl Interval {
    pub fn of(key: &'static str) -> Self {
        Self {
            key: key.into(),
            range_end: Some(Bytes::new()),
        }
    }
}

/// Some fields of a `TxnRequest`.
#[derive(Clone, Message)]
pub struct Txn {
    #[prost(message, repeated, tag = "1")]
    compare: Vec<VersionIs>,
    #[prost(message, repeated, tag = "2")]
    success: Vec<RequestOp>,
}

impl Txn {
    /// Reads and deletes `key` if the key `absent` does not exist.
    pub fn take_unless(key: &'static str, absent: &'static str) -> Self {
        let is_absent = VersionIs {
            key: absent.into(),
            version: Some(0),
            range_end: Some(Bytes::new()),
        };
        let read = RequestOp {
            range: Some(Interval::of(key)),
            delete: None,
        };
        let delete = RequestOp {
            range: None,
            delete: Some(Interval::of(key)),
        };
        Self {
            compare: vec![is_absent],
            success: vec![read, delete],
        }
    }
}

/// A `Compare` with the default result and target, which are `EQUAL` and `VERSION`.
#[derive(Clone, Message)]
struct VersionIs {
    #[prost(bytes = "bytes", tag = "3")]
    key: Bytes,
    #[prost(int64, optional, tag = "4")]
    version: Option<i64>,
    #[prost(bytes = "bytes", optional, tag = "64")]
    range_end: Option<Bytes>,
}

#[derive(Clone, Message)]
struct RequestOp {
    #[prost(message, optional, tag = "1")]
    range: Option<Interval>,
    #[prost(message, optional, tag = "3")]
    delete: Option<Interval>,
}

/// The KV service, for the requests of this file.
pub(super) struct Kv(Grpc<Channel>);

impl Kv {
    pub(super) async fn over(channel: Channel) -> anyhow::Result<Self> {
        let mut grpc = Grpc::new(channel);
        grpc.ready().await?;
        Ok(Self(grpc))
    }

    pub(super) async fn call<T: Message + Default + 'static>(
        mut self,
        method: &str,
        request: impl Message + 'static,
    ) -> Result<Response<T>, Status> {
        let (request, codec) = (Request::new(request), ProstCodec::default());
        self.0.unary(request, path(method), codec).await
    }

    pub(super) async fn range_stream(
        mut self,
        request: Interval,
    ) -> Result<Response<Streaming<pb::RangeStreamResponse>>, Status> {
        let (request, codec) = (Request::new(request), ProstCodec::default());
        let path = path("RangeStream");
        self.0.server_streaming(request, path, codec).await
    }
}

fn path(method: &str) -> http::uri::PathAndQuery {
    let path = format!("/etcdserverpb.KV/{method}");
    path.parse().expect("a method's name is a word")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_empty_field_is_on_the_wire() {
        assert_eq!(Interval::of("k").encode_to_vec(), b"\x0a\x01k\x12\x00");
    }
}
