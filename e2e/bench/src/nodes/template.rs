//! Turns one stored Kubernetes object into any number of like ones, without encoding them again.
//!
//! A template is the stored bytes and the places of their names, UIDs, addresses and times. Each
//! place is overwritten with something of the same length, so the result is still valid protobuf.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::model::{SECOND, mix};

/// The Unix time of the beginning of the model's clock.
const EPOCH: u64 = 1_800_000_000;
/// The Unix times that are looked for: from 2020 to 2100.
const TIMES: std::ops::Range<u64> = 1_577_836_800..4_102_444_800;
/// A protobuf `Timestamp` is this tag and the seconds, then the next tag and the nanoseconds.
const TIME_TAGS: [u8; 2] = [0x08, 0x10];
/// The length of the varint of a time, and of nanoseconds from `NANOSECONDS_MIN` on.
const VARINT_BYTES: usize = 5;
const NANOSECONDS_MIN: u64 = 269_000_000;
/// The length of a `Shape::Name`.
pub(super) const NAME_BYTES: usize = 10;
const HEX: &[u8] = b"0123456789abcdef";
const BASE64: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

/// What a text belongs to. Objects with the same owner share the text.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Owner {
    Object,
    Application,
    Node,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Shape {
    /// Hex digits that no other owner and no other mark has.
    Name,
    Hex,
    Uid,
    /// An IPv4 address whose last two numbers have three digits.
    Address,
    Base64,
}

/// A text in a sample that differs from one owner to the next.
#[derive(Clone, Debug)]
pub(super) struct Mark {
    pub(super) text: String,
    pub(super) shape: Shape,
    pub(super) owner: Owner,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Content {
    /// The number of a mark, and its properties.
    Text(u64, Shape, Owner),
    Created,
    Now,
    Nanoseconds,
}

/// The numbers of one object's owners, and its times on the model's clock.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Identity {
    pub(super) object: u64,
    pub(super) application: u64,
    pub(super) node: u64,
    pub(super) created: u64,
    pub(super) now: u64,
}

/// Random bytes of an alphabet. Copying from here is much cheaper than drawing each byte.
#[derive(Debug)]
pub(super) struct Pools {
    hex: Vec<u8>,
    base64: Vec<u8>,
}

impl Pools {
    /// `base64_bytes` may be zero if no template has that shape.
    pub(super) fn new(seed: u64, base64_bytes: usize) -> Self {
        let spelled = |bytes, alphabet: &[u8]| {
            let mut pool = noise(seed, bytes);
            for byte in &mut pool {
                *byte = alphabet[usize::from(*byte) % alphabet.len()];
            }
            pool
        };
        Self {
            hex: spelled(4 << 20, HEX),
            base64: spelled(base64_bytes, BASE64),
        }
    }

    fn write(&self, place: &mut [u8], shape: Shape, mark: u64, owner: u64) {
        let number = owner << 10 | mark;
        let mut copy = |pool: &[u8]| {
            let from = mix(number) as usize % (pool.len() - place.len());
            place.copy_from_slice(&pool[from..from + place.len()]);
        };
        match shape {
            Shape::Hex => copy(&self.hex),
            Shape::Base64 => copy(&self.base64),
            Shape::Uid => {
                copy(&self.hex);
                [place[8], place[13], place[14], place[18], place[23]] = *b"--4--";
            }
            Shape::Name => {
                // Each step maps the low 40 bits one to one.
                let bits = number.wrapping_mul(0x9e_3779_b97f) & ((1 << 40) - 1);
                let bits = (bits ^ (bits >> 20)).wrapping_mul(0xbf_5847_6d1d);
                for (at, digit) in place.iter_mut().enumerate() {
                    *digit = HEX[(bits >> (4 * (NAME_BYTES - 1 - at))) as usize % 16];
                }
            }
            Shape::Address => {
                let bits = mix(number);
                let text = format!("{}.{}", 100 + bits % 155, 100 + (bits >> 32) % 155);
                let from = place.len() - text.len();
                place[from..].copy_from_slice(text.as_bytes());
            }
        }
    }
}

/// Returns seeded random bytes; `bytes` is a multiple of 8.
pub(super) fn noise(seed: u64, bytes: usize) -> Vec<u8> {
    let (mut noise, base) = (Vec::with_capacity(bytes), mix(seed));
    for word in 0..bytes as u64 / 8 {
        noise.extend_from_slice(&mix(base.wrapping_add(word)).to_le_bytes());
    }
    noise
}

/// A key or a value, and the start, the end and the content of each place that varies.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Template {
    bytes: Vec<u8>,
    places: Vec<(usize, usize, Content)>,
}

impl Template {
    /// Finds the marks and the times. The earliest time is the object's creation, and any other
    /// is taken to be that of the write.
    pub(super) fn new(bytes: &[u8], marks: &[Mark]) -> Self {
        assert!(marks.len() <= 1 << 10, "a mark's number has ten bits");
        let ascii: String = bytes
            .iter()
            .map(|&byte| char::from(byte.min(0x7f)))
            .collect();
        let mut places = Vec::new();
        for (number, mark) in (0..).zip(marks) {
            let content = Content::Text(number, mark.shape, mark.owner);
            let found = ascii.match_indices(&mark.text);
            places.extend(found.map(|(at, text)| (at, at + text.len(), content)));
        }
        let time_at = |at: usize| {
            let [seconds, nanoseconds] = TIME_TAGS;
            let time = read_varint(bytes, at).filter(|time| TIMES.contains(time))?;
            let tags = (bytes[at - 1], *bytes.get(at + VARINT_BYTES)?);
            (tags == (seconds, nanoseconds)).then_some((at, time))
        };
        let times: Vec<(usize, u64)> = (1..bytes.len()).filter_map(time_at).collect();
        let earliest = times.iter().map(|&(_, time)| time).min();
        for (at, time) in times {
            let content = if Some(time) == earliest {
                Content::Created
            } else {
                Content::Now
            };
            places.push((at, at + VARINT_BYTES, content));
            let at = at + VARINT_BYTES + 1;
            if read_varint(bytes, at).is_some() {
                places.push((at, at + VARINT_BYTES, Content::Nanoseconds));
            }
        }
        Self {
            bytes: bytes.to_vec(),
            places,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    pub(super) fn render(&self, identity: &Identity, pools: &Pools) -> Bytes {
        let mut bytes = self.bytes.clone();
        for &(from, to, content) in &self.places {
            let place = &mut bytes[from..to];
            match content {
                Content::Text(mark, shape, owner) => {
                    let owner = match owner {
                        Owner::Object => identity.object,
                        Owner::Application => identity.application,
                        Owner::Node => identity.node,
                    };
                    pools.write(place, shape, mark, owner);
                }
                Content::Created => write_varint(place, EPOCH + identity.created / SECOND),
                Content::Now => write_varint(place, EPOCH + identity.now / SECOND),
                Content::Nanoseconds => {
                    write_varint(place, NANOSECONDS_MIN + mix(identity.now) % 731_000 * 1_000);
                }
            }
        }
        bytes.into()
    }
}

/// Reads a varint of exactly `VARINT_BYTES`.
fn read_varint(bytes: &[u8], at: usize) -> Option<u64> {
    let mut rest = bytes.get(at..at + VARINT_BYTES)?;
    let value = prost::encoding::decode_varint(&mut rest).ok()?;
    rest.is_empty().then_some(value)
}

fn write_varint(mut place: &mut [u8], value: u64) {
    prost::encoding::encode_varint(value, &mut place);
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    fn name(text: &str, owner: Owner) -> Mark {
        Mark {
            text: text.to_owned(),
            shape: Shape::Name,
            owner,
        }
    }

    fn timestamp(seconds: u64) -> Vec<u8> {
        let mut bytes = vec![0x08];
        prost::encoding::encode_varint(seconds, &mut bytes);
        [bytes, vec![0x10, 0]].concat()
    }

    #[test]
    fn objects_have_their_own_names_and_share_those_of_their_application() {
        let marks = [
            name("aaaaaaaaaa", Owner::Application),
            name("bbbbbbbbbb", Owner::Object),
        ];
        let (key, pools) = (
            Template::new(b"/aaaaaaaaaa/bbbbbbbbbb", &marks),
            Pools::new(1, 0),
        );
        let keys = (0..10_000).map(|object| Identity {
            object,
            application: object % 7,
            ..Identity::default()
        });
        let keys: HashSet<Bytes> = keys.map(|identity| key.render(&identity, &pools)).collect();
        assert_eq!(keys.len(), 10_000);
        let namespaces: HashSet<&[u8]> = keys.iter().map(|key| &key[..12]).collect();
        assert_eq!(namespaces.len(), 7);
    }

    #[test]
    fn an_update_keeps_the_creation_time_and_changes_the_later_one() {
        let sample = [timestamp(1_700_000_009), timestamp(1_700_000_000)].concat();
        let identity = Identity {
            created: 5 * SECOND,
            now: 60 * SECOND,
            ..Identity::default()
        };
        let rendered = Template::new(&sample, &[]).render(&identity, &Pools::new(1, 0));
        assert_eq!(
            rendered,
            [timestamp(EPOCH + 60), timestamp(EPOCH + 5)].concat()
        );
    }
}
