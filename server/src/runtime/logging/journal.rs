//! Sends log lines to journald in its native protocol (`--log-outputs=systemd/journal`).
//!
//! etcd: client/pkg/logutil/zap_journal.go.

use std::io;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};

use tracing::Level;

pub(super) const SOCKET: &str = "/run/systemd/journal/socket";

#[derive(Debug)]
pub(super) struct Journal {
    /// Not connected, so that a restarted journald is found again.
    socket: UnixDatagram,
    path: PathBuf,
    /// The program's name from `argv[0]`, for `journalctl -t`.
    identifier: Vec<u8>,
}

impl Journal {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        UnixDatagram::unbound()?.connect(path).map_err(|error| {
            io::Error::other(format!("can't find journal at {}: {error}", path.display()))
        })?;
        let socket = UnixDatagram::unbound()?;
        Ok(Self {
            socket,
            path: path.to_owned(),
            identifier: crate::runtime::program::name().into_encoded_bytes(),
        })
    }

    pub(super) fn send(&self, level: Level, line: &[u8]) -> io::Result<()> {
        let priority = match level {
            Level::ERROR => 3,
            Level::WARN => 4,
            Level::INFO => 6,
            Level::DEBUG | Level::TRACE => 7,
        };
        let mut entry = format!("PRIORITY={priority}\n").into_bytes();
        add_field(&mut entry, "SYSLOG_IDENTIFIER", &self.identifier);
        add_field(&mut entry, "MESSAGE", line.trim_ascii_end());
        self.socket.send_to(&entry, &self.path).map(drop)
    }
}

fn add_field(entry: &mut Vec<u8>, name: &str, value: &[u8]) {
    entry.extend(name.as_bytes());
    if value.contains(&b'\n') {
        entry.push(b'\n');
        entry.extend((value.len() as u64).to_le_bytes());
    } else {
        entry.push(b'=');
    }
    entry.extend(value);
    entry.push(b'\n');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_one_entry_with_its_priority_also_after_a_restart_of_the_journal() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        assert!(Journal::open(&path).is_err());
        let _first = UnixDatagram::bind(&path).unwrap();
        let journal = Journal::open(&path).unwrap();
        for (level, line, start, end) in [
            (Level::WARN, "a\n", "PRIORITY=4\n", "\nMESSAGE=a\n"),
            (
                Level::INFO,
                "a\nB=c\n",
                "PRIORITY=6\n",
                "\nMESSAGE\n\x05\0\0\0\0\0\0\0a\nB=c\n",
            ),
        ] {
            std::fs::remove_file(&path).unwrap();
            let journald = UnixDatagram::bind(&path).unwrap();
            journal.send(level, line.as_bytes()).unwrap();
            let mut entry = [0; 512];
            let length = journald.recv(&mut entry).unwrap();
            let entry = String::from_utf8_lossy(&entry[..length]);
            assert!(
                entry.starts_with(start) && entry.ends_with(end),
                "{entry:?}"
            );
        }
    }
}
