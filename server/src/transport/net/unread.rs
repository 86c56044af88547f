//! Estimates the requests that wait in HTTP/2's buffers, on streams that are paused.
//!
//! A stream whose client takes no responses reads no requests either, and the client may then fill
//! the stream's window. h2 does not tell how much it holds. So this counts what arrives on the
//! connection and reaches no call, up to the windows of the paused streams.

/// The estimate for one connection.
#[derive(Debug, Default)]
pub(super) struct Unread {
    paused_streams: usize,
    bytes: usize,
}

/// What changes the estimate.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Event {
    /// These bytes were read from the socket.
    Arrived(usize),
    /// A call has read these bytes of its requests.
    Consumed(usize),
    StreamPaused,
    StreamResumed,
}

impl Unread {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn note(&mut self, event: Event, window_bytes: usize) {
        match event {
            Event::Arrived(bytes) => self.bytes += bytes,
            Event::Consumed(bytes) => self.bytes = self.bytes.saturating_sub(bytes),
            Event::StreamPaused => self.paused_streams += 1,
            Event::StreamResumed => self.paused_streams -= 1,
        }

        // Headers and discarded data reach no call either. This keeps them from adding up.
        self.bytes = self.bytes.min(self.paused_streams * window_bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::Event::{Arrived, Consumed, StreamPaused, StreamResumed};
    use super::*;

    const WINDOW: usize = 1000;

    fn after(events: &[Event]) -> usize {
        let mut unread = Unread::default();
        for event in events {
            unread.note(*event, WINDOW);
        }
        unread.bytes()
    }

    #[test]
    fn what_arrives_for_paused_streams_counts_up_to_their_windows() {
        assert_eq!(after(&[StreamPaused, Arrived(300)]), 300);
        assert_eq!(after(&[StreamPaused, StreamPaused, Arrived(9000)]), 2000);
        assert_eq!(after(&[StreamPaused, Arrived(300), StreamResumed]), 0);
    }

    #[test]
    fn a_client_that_writes_beside_its_paused_streams_is_not_charged_for_that() {
        assert_eq!(after(&[Arrived(9000), StreamPaused]), 0);
        assert_eq!(after(&[StreamPaused, Arrived(9000), Consumed(8900)]), 0);
        let long_paused = [StreamPaused, Arrived(9000), StreamPaused, StreamPaused];
        assert_eq!(after(&long_paused), WINDOW);
    }
}
