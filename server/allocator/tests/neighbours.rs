//! Tests that under `ulimit -d` no block damages its neighbour.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::process::Command;

#[global_allocator]
static ALLOCATOR: ballast_allocator::Allocator = ballast_allocator::Allocator;

/// With this mimalloc maps each page separately, as it does once a limit refuses it a new arena.
const WITHOUT_ARENAS: &str = "MIMALLOC_DISALLOW_ARENA_ALLOC";
const BLOCKS: usize = 200;
const STEPS: usize = 10_000;

#[test]
fn blocks_keep_their_bytes_while_their_neighbours_come_and_go() {
    if std::env::var_os(WITHOUT_ARENAS).is_none() {
        let child = Command::new("sh")
            .args(["-c", r#"ulimit -d 500000; exec "$0""#])
            .arg(std::env::current_exe().unwrap())
            .env(WITHOUT_ARENAS, "1")
            .output()
            .unwrap();
        assert!(child.status.success(), "{child:?}");
        return;
    }

    // Some blocks are older than the frugal mode.
    let filler = |number: usize| number as u8 + 1;
    let mut blocks: Vec<_> = (0..BLOCKS)
        .map(|number| vec![filler(number); number << 10])
        .collect();
    ballast_allocator::be_frugal();

    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    for step in 0..STEPS {
        let [number, bits, size] = [0, 1, 2].map(|draw| hasher.hash_one((step, draw)) as usize);
        let (number, size) = (number % BLOCKS, size % (1 << (12 + bits % 9)));
        let (block, expected) = (&mut blocks[number], vec![filler(number); size]);

        block.truncate(size);
        block.extend_from_slice(&expected[block.len()..]);
        block.shrink_to_fit();
        assert!(*block == expected, "block {number} changed in step {step}");
    }
}
