//! Makes up the objects on which the guided build is trained. No benchmark uses them.
//!
//! Their sizes range from a Lease's to a large custom resource's. Most are text, and like real
//! objects resemble the others of their kind. The rest are random, as encrypted objects are.

use std::fmt::Write as _;

use ballast_e2e::load::requests::random_bytes;
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::data_set::DataSet;
use crate::pods::hex;

pub(crate) const SEED: u64 = 0x7472_6169_6e00;
/// The bytes of a value, by the number of its object. Small values are the most common.
const SIZES: [usize; 11] = [
    190, 330, 370, 610, 740, 1_300, 1_900, 2_700, 5_600, 8_800, 21_000,
];
const RANDOM_ONE_IN: u64 = 7;
const KINDS: u64 = 37;
const FIELDS: [&str; 12] = [
    "host", "path", "port", "owner", "class", "policy", "phase", "reason", "target", "weight",
    "selector", "timeout",
];

/// A number of documents.
pub(crate) struct Documents {
    count: u64,
    /// The text of each kind, as long as the largest value.
    texts: Vec<String>,
}

impl Documents {
    pub(crate) fn new(count: u64) -> Self {
        let text = |kind| text_of(kind, SIZES[SIZES.len() - 1]);
        Self {
            count,
            texts: (0..KINDS).map(text).collect(),
        }
    }
}

impl DataSet for Documents {
    const PREFIX: &str = "/registry/training.ballast.dev/documents/";

    fn count(&self) -> u64 {
        self.count
    }

    fn key(number: u64) -> Bytes {
        format!("{}team-{}/{number:x}", Self::PREFIX, number % KINDS).into()
    }

    fn value(&self, number: u64, version: u64) -> Bytes {
        let bytes = SIZES[number as usize % SIZES.len()];
        if number.is_multiple_of(RANDOM_ONE_IN) {
            return random_bytes(bytes);
        }

        let uid = hex(&mut StdRng::seed_from_u64(SEED ^ number), 32);
        let mut value = format!("uid: {uid}\ngeneration: {version}\n");
        value += &self.texts[(number % KINDS) as usize][..bytes - value.len()];
        value.into()
    }
}

/// So many bytes of YAML, whose settings depend on the kind.
pub(crate) fn text_of(kind: u64, bytes: usize) -> String {
    let mut random = StdRng::seed_from_u64(SEED + kind);
    let mut text = String::new();
    while text.len() < bytes {
        let [section, field] = [(); 2].map(|()| FIELDS.choose(&mut random).expect("fields exist"));
        let digits = random.random_range(1..12);
        let setting = hex(&mut random, digits);
        writeln!(text, "- {section}:\n    {field}: {setting}").expect("a string takes any text");
    }
    text.truncate(bytes);
    text
}
