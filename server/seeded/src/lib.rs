//! Replaces `getrandom` with a seeded generator, for simulations. No server links this crate.
//!
//! All randomness in the program comes from the C library: hash map order, the branch that
//! `select!` polls first, election timeouts, ids. Most of it is drawn inside dependencies that take
//! no seed. The symbol defined here overrides the C library's in the whole program (the standard
//! library looks it up by name to allow this). A thread that called [`seed_thread`] gets
//! deterministic numbers; all other threads get the kernel's.
//!
//! Many generators are seeded once per thread, on first use, so a repeatable run must start on a
//! new thread.

use std::cell::Cell;

use libc::{c_uint, c_void, size_t, ssize_t};

thread_local! {
    static STATE: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Derives all further randomness on this thread from `seed`.
pub fn seed_thread(seed: u64) {
    STATE.set(Some(seed));
}

/// SplitMix64.
fn next(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut mixed = *state;
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// Fills `buffer` with random bytes, like getrandom(2).
///
/// # Safety
///
/// `buffer` must be valid for writes of `bytes` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buffer: *mut c_void, bytes: size_t, flags: c_uint) -> ssize_t {
    // The thread-local may be gone while the thread exits.
    let Some(mut state) = STATE.try_with(Cell::get).ok().flatten() else {
        // SAFETY: the kernel checks all three arguments.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, bytes, flags) } as ssize_t;
    };
    for at in (0..bytes).step_by(8) {
        let number = next(&mut state).to_le_bytes();
        let count = (bytes - at).min(8);
        // SAFETY: the caller guarantees `bytes` writable bytes, and `at + count <= bytes`.
        unsafe {
            std::ptr::copy_nonoverlapping(number.as_ptr(), buffer.cast::<u8>().add(at), count);
        }
    }
    STATE.set(Some(state));
    bytes as ssize_t
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    /// Returns a hash set's iteration order and a random number, both from a new thread.
    fn drawn(seed: Option<u64>) -> (Vec<u32>, u64) {
        let drawing = std::thread::spawn(move || {
            if let Some(seed) = seed {
                super::seed_thread(seed);
            }
            let keys: HashSet<u32> = (0..100).collect();
            (keys.into_iter().collect(), rand::random())
        });
        drawing.join().unwrap()
    }

    #[test]
    fn only_seeded_threads_are_deterministic() {
        assert_eq!(drawn(Some(7)), drawn(Some(7)));
        let (order, number) = drawn(Some(7));
        let (other_order, other_number) = drawn(Some(8));
        assert_ne!(order, other_order);
        assert_ne!(number, other_number);
        assert_ne!(drawn(None), drawn(None));
    }
}
