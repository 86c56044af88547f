//! Writes to standard output or standard error, and waits even if it was opened as non-blocking.
//!
//! Other processes share the non-blocking mode of a pipe or a terminal, so the member leaves it on.

use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use rustix::io::Errno;

const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Blocking.
pub(crate) fn write_all(output: impl AsFd, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match rustix::io::write(&output, bytes) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => bytes = &bytes[written..],
            Err(Errno::AGAIN) => std::thread::sleep(RETRY_INTERVAL),
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn a_full_output_that_does_not_block_is_waited_for() {
        let (output, mut reader) = UnixStream::pair().unwrap();
        output.set_nonblocking(true).unwrap();
        let writer = std::thread::spawn(|| write_all(output, &vec![7; 4 << 20]));

        assert_eq!(reader.read_to_end(&mut Vec::new()).unwrap(), 4 << 20);
        writer.join().unwrap().unwrap();
    }
}
