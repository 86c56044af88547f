//! Delays packets in a network namespace, by holding them in a netfilter queue.
//!
//! The kernel's own TCP meets the delay, in its handshakes and timers too. netem would do the same,
//! but many kernels lack it.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, Result};
use nfq::{Queue, Verdict};

use crate::host::netns::NetworkNamespace;
use crate::host::{command, packages};
use crate::wait;

/// A namespace has one delay at a time.
const QUEUE: u16 = 0;
/// Further packets are dropped.
const HELD_MAX: u32 = 8192;
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Dropping it ends the delay, and delivers the packets that it holds.
#[derive(Debug)]
pub struct Delay {
    namespace: NetworkNamespace,
    rules: Vec<String>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<std::io::Result<()>>>,
}

impl Delay {
    /// Each of `rules` is an iptables chain and its matches, such as `INPUT -i peer0`.
    pub fn start(namespace: &NetworkNamespace, rules: &[&str], time: Duration) -> Result<Self> {
        packages::program("iptables")?;
        let mut queue = namespace.inside(Queue::open)??;
        queue.bind(QUEUE).context("the kernel lacks NFQUEUE")?;
        queue.set_copy_range(QUEUE, 0)?;
        queue.set_queue_max_len(QUEUE, HELD_MAX)?;
        queue.set_nonblocking(true);
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let mut delay = Self {
            namespace: namespace.clone(),
            rules: Vec::new(),
            stop,
            thread: Some(std::thread::spawn(move || hold(queue, time, &stopped))),
        };
        for rule in rules {
            delay.iptables("-I", rule)?;
            delay.rules.push((*rule).to_owned());
        }
        Ok(delay)
    }

    fn iptables(&self, action: &str, rule: &str) -> Result<()> {
        let line = format!("-t mangle {action} {rule} -j NFQUEUE --queue-num {QUEUE}");
        let run = || command::stdout(Command::new("iptables").args(line.split(' ')));
        self.namespace.inside(run)?.map(drop)
    }
}

impl Drop for Delay {
    fn drop(&mut self) {
        for rule in &self.rules {
            // The namespace may be gone.
            let _ = self.iptables("-D", rule);
        }
        self.stop.store(true, Ordering::Relaxed);
        if let Some(Ok(Err(error))) = self.thread.take().map(JoinHandle::join) {
            crate::progress::say(&format!("the delay has lost packets: {error}"));
        }
    }
}

fn hold(mut queue: Queue, time: Duration, stop: &AtomicBool) -> std::io::Result<()> {
    let mut held = VecDeque::new();
    loop {
        let is_last = stop.load(Ordering::Relaxed);
        match queue.recv() {
            Ok(packet) => held.push_back((wait::now(), packet)),
            // The kernel drops the held packets of a link that goes down, and refuses their
            // verdicts.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error),
            // A child process may have inherited the socket, so closing it is not enough.
            Err(_) if is_last && held.is_empty() => return queue.unbind(QUEUE),
            Err(_) => std::thread::sleep(POLL_INTERVAL),
        }
        while let Some((_, mut packet)) =
            held.pop_front_if(|(at, _)| is_last || at.elapsed() >= time)
        {
            packet.set_verdict(Verdict::Accept);
            queue.verdict(packet)?;
        }
    }
}
