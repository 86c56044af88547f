//! Feeds mutations of valid inputs to the server's parsers.
//!
//! `BALLAST_FUZZ_SEED` chooses the mutations and `BALLAST_FUZZ_SCALE` multiplies their number. A
//! failure prints the seed and saves the input. Each test checks that some of its inputs were
//! accepted.
//!
//! Not here: coverage feedback. `server/fuzz` gives the same `targets` to libFuzzer.

mod files;
mod requests;
mod targets;

use rand::prelude::*;

use targets::requests::NUMBERS;

/// Fragments that mean something in JSON, YAML or a flag, separated by `|`.
const TOKENS: &str = "{|}|[|]|\"|\\|,|:|=|-|.|%|#|\n|\r\n|\t|  |null|true|{}|[]|\\ud800|\u{feff}|\u{e9}|&a |*a|<<: |!!binary |0x|1e999|[::]|h|GiB";

fn setting(name: &str) -> Option<u64> {
    Some(std::env::var(name).ok()?.parse().expect(name))
}

/// The source of one target's inputs.
struct Fuzzer {
    seed: u64,
    rng: StdRng,
    cases: u64,
    accepted: u64,
    rejected: u64,
    /// The latest mutated input.
    input: Vec<u8>,
}

impl Fuzzer {
    fn new(cases: u64) -> Self {
        let seed = setting("BALLAST_FUZZ_SEED").unwrap_or_else(ballast_testkit::seed::one);
        Self {
            seed,
            rng: StdRng::seed_from_u64(seed),
            cases: cases * setting("BALLAST_FUZZ_SCALE").unwrap_or(1),
            accepted: 0,
            rejected: 0,
            input: Vec::new(),
        }
    }

    fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        items.choose(&mut self.rng).unwrap()
    }

    /// Overwrites a few places near non-zero bytes, for formats with offsets and empty space.
    fn overwrite(&mut self, valid: &[u8]) -> Vec<u8> {
        let mut bytes = valid.to_vec();
        for _ in 0..*self.pick(&[1, 1, 2, 4]) {
            let places = std::iter::repeat_with(|| self.rng.random_range(0..=valid.len()));
            let near = places
                .take(1000)
                .find(|at| valid.get(*at) > Some(&0))
                .unwrap_or(0);
            let at = near + self.pick(&[0, 0, 1, 2, 4]);
            let patch = match self.rng.random_range(0..3) {
                0 => vec![valid.get(at).unwrap_or(&0) ^ (1 << self.rng.random_range(0..8))],
                1 => vec![self.rng.random()],
                _ => self.pick(&NUMBERS).to_le_bytes()[..*self.pick(&[1, 2, 4, 8])].to_vec(),
            };
            for (byte, new) in bytes.iter_mut().skip(at).zip(patch) {
                *byte = new;
            }
        }
        self.input.clone_from(&bytes);
        bytes
    }

    /// Overwrites, inserts, repeats or removes a few pieces.
    fn mutate(&mut self, valid: &[u8]) -> Vec<u8> {
        let mut bytes = valid.to_vec();
        for _ in 0..*self.pick(&[1, 1, 2, 4]) {
            let at = self.rng.random_range(0..=bytes.len());
            let end = bytes.len().min(at + self.pick(&[1, 2, 8, 40]));
            let (range, new) = match self.rng.random_range(0..8) {
                0 => (at..bytes.len(), Vec::new()),
                1 => (at..end, Vec::new()),
                2 => (at..at, bytes[at..end].repeat(*self.pick(&[1, 2, 200]))),
                3 => (
                    at..at,
                    TOKENS.split('|').choose(&mut self.rng).unwrap().into(),
                ),
                4 | 5 => {
                    let start = at + bytes[at..].iter().position(u8::is_ascii_digit).unwrap_or(0);
                    let digits = bytes[start..]
                        .iter()
                        .take_while(|byte| byte.is_ascii_digit());
                    (
                        start..start + digits.count(),
                        self.pick(&NUMBERS).to_string().into(),
                    )
                }
                _ => (0..bytes.len(), self.overwrite(&bytes)),
            };
            bytes.splice(range, new);
        }
        self.input.clone_from(&bytes);
        bytes
    }

    fn record(&mut self, accepted: bool) {
        self.accepted += u64::from(accepted);
        self.rejected += u64::from(!accepted);
    }
}

impl Drop for Fuzzer {
    #[expect(clippy::print_stderr, reason = "reports how to repeat a run")]
    fn drop(&mut self) {
        let (seed, accepted, rejected) = (self.seed, self.accepted, self.rejected);
        let thread = std::thread::current();
        let target = thread.name().unwrap_or_default();
        eprintln!("{target}: BALLAST_FUZZ_SEED={seed}, {accepted} accepted, {rejected} rejected");
        if !std::thread::panicking() {
            assert!(
                accepted > 0 && rejected > 0,
                "the inputs exercise only one outcome"
            );
            return;
        }
        let path = std::env::temp_dir().join(format!("ballast-{target}-{seed}"));
        if std::fs::write(&path, &self.input).is_ok() {
            eprintln!("the last mutated input is in {}", path.display());
        }
    }
}

/// A target that fell behind a change of its format would fuzz nothing but the first refusal.
#[test]
fn every_target_accepts_its_seeds_and_survives_their_mutations() {
    let mut fuzzer = Fuzzer::new(30);
    for target in targets::WITHOUT_MEMBER {
        let seeds = (target.seeds)();
        for (number, seed) in seeds.iter().enumerate() {
            assert!((target.check)(seed), "seed {number} of {}", target.name);
        }

        for _ in 0..fuzzer.cases {
            let seed = fuzzer.pick(&seeds);
            let input = fuzzer.mutate(seed);
            fuzzer.record((target.check)(&input));
        }
    }
}
