//! Replaces `sync_file_range` with `fdatasync`, so that sled's flushes are durable.
//!
//! sled 0.34 syncs its log with `sync_file_range`, which writes pages back but flushes neither the
//! disk cache nor the file size. A power cut therefore loses data that sled reported as flushed.
//! The symbol defined here overrides the C library's in the whole program. No other dependency
//! calls it.
//!
//! Promises: the return value and `errno` are those of `fdatasync`, so a failed sync is visible.
//! The symbol is linked only if the program refers to this crate (`use ballast_sync_shim as _`);
//! `backend/sled/` counts calls on each open and fails if there are none.
//!
//! For tests: `BALLAST_UNSAFE_SLED_AS_PUBLISHED=1` restores the C library's behaviour, so that the
//! power-cut suite can show the loss. [`fail_from`] makes syncs fail.
//!
//! A C symbol cannot be defined without unsafe code.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use libc::{c_int, c_uint, off64_t};

/// The environment variable that disables the shim, for power-cut tests only.
pub const AS_PUBLISHED: &str = "BALLAST_UNSAFE_SLED_AS_PUBLISHED";

static CALLS: AtomicU64 = AtomicU64::new(0);
static FAIL_FROM: AtomicU64 = AtomicU64::new(u64::MAX);
static PUBLISHED: OnceLock<bool> = OnceLock::new();

/// How often this process has called `sync_file_range`.
pub fn calls() -> u64 {
    CALLS.load(Ordering::Relaxed)
}

/// Whether the environment asks for the C library's behaviour. Read once.
pub fn is_as_published() -> bool {
    *PUBLISHED.get_or_init(|| std::env::var_os(AS_PUBLISHED).is_some_and(|value| value == "1"))
}

/// For tests: makes call number `call` (counted from 1) and all later calls fail with EIO.
/// `u64::MAX` turns this off.
pub fn fail_from(call: u64) {
    FAIL_FROM.store(call, Ordering::Relaxed);
}

/// Syncs all data of `fd`, ignoring the range.
///
/// # Safety
///
/// Any arguments are safe; an invalid descriptor yields an error.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn sync_file_range(
    fd: c_int,
    offset: off64_t,
    bytes: off64_t,
    flags: c_uint,
) -> c_int {
    let call = CALLS.fetch_add(1, Ordering::Relaxed) + 1;
    if call >= FAIL_FROM.load(Ordering::Relaxed) {
        // SAFETY: `__errno_location` returns a valid thread-local pointer.
        unsafe { *libc::__errno_location() = libc::EIO };
        return -1;
    }
    if is_as_published() {
        // SAFETY: the kernel checks all four arguments; on 64-bit targets they are passed as they
        // are.
        return unsafe { libc::syscall(libc::SYS_sync_file_range, fd, offset, bytes, flags) }
            as c_int;
    }
    // SAFETY: the kernel checks the descriptor.
    unsafe { libc::fdatasync(fd) }
}

#[cfg(not(all(target_os = "linux", target_pointer_width = "64")))]
compile_error!("written for 64-bit Linux, where a file offset is one argument of a system call");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_sync_returns_an_error_and_sets_errno() {
        let before = calls();
        // SAFETY: -1 is not a valid descriptor, so no file is touched.
        let answer = unsafe { sync_file_range(-1, 0, 0, 0) };
        let errno = std::io::Error::last_os_error().raw_os_error();
        assert_eq!((answer, errno), (-1, Some(libc::EBADF)));
        assert_eq!(calls(), before + 1);
    }
}
