//! Encodes and decodes gRPC messages in buffers sized for the message, and counts encoded bytes.
//!
//! tonic's codec starts with 8 KiB and doubles from there. Most messages need a hundredth of that,
//! and a 10 MB list would be copied ten times.
//!
//! Not here: counting received bytes (the server's `rpc/wire/limit.rs`).
//!
//! etcd: server/etcdserver/api/v3rpc/codec.go.

use std::marker::PhantomData;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{BufMut, Bytes};
use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, EncodeBuf, Encoder};
use tonic_prost::ProstDecoder;

/// Fits most requests and responses. A larger message grows the buffer once.
const BUFFER_BYTES: usize = 512;
/// A stream's ready messages are batched until they reach this size.
const YIELD_BYTES: usize = 32 * 1024;

/// Bytes of all messages encoded by this process.
pub static ENCODED_BYTES: AtomicU64 = AtomicU64::new(0);

fn settings() -> BufferSettings {
    BufferSettings::new(BUFFER_BYTES, YIELD_BYTES)
}

/// Encodes an uncompressed message with gRPC's prefix, a flag byte and the length.
pub fn encode_framed(message: &impl Message) -> Result<Bytes, Status> {
    let mut buffer = begin_frame(message.encoded_len())?;
    message.encode_raw(&mut buffer);
    Ok(buffer.into())
}

/// Returns that prefix for a message of this size, in a buffer that has room for the message.
pub fn begin_frame(bytes: usize) -> Result<Vec<u8>, Status> {
    let length = u32::try_from(bytes).map_err(|_| {
        Status::resource_exhausted(format!("grpc: message too large ({bytes} bytes)"))
    })?;
    let mut buffer = Vec::with_capacity(1 + size_of_val(&length) + bytes);
    buffer.put_u8(0);
    buffer.put_u32(length);
    ENCODED_BYTES.fetch_add(length.into(), Ordering::Relaxed);
    Ok(buffer)
}

/// The codec of all generated services.
#[derive(Debug)]
pub struct Codec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for Codec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> tonic::codec::Codec for Codec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = ExactSizeEncoder<T>;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> ExactSizeEncoder<T> {
        ExactSizeEncoder(PhantomData)
    }

    fn decoder(&mut self) -> ProstDecoder<U> {
        ProstDecoder::new(settings())
    }
}

/// Reserves the message's exact size before encoding it.
#[derive(Debug)]
pub struct ExactSizeEncoder<T>(PhantomData<T>);

impl<T: Message> Encoder for ExactSizeEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, item: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        let bytes = item.encoded_len();
        buffer.reserve(bytes);
        item.encode_raw(buffer);
        ENCODED_BYTES.fetch_add(bytes as u64, Ordering::Relaxed);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        settings()
    }
}
