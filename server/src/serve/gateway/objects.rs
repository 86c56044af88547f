//! Splits a request body into JSON objects as they arrive.
//!
//! serde_json cannot resume in the middle of a value, so this finds where an object ends, looking
//! at each byte once. Whether the object is valid is left to `json.rs`.

use std::future::poll_fn;

use bytes::{Buf, Bytes};
use http_body::Body as _;
use http_body_util::BodyExt;
use tonic::Status;
use tonic::body::Body;

use crate::transport::net::account::{Account, Charge};
use crate::transport::net::intake::Intake;
use crate::transport::net::receive_timer::ReceiveTimer;
use crate::transport::net::unread::Event;

/// Editors on Windows put it at the start of a file.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// Reads the objects of one body, each at most `bytes_max` long.
pub(super) struct Objects {
    body: Body,
    unread: Bytes,
    bytes_max: usize,
    charge: Charge,
    timer: ReceiveTimer,
    intake: Intake,
    /// A stream is between two objects, where the timer does not run.
    may_idle: bool,
}

impl Objects {
    pub(super) fn new(body: Body, bytes_max: usize, account: &Account) -> Self {
        Self {
            body,
            unread: Bytes::new(),
            bytes_max,
            charge: account.charge(0),
            timer: account.receive_timer(),
            intake: Intake::Free,
            may_idle: true,
        }
    }

    /// Returns a stream's next object, or `None` at the end of the body.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        self.charge.set(0);
        self.timer.reset();
        self.may_idle = true;
        self.read_object().await
    }

    async fn read_object(&mut self) -> Result<Option<Bytes>, Status> {
        if !self.skip_to_object().await? {
            return Ok(None);
        }
        self.may_idle = false;
        let (mut object, mut nesting) = (Vec::new(), Nesting::default());
        while self.fill().await? {
            let last = self.unread.iter().position(|&byte| nesting.ends_with(byte));
            let length = last.map_or(self.unread.len(), |last| last + 1);
            self.check_size(object.len() + length)?;
            self.charge.add(length);
            object.extend_from_slice(&self.unread.split_to(length));
            if last.is_some() {
                return Ok(Some(object.into()));
            }
        }
        Err(Status::invalid_argument("unexpected EOF"))
    }

    /// Returns the object of a unary call; an empty body counts as `{}`. The timeout covers the
    /// whole body, which is read so that an HTTP/1 connection can take the next request.
    pub(super) async fn only(&mut self) -> Result<Bytes, Status> {
        let announced_bytes = self.body.size_hint().lower() as usize;
        self.intake = Intake::new(announced_bytes.min(self.bytes_max), self.charge.account());
        self.may_idle = false;

        let object = self.read_object().await?;
        let mut discarded = 0;
        while self.fill().await? {
            discarded += std::mem::take(&mut self.unread).len();
            self.check_size(discarded)?;
        }
        Ok(object.unwrap_or(Bytes::from_static(b"{}")))
    }

    /// The turn of a large request, which its call must keep.
    pub(super) fn into_intake(self) -> Intake {
        self.intake
    }

    fn check_size(&self, bytes: usize) -> Result<(), Status> {
        if bytes <= self.bytes_max {
            return Ok(());
        }
        Err(Status::resource_exhausted(format!(
            "ballast: JSON request is larger than {} bytes",
            self.bytes_max
        )))
    }

    /// Skips to the next opening brace. Returns false at the end of the body.
    async fn skip_to_object(&mut self) -> Result<bool, Status> {
        let mut skipped = 0;
        while self.fill().await? {
            match self.unread[0] {
                b'{' => return Ok(true),
                byte if byte.is_ascii_whitespace() || BYTE_ORDER_MARK.contains(&byte) => {
                    self.unread.advance(1);
                    skipped += 1;
                    self.check_size(skipped)?;
                }
                byte => {
                    return Err(Status::invalid_argument(format!(
                        "invalid character '{}' looking for beginning of a JSON object in UTF-8",
                        byte.escape_ascii()
                    )));
                }
            }
        }
        Ok(false)
    }

    /// Waits until there are unread bytes. Returns false at the end of the body.
    async fn fill(&mut self) -> Result<bool, Status> {
        while self.unread.is_empty() {
            let account = self.charge.account();
            poll_fn(|cx| self.intake.poll_ready(cx, account, &mut self.timer)).await?;

            let expired = poll_fn(|cx| {
                self.intake.wait_for_client(cx);
                self.timer.poll_expired(cx)
            });
            let frame = tokio::select! {
                biased;
                frame = self.body.frame() => frame,
                status = expired, if !self.may_idle => return Err(status),
            };
            account.clear_unparsed();
            let Some(frame) = frame else {
                return Ok(false);
            };
            self.unread = frame?.into_data().unwrap_or_default();
            account.note_unread(Event::Consumed(self.unread.len()));
        }
        Ok(true)
    }
}

/// Tracks braces and strings, starting at an object's opening brace.
#[derive(Default)]
struct Nesting {
    depth: usize,
    in_string: bool,
    escaped: bool,
}

impl Nesting {
    fn ends_with(&mut self, byte: u8) -> bool {
        match (self.in_string, byte) {
            _ if self.escaped => self.escaped = false,
            (true, b'\\') => self.escaped = true,
            (_, b'"') => self.in_string = !self.in_string,
            (false, b'{') => self.depth += 1,
            (false, b'}') => self.depth -= 1,
            _ => {}
        }
        self.depth == 0
    }
}

#[cfg(test)]
mod tests {
    use http_body::Frame;
    use http_body_util::StreamBody;

    use super::*;

    #[tokio::test]
    async fn objects_are_found_across_frames_and_limited_individually() {
        let expected = [r#"{"a":{"b":[{}]}}"#, "{}", r#"{"}\"{":"\\"}"#];
        let [a, b, c] = expected;
        let sent = format!("\u{feff} {a}{b}\r\n{c}\n{{\"long\":12345678}}");
        for cut in 1..=sent.len() {
            let frame = |piece| Ok::<_, Status>(Frame::data(Bytes::copy_from_slice(piece)));
            let frames: Vec<_> = sent.as_bytes().chunks(cut).map(frame).collect();
            let body = Body::new(StreamBody::new(futures::stream::iter(frames)));
            let mut objects = Objects::new(body, a.len(), &Account::default());
            for object in expected {
                assert_eq!(objects.next().await.unwrap().unwrap(), object);
            }
            assert_eq!(
                objects.next().await.unwrap_err().code(),
                tonic::Code::ResourceExhausted
            );
        }
    }
}
