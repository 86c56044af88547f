//! Puts a relay in front of each member's peer port, which a test can slow down or close.

use std::io;
use std::time::Duration;

use ballast_testkit::ports::{free_port, local_url};
use ballast_testkit::wait::now;
use bytes::BytesMut;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::sleep_until;

use crate::harness::{Cluster, Member};

const READ_BYTES: usize = 16 << 10;
const READS_IN_FLIGHT_MAX: usize = 1024;

/// Forwards a member's advertised peer URL to the port that it listens on.
pub(crate) struct Relay {
    pub(crate) port: u16,
    task: JoinHandle<()>,
}

impl Relay {
    pub(crate) async fn open(member: &Member, port: u16, round_trip: Duration) -> Self {
        let address = member.peer_url().replace("http://", "");
        let listener = TcpListener::bind(address).await.unwrap();
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((near, _)) = listener.accept().await {
                connections.spawn(connect(near, port, round_trip / 2));
            }
        });
        Self { port, task }
    }

    /// Also ends the open connections.
    pub(crate) async fn close(&mut self) {
        self.task.abort();
        (&mut self.task).await.unwrap_err();
    }
}

async fn connect(near: TcpStream, port: u16, delay: Duration) -> io::Result<((), ())> {
    let far = TcpStream::connect(("127.0.0.1", port)).await?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;

    let ((from_near, to_near), (from_far, to_far)) = (near.into_split(), far.into_split());
    tokio::try_join!(
        copy(from_near, to_far, delay),
        copy(from_far, to_near, delay)
    )
}

async fn copy(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, delay: Duration) -> io::Result<()> {
    let (in_flight, mut arriving) = mpsc::channel(READS_IN_FLIGHT_MAX);
    let read = async move {
        loop {
            let mut bytes = BytesMut::with_capacity(READ_BYTES);
            if from.read_buf(&mut bytes).await? == 0 {
                return io::Result::Ok(());
            }
            let sent = in_flight.send((now() + delay, bytes)).await;
            sent.map_err(io::Error::other)?;
        }
    };
    let write = async move {
        while let Some((due, bytes)) = arriving.recv().await {
            sleep_until(due.into()).await;
            to.write_all(&bytes).await?;
        }
        Ok(())
    };
    tokio::try_join!(read, write).map(drop)
}

/// Starts three members that reach each other only through relays.
pub(crate) async fn start(round_trip: Duration, flags: &[&str]) -> (Cluster, Vec<Relay>) {
    let (mut cluster, mut relays) = (Cluster::prepare(3, flags), Vec::new());
    for index in 0..3 {
        let port = free_port();
        relays.push(Relay::open(&cluster.members[index], port, round_trip).await);
        let listen = format!("--listen-peer-urls={}", local_url(port));
        cluster.run_with(index, "new", &[listen]);
    }
    cluster.ready().await;
    (cluster, relays)
}
