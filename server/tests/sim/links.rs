//! Narrows a member's outgoing connections, or lets them lose their full-size packets.
//!
//! Not here: what several connections take from one another on a shared link.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use turmoil::net::TcpStream;

const PACKET_BYTES: usize = 1400;
/// What the kernel takes before a write waits: unsent data, and data in flight.
const BUFFER_BYTES: usize = 256 << 10;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Link {
    Kilobits(u64),
    /// TCP sends a lost packet again and again, so nothing behind it arrives either.
    WrongMtu,
}

/// The links by their sending member. Those that are not listed are sound.
pub(crate) type Links = Arc<Mutex<BTreeMap<String, Link>>>;

/// Puts the link of member `from` in front of a connection.
pub(crate) fn carry(socket: TcpStream, links: Links, from: String) -> DuplexStream {
    let (near, far) = tokio::io::duplex(BUFFER_BYTES);
    tokio::spawn(async move {
        let (mut queued, mut replies) = tokio::io::split(far);
        let (mut incoming, mut outgoing) = socket.into_split();
        let send = async {
            let mut packet = [0; PACKET_BYTES];
            while let length @ 1.. = queued.read(&mut packet).await? {
                let link = links.lock().get(&from).copied();
                match link {
                    Some(Link::Kilobits(rate)) => {
                        tokio::time::sleep(Duration::from_millis(8 * length as u64 / rate)).await;
                    }
                    Some(Link::WrongMtu) if length == PACKET_BYTES => {
                        return tokio::io::copy(&mut queued, &mut tokio::io::sink()).await;
                    }
                    _ => {}
                }
                outgoing.write_all(&packet[..length]).await?;
            }
            io::Result::Ok(0)
        };
        // The end of either direction closes the connection.
        tokio::select! {
            _ = send => {}
            _ = tokio::io::copy(&mut incoming, &mut replies) => {}
        }
    });
    near
}
