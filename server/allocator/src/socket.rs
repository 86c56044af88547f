//! Asks the kernel what it has allocated for a socket. rustix and socket2 lack these two options.

use std::ffi::c_int;
use std::mem::offset_of;
use std::os::fd::RawFd;
use std::time::Duration;

/// How far the remote end has taken what was written to a TCP socket.
#[derive(Clone, Copy, Debug)]
pub struct Delivery {
    pub acknowledged_bytes: u64,
    /// The age of the last packet with data. A retransmission counts, but a probe does not.
    pub since_last_sent: Duration,
    /// Whether no packet is simply on its way: none is unacknowledged, or one has timed out. Any
    /// output is then held up by the remote end.
    pub is_halted: bool,
}

/// The memory of a socket whose output is unsent or unacknowledged, with the kernel's overhead and
/// the unread input. It is 0 without such output, and `None` if the kernel does not tell.
pub fn held_bytes(socket: RawFd) -> Option<usize> {
    const BYTES: usize = (libc::SK_MEMINFO_WMEM_QUEUED as usize + 1) * size_of::<i32>();
    let answer = option::<BYTES>(socket, libc::SOL_SOCKET, libc::SO_MEMINFO)?;
    let (counters, _) = answer.as_chunks();
    let counter = |index: c_int| i32::from_ne_bytes(counters[index as usize]).max(0) as usize;

    // TCP has its output in the first counter, and a Unix socket in the second.
    let output = counter(libc::SK_MEMINFO_WMEM_QUEUED).max(counter(libc::SK_MEMINFO_WMEM_ALLOC));
    if output == 0 {
        return Some(0);
    }
    Some(output + counter(libc::SK_MEMINFO_RMEM_ALLOC) + counter(libc::SK_MEMINFO_FWD_ALLOC))
}

/// Returns `None` for a socket that is not TCP.
pub fn delivery(socket: RawFd) -> Option<Delivery> {
    const TIMEOUTS: usize = offset_of!(libc::tcp_info, tcpi_retransmits);
    const IN_FLIGHT: usize = offset_of!(libc::tcp_info, tcpi_unacked);
    const LAST_SENT: usize = offset_of!(libc::tcp_info, tcpi_last_data_sent);
    const ACKNOWLEDGED: usize = offset_of!(libc::tcp_info, tcpi_bytes_acked);
    const BYTES: usize = ACKNOWLEDGED + size_of::<u64>();
    let answer = option::<BYTES>(socket, libc::IPPROTO_TCP, libc::TCP_INFO)?;

    let milliseconds = u32::from_ne_bytes(*answer[LAST_SENT..].first_chunk()?);
    let in_flight = u32::from_ne_bytes(*answer[IN_FLIGHT..].first_chunk()?);
    Some(Delivery {
        acknowledged_bytes: u64::from_ne_bytes(*answer[ACKNOWLEDGED..].first_chunk()?),
        since_last_sent: Duration::from_millis(milliseconds.into()),
        is_halted: in_flight == 0 || answer[TIMEOUTS] > 0,
    })
}

/// Reads the first bytes of an option. Newer kernels only append to the two that are read here.
fn option<const BYTES: usize>(socket: RawFd, level: c_int, name: c_int) -> Option<[u8; BYTES]> {
    let (mut answer, mut length) = ([0_u8; BYTES], BYTES as libc::socklen_t);
    // SAFETY: the kernel writes at most `length` bytes. Reading these options changes no socket.
    let result = unsafe {
        libc::getsockopt(
            socket,
            level,
            name,
            answer.as_mut_ptr().cast(),
            &raw mut length,
        )
    };
    (result == 0 && length as usize == BYTES).then_some(answer)
}
