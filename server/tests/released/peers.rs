//! Lets the members of a fixture reach each other at the fixed peer ports that their data holds.
//!
//! A test holds the fixed ports from start to end, and forwards them to the members' free ones. A
//! second run of the test waits for its turn, and no member ever dials another program.

use std::time::Duration;

use ballast_testkit::wait::wait_for;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::member::Member;

/// A busy machine must not cause an election in the middle of a request.
pub(crate) const PATIENT: &str = "--election-timeout=3000";
/// Two tests share the ports of one fixture, and on a busy machine either takes minutes.
const TURN_TIMEOUT: Duration = Duration::from_mins(10);

pub(crate) struct PeerPorts(Vec<std::net::TcpListener>);

impl PeerPorts {
    pub(crate) async fn hold(ports: [u16; 3]) -> Self {
        let mut held = Vec::new();
        for port in ports {
            let bind = || async { Ok(std::net::TcpListener::bind(("127.0.0.1", port)).ok()) };
            let what = format!("port {port} is free");
            held.push(wait_for(&what, TURN_TIMEOUT, bind).await.unwrap());
        }
        Self(held)
    }

    /// Forwards the ports to the members in their order, and waits until the members are ready.
    /// The forwarding ends when the result is dropped.
    pub(crate) async fn connect(&self, members: &mut [Member]) -> JoinSet<()> {
        let forwarders = self.forward(members);
        for member in members {
            member.ready().await;
        }
        forwarders
    }

    /// Like [`Self::connect`], for members that may never become ready.
    pub(crate) fn forward(&self, members: &[Member]) -> JoinSet<()> {
        let mut forwarders = JoinSet::new();
        for (listener, member) in self.0.iter().zip(members) {
            forwarders.spawn(forward(listener.try_clone().unwrap(), member.peer_port));
        }
        forwarders
    }
}

async fn forward(listener: std::net::TcpListener, to: u16) {
    listener.set_nonblocking(true).unwrap();
    let listener = TcpListener::from_std(listener).unwrap();
    while let Ok((mut caller, _)) = listener.accept().await {
        tokio::spawn(async move {
            let mut member = TcpStream::connect(("127.0.0.1", to)).await?;
            tokio::io::copy_bidirectional(&mut caller, &mut member).await
        });
    }
}
