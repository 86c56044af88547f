//! Finds the message boundaries in a gRPC body: a flag byte, four length bytes, the message.

use bytes::Buf;

pub const FRAME_HEADER_BYTES: usize = 5;

/// Follows the messages in a gRPC body, however it is cut.
#[derive(Clone, Debug, Default)]
pub struct FrameFollower {
    /// Bytes of the current message still to come.
    message_left: usize,
    /// The frame header under way.
    header: [u8; FRAME_HEADER_BYTES],
    header_len: usize,
}

impl FrameFollower {
    /// Calls `begun` with the length of each message whose header ends in `data`.
    pub fn follow(&mut self, data: &[u8], mut begun: impl FnMut(usize)) {
        let followed = self.try_follow(data, |length| {
            begun(length);
            Ok::<(), std::convert::Infallible>(())
        });
        let Ok(()) = followed;
    }

    /// The same; stops at the first message that `begun` refuses.
    pub fn try_follow<E>(
        &mut self,
        mut data: &[u8],
        mut begun: impl FnMut(usize) -> Result<(), E>,
    ) -> Result<(), E> {
        while !data.is_empty() {
            if self.message_left > 0 {
                let step = self.message_left.min(data.len());
                self.message_left -= step;
                data.advance(step);
                continue;
            }
            let step = (FRAME_HEADER_BYTES - self.header_len).min(data.len());
            self.header[self.header_len..self.header_len + step].copy_from_slice(&data[..step]);
            self.header_len += step;
            data.advance(step);
            if self.header_len == FRAME_HEADER_BYTES {
                self.header_len = 0;
                let [_, length @ ..] = self.header;
                let length = u32::from_be_bytes(length) as usize;
                begun(length)?;
                self.message_left = length;
            }
        }
        Ok(())
    }
}
