//! Keeps the client and metrics ports open while the process replaces itself.
//!
//! A member restarts in place to open a snapshot. If its ports closed meanwhile, new connections
//! would be refused, and those in the kernel's backlog would be reset.
//!
//! The sockets travel in a message that waits on the new program's standard input. That needs no
//! unsafe code, unlike a descriptor that is known only by its number.
//!
//! Not here: the peer ports. Peers are better refused than left waiting, and try again themselves.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixDatagram;

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

use super::listener::Listener;
use crate::transport::net::url::Url;

/// The descriptors that Linux passes in one message.
const SOCKETS_MAX: usize = 253;
const CONTROL_BYTES: usize = rustix::cmsg_space!(ScmRights(SOCKETS_MAX));
const URLS_BYTES_MAX: usize = 64 << 10;

/// The listening sockets of this process. They stay open until this is dropped.
#[derive(Debug, Default)]
pub struct Ports {
    /// From the program before this one, and not listened on yet.
    inherited: Vec<Port>,
    open: Vec<Port>,
}

#[derive(Debug)]
struct Port {
    url: String,
    socket: OwnedFd,
}

impl Ports {
    /// Takes the sockets that [`Self::hand_over`] has sent to `input`.
    pub(crate) fn inherit(input: impl AsFd) -> io::Result<Self> {
        let (mut text, mut space) = (
            vec![0; URLS_BYTES_MAX],
            [MaybeUninit::uninit(); CONTROL_BYTES],
        );
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
        let received = recvmsg(
            input,
            &mut [IoSliceMut::new(&mut text)],
            &mut control,
            flags,
        )?;

        let mut sockets = Vec::new();
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(passed) = message {
                sockets.extend(passed);
            }
        }
        let urls: Vec<String> = serde_json::from_slice(&text[..received.bytes])?;
        let ports = urls.into_iter().zip(sockets);
        Ok(Self {
            inherited: ports.map(|(url, socket)| Port { url, socket }).collect(),
            ..Self::default()
        })
    }

    /// Closes the inherited sockets of other URLs, in case the configuration file has changed.
    pub(crate) fn keep_only(&mut self, urls: &[&Url]) {
        let is_wanted = |port: &Port| urls.iter().any(|url| url.to_string() == port.url);
        self.inherited.retain(is_wanted);
    }

    /// Listens on the inherited socket of `url`, or else on the new one that `bind` opens.
    pub(crate) fn listen(
        &mut self,
        url: &Url,
        bind: impl FnOnce() -> io::Result<Listener>,
    ) -> io::Result<Listener> {
        let text = url.to_string();
        let listener = match self.inherited.iter().position(|port| port.url == text) {
            Some(at) => Listener::from_socket(url, self.inherited.remove(at).socket)?,
            None => bind()?,
        };

        if let Some(socket) = listener.descriptor() {
            let socket = socket.try_clone_to_owned()?;
            self.open.push(Port { url: text, socket });
        }
        Ok(listener)
    }

    /// Returns the standard input for the program that replaces this one.
    pub(crate) fn hand_over(&self) -> io::Result<OwnedFd> {
        let urls: Vec<&str> = self.open.iter().map(|port| port.url.as_str()).collect();
        let sockets: Vec<BorrowedFd<'_>> =
            self.open.iter().map(|port| port.socket.as_fd()).collect();

        let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if !control.push(SendAncillaryMessage::ScmRights(&sockets)) {
            return Err(io::Error::other("the member has too many ports"));
        }

        let (sender, receiver) = UnixDatagram::pair()?;
        let text = serde_json::to_vec(&urls)?;
        sendmsg(
            &sender,
            &[IoSlice::new(&text)],
            &mut control,
            SendFlags::DONTWAIT,
        )?;
        Ok(receiver.into())
    }
}
