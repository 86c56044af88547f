//! Compresses the chunks of a snapshot between members, each as one zstd frame.

use bytes::Bytes;
use zstd::zstd_safe;

/// The sender shares its cores with clients, so speed counts for more than size.
const LEVEL: i32 = 1;

pub(super) fn compress(chunk: &[u8]) -> Bytes {
    let mut frame = zstd::bulk::compress(chunk, LEVEL).expect("its buffer holds any result");
    frame.shrink_to_fit();
    frame.into()
}

pub(super) fn decompress(frame: &[u8]) -> Result<Bytes, &'static str> {
    let size = zstd_safe::get_frame_content_size(frame).ok().flatten();
    let size = size.and_then(|size| usize::try_from(size).ok());
    let mut chunk = Vec::new();
    let reserved = chunk.try_reserve_exact(size.ok_or("a chunk does not state its size")?);
    reserved.map_err(|_| "a chunk is too large")?;
    zstd_safe::decompress(&mut chunk, frame).map_err(zstd_safe::get_error_name)?;
    Ok(chunk.into())
}
