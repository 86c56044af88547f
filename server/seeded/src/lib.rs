//! Replaces `getrandom` and the clocks with repeatable ones, for simulations. No server links
//! this crate.
//!
//! All randomness in the program comes from the C library: hash map order, the branch that
//! `select!` polls first, election timeouts, ids. Most of it is drawn inside dependencies that take
//! no seed. The symbol defined here overrides the C library's in the whole program (the standard
//! library looks it up by name to allow this). A thread that called [`seed_thread`] gets
//! deterministic numbers; all other threads get the kernel's.
//!
//! Many generators are seeded once per thread, on first use, so a repeatable run must start on a
//! new thread.
//!
//! The clocks are replaced in the same way, on a thread that has set them. IDs and the reports to
//! peers depend on the wall clock, and libraries such as h2 read the monotonic one past tokio.

use std::cell::Cell;
use std::sync::LazyLock;
use std::time::Duration;

use libc::{c_int, c_uint, c_void, clockid_t, size_t, ssize_t, timespec};

thread_local! {
    static STATE: Cell<Option<u64>> = const { Cell::new(None) };
    static MONOTONIC_CLOCK: Cell<Option<Duration>> = const { Cell::new(None) };
    static WALL_CLOCK: Cell<Option<Duration>> = const { Cell::new(None) };
}

type ReadClock = unsafe extern "C" fn(clockid_t, *mut timespec) -> c_int;

/// The C library's `clock_gettime`, which needs no system call.
static REAL_CLOCKS: LazyLock<ReadClock> = LazyLock::new(|| {
    // SAFETY: the name is a C string, and the symbol is a function of this type, or null.
    let found: Option<ReadClock> =
        unsafe { std::mem::transmute(libc::dlsym(libc::RTLD_NEXT, c"clock_gettime".as_ptr())) };
    found.expect("the C library has clock_gettime")
});

/// Derives all further randomness on this thread from `seed`.
pub fn seed_thread(seed: u64) {
    STATE.set(Some(seed));
}

/// Has the wall clock of this thread stand at this time since 1970.
pub fn set_wall_clock(time: Duration) {
    WALL_CLOCK.set(Some(time));
}

/// Has the monotonic clock of this thread stand at this time. The thread must not wait for it.
pub fn set_monotonic_clock(time: Duration) {
    MONOTONIC_CLOCK.set(Some(time));
}

/// Reads a clock, like clock_gettime(2).
///
/// # Safety
///
/// `time` must be valid for writes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    let replaced = match clock {
        libc::CLOCK_REALTIME => WALL_CLOCK.get(),
        libc::CLOCK_MONOTONIC => MONOTONIC_CLOCK.get(),
        _ => None,
    };
    let Some(now) = replaced else {
        // SAFETY: the caller's guarantee is the one that the C library needs.
        return unsafe { REAL_CLOCKS(clock, time) };
    };
    let now = timespec {
        tv_sec: now.as_secs().cast_signed(),
        tv_nsec: now.subsec_nanos().into(),
    };
    // SAFETY: the caller guarantees that `time` is writable.
    unsafe { time.write(now) };
    0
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
    use std::time::{Duration, SystemTime, UNIX_EPOCH};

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
    #[expect(clippy::disallowed_methods, reason = "the clock is the subject")]
    fn only_the_thread_that_sets_the_wall_clock_sees_it() {
        let read = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        super::set_wall_clock(Duration::from_millis(1500));
        assert_eq!(read(), Duration::from_millis(1500));
        assert!(std::thread::spawn(read).join().unwrap() > Duration::from_hours(24));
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
