//! Notifies a systemd unit of `Type=notify` that the member is ready (sd_notify(3)).
//!
//! The crate sd-notify is not used because it cannot reach an abstract socket.
//!
//! etcd: notifySystemd in server/etcdmain/main.go.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

const SEND_TIMEOUT: Duration = Duration::from_secs(5);

/// Does nothing without `NOTIFY_SOCKET`.
pub(super) fn notify_ready() {
    let Some(name) = std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()) else {
        return;
    };
    match send(&name, b"READY=1") {
        Ok(()) => tracing::info!("successfully notified init daemon"),
        Err(error) => {
            tracing::warn!(socket = %name.display(), %error, "failed to notify systemd for readiness");
        }
    }
}

fn send(name: &OsStr, state: &[u8]) -> io::Result<()> {
    let address = match name.as_encoded_bytes() {
        [b'@', rest @ ..] => SocketAddr::from_abstract_name(rest)?,
        _ => SocketAddr::from_pathname(name)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SEND_TIMEOUT))?;
    socket.send_to_addr(state, &address).map(drop)
}
