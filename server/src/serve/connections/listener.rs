//! Opens a listener for a URL, on TCP or on a Unix socket, and accepts its connections.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

use futures::future::BoxFuture;
use tokio::net::{TcpListener, UnixListener};

use super::tcp;
use crate::config::Config;
use crate::transport::net::stream::Socket;
use crate::transport::net::url::{Endpoint, Url};

/// An open listener. `Other` is for simulated networks.
#[derive(Debug)]
pub enum Listener {
    Tcp(TcpListener),
    Unix(UnixListener),
    Other(Box<dyn Accept>),
}

/// Any source of connections.
pub trait Accept: std::fmt::Debug + Send + Sync {
    fn accept(&self) -> BoxFuture<'_, io::Result<Socket>>;
}

impl Listener {
    pub(crate) fn bind(url: &Url, config: &Config) -> io::Result<Self> {
        Ok(match endpoint(url)? {
            Endpoint::Unix(path) => Self::Unix(listen_unix(path.as_ref())?),
            Endpoint::Tcp { host, port } => Self::Tcp(tcp::listen(&host, port, config)?),
        })
    }

    /// `socket` is that of an earlier listener for `url`.
    pub(super) fn from_socket(url: &Url, socket: OwnedFd) -> io::Result<Self> {
        Ok(match endpoint(url)? {
            Endpoint::Unix(_) => Self::Unix(UnixListener::from_std(socket.into())?),
            Endpoint::Tcp { .. } => Self::Tcp(TcpListener::from_std(socket.into())?),
        })
    }

    pub(super) async fn accept(&self) -> io::Result<Socket> {
        match self {
            Self::Tcp(listener) => Socket::tcp(listener.accept().await?.0),
            Self::Unix(listener) => Ok(Socket::Unix(listener.accept().await?.0)),
            Self::Other(listener) => listener.accept().await,
        }
    }

    /// A simulated listener has none.
    pub(super) fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        match self {
            Self::Tcp(listener) => Some(listener.as_fd()),
            Self::Unix(listener) => Some(listener.as_fd()),
            Self::Other(_) => None,
        }
    }
}

fn endpoint(url: &Url) -> io::Result<Endpoint> {
    let endpoint = url.endpoint();
    endpoint.map_err(|why| io::Error::new(io::ErrorKind::InvalidInput, why))
}

/// Replaces the socket that a previous run left at `path`, or a link or an empty file, but no data.
fn listen_unix(path: &Path) -> io::Result<UnixListener> {
    if let Ok(existing) = path.symlink_metadata() {
        let kind = existing.file_type();
        if !(kind.is_socket() || kind.is_symlink() || (kind.is_file() && existing.len() == 0)) {
            return Err(io::Error::other("the path exists and is not a socket"));
        }
        std::fs::remove_file(path)?;
    }
    UnixListener::bind(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_unix_listener_replaces_an_old_socket_but_not_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let (socket, file) = (dir.path().join("socket"), dir.path().join("file"));
        drop(listen_unix(&socket).unwrap());
        listen_unix(&socket).unwrap();
        std::fs::write(&file, "kept").unwrap();
        assert!(listen_unix(&file).is_err());
        assert_eq!(std::fs::read(&file).unwrap(), b"kept");
    }
}
