//! A private network of namespaces in which a test can break the links between members.
//!
//! ```text
//!  the test's threads (hub) --- bridge "clients" --- client0 of each member   never faulty
//!                               bridge "peers" ----- peer0 of each member     cut, lossy or slow
//! ```
//!
//! Promises: faults affect only peer traffic. [`Network::set`] replaces all faults, so
//! `Links::default()` heals the network. Dropping a network deletes its namespaces, and the next
//! one deletes those of a killed process.
//! Not here: the members (`members.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::future::Future;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};

use super::delay::Delay;
use crate::host::netns::{NetworkNamespace, enter};
use crate::host::packages;

const PEERS: &str = "10.77.1";
const CLIENTS: &str = "10.77.2";
const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;
/// A slow link drops packets that would be queued for longer than this.
const QUEUE_MS: u32 = 2_000;
const INBOUND_QUEUE_MS: u32 = 200;
/// What passes a link with a wrong MTU.
const SMALL_PACKET_BYTES: u32 = 1400;

/// The faults on peer links, by member number.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Links {
    /// Packets from the first member to the second are dropped.
    pub cut: BTreeSet<(u8, u8)>,
    /// The percentage of a member's incoming packets that is dropped.
    pub loss_percent: BTreeMap<u8, u8>,
    /// The limit on a member's outgoing traffic, in kbit/s.
    pub kilobits: BTreeMap<u8, u32>,
    /// The same for its incoming traffic, behind a shorter queue.
    pub inbound_kilobits: BTreeMap<u8, u32>,
    /// The time that each packet takes there and back.
    pub round_trip: Duration,
    /// Full-size packets from and to this member are dropped.
    pub wrong_mtu: Option<u8>,
    /// The connections that are open now go silent, as when a firewall forgets them.
    pub forgets_connections: bool,
}

impl Links {
    /// Cuts the link between two members in both directions.
    pub fn cut_both(&mut self, one: u8, other: u8) {
        self.cut.insert((one, other));
        self.cut.insert((other, one));
    }
}

/// Where a member runs, and its `host:port` for clients and for peers.
pub struct Place {
    pub namespace: NetworkNamespace,
    pub client: String,
    pub peer: String,
}

/// A hub, and a namespace for each member.
#[derive(Debug)]
pub struct Network {
    hub: NetworkNamespace,
    members: Mutex<BTreeMap<u8, NetworkNamespace>>,
    shaping: Mutex<Shaping>,
}

/// What slows the links down now.
#[derive(Debug, Default)]
struct Shaping {
    /// The devices with a rate limit.
    limited: Vec<(NetworkNamespace, String)>,
    delays: Vec<Delay>,
}

impl Shaping {
    fn clear(&mut self) -> Result<()> {
        self.delays.clear();
        for (namespace, device) in self.limited.drain(..) {
            namespace.tc(&["qdisc", "del", "dev", &device, "root"])?;
        }
        Ok(())
    }

    fn limit(
        &mut self,
        at: &NetworkNamespace,
        device: &str,
        kbit: u32,
        queue_ms: u32,
    ) -> Result<()> {
        let line = format!(
            "qdisc add dev {device} root tbf rate {kbit}kbit burst 3000 latency {queue_ms}ms"
        );
        at.tc(&line.split(' ').collect::<Vec<_>>())?;
        self.limited.push((at.clone(), device.to_owned()));
        Ok(())
    }
}

impl Network {
    /// The hub's address among the clients, which the members can reach too.
    pub const HUB_ADDRESS: &str = "10.77.2.254";

    /// A member's address among its peers.
    pub fn peer_address(number: u8) -> String {
        format!("{PEERS}.{number}")
    }

    pub fn new() -> Result<Self> {
        packages::ensure_named(&["iproute2", "iptables", "nftables"])?;
        let hub = NetworkNamespace::temporary("hub");
        hub.add()?;
        let network = Self {
            hub,
            members: Mutex::default(),
            shaping: Mutex::default(),
        };
        for bridge in ["peers", "clients"] {
            network.hub.ip(&["link", "add", bridge, "type", "bridge"])?;
            network.hub.ip(&["link", "set", bridge, "up"])?;
        }
        let address = format!("{}/24", Self::HUB_ADDRESS);
        network
            .hub
            .ip(&["address", "add", &address, "dev", "clients"])?;
        Ok(network)
    }

    /// Creates a network and runs `work` on a runtime whose threads are all in its hub.
    pub fn run<T, F>(work: impl FnOnce(Arc<Self>) -> F + Send) -> Result<T>
    where
        T: Send,
        F: Future<Output = Result<T>>,
    {
        let network = Arc::new(Self::new()?);
        let path = network.hub.path();
        let entered = path.clone();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .on_thread_start(move || enter(&entered).expect("the hub outlives the runtime"))
            .build()?;
        std::thread::scope(|scope| {
            scope
                .spawn(|| {
                    enter(&path)?;
                    runtime.block_on(work(Arc::clone(&network)))
                })
                .join()
                .map_err(|_| anyhow!("the work in the network panicked"))?
        })
    }

    /// Creates a member's namespace and links. `number` must be unique and at least 1.
    pub fn add_member(&self, number: u8) -> Result<Place> {
        let namespace = NetworkNamespace::temporary(&format!("m{number}"));
        namespace.add()?;
        for (bridge, network, device) in
            [("peers", PEERS, "peer0"), ("clients", CLIENTS, "client0")]
        {
            let outer = format!("{bridge}{number}");
            self.hub.ip(&[
                "link",
                "add",
                &outer,
                "type",
                "veth",
                "peer",
                "name",
                device,
                "netns",
                namespace.name(),
            ])?;
            self.hub
                .ip(&["link", "set", &outer, "master", bridge, "up"])?;
            let address = format!("{network}.{number}/24");
            namespace.ip(&["address", "add", &address, "dev", device])?;
            namespace.ip(&["link", "set", device, "up"])?;
        }
        self.lock().insert(number, namespace.clone());
        Ok(Place {
            namespace,
            client: format!("{CLIENTS}.{number}:{CLIENT_PORT}"),
            peer: format!("{}:{PEER_PORT}", Self::peer_address(number)),
        })
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<u8, NetworkNamespace>> {
        self.members.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the current faults with `links`.
    pub fn set(&self, links: &Links) -> Result<()> {
        let members = self.lock();
        let mut shaping = self.shaping.lock().unwrap_or_else(PoisonError::into_inner);
        shaping.clear()?;
        let mut silent_ports = BTreeSet::new();
        for namespace in members.values().filter(|_| links.forgets_connections) {
            silent_ports.extend(ports_towards_peers(namespace)?);
        }
        for (number, namespace) in &*members {
            namespace
                .nft(&rules(*number, links, &silent_ports))
                .with_context(|| format!("links of member {number}"))?;
            if let Some(kilobits) = links.kilobits.get(number) {
                shaping.limit(namespace, "peer0", *kilobits, QUEUE_MS)?;
            }
            if let Some(kilobits) = links.inbound_kilobits.get(number) {
                shaping.limit(
                    &self.hub,
                    &format!("peers{number}"),
                    *kilobits,
                    INBOUND_QUEUE_MS,
                )?;
            }
            if !links.round_trip.is_zero() {
                let delay = Delay::start(namespace, &["INPUT -i peer0"], links.round_trip / 2)?;
                shaping.delays.push(delay);
            }
        }
        Ok(())
    }
}

/// The local ports of the connections that a member has opened to its peers.
fn ports_towards_peers(namespace: &NetworkNamespace) -> Result<Vec<u16>> {
    let table = namespace.inside(|| std::fs::read_to_string("/proc/thread-self/net/tcp"))??;
    let port = |address: &str| u16::from_str_radix(address.split_once(':')?.1, 16).ok();
    let local_port = |line: &str| {
        let mut addresses = line.split_whitespace().skip(1);
        let (local, remote) = (port(addresses.next()?)?, port(addresses.next()?)?);
        (remote == PEER_PORT).then_some(local)
    };
    Ok(table.lines().filter_map(local_port).collect())
}

impl Drop for Network {
    fn drop(&mut self) {
        for namespace in self.lock().values() {
            let _ = namespace.delete();
        }
        let _ = self.hub.delete();
    }
}

/// The nftables rules that drop incoming packets of member `number`.
fn rules(number: u8, links: &Links, silent_ports: &BTreeSet<u16>) -> String {
    let mut rules = String::new();
    for (from, to) in &links.cut {
        if *to == number {
            let _ = writeln!(rules, "iifname \"peer0\" ip saddr {PEERS}.{from} drop");
        }
    }
    if let Some(wrong) = links.wrong_mtu {
        let from = if wrong == number {
            String::new()
        } else {
            format!("ip saddr {PEERS}.{wrong} ")
        };
        let _ = writeln!(
            rules,
            "iifname \"peer0\" {from}meta length > {SMALL_PACKET_BYTES} drop"
        );
    }
    for port in silent_ports {
        let _ = writeln!(rules, "iifname \"peer0\" tcp sport {port} drop");
        let _ = writeln!(rules, "iifname \"peer0\" tcp dport {port} drop");
    }
    if let Some(percent) = links.loss_percent.get(&number) {
        let _ = writeln!(
            rules,
            "iifname \"peer0\" numgen random mod 100 < {percent} drop"
        );
    }
    format!(
        "add table inet nemesis\ndelete table inet nemesis\ntable inet nemesis {{\n\
         chain input {{\ntype filter hook input priority 0;\n{rules}}}\n}}\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_drops_what_comes_over_a_link_that_is_cut_towards_it() {
        let mut links = Links::default();
        links.cut.insert((1, 2));
        links.loss_percent.insert(3, 20);
        let rules = |number, links| rules(number, links, &BTreeSet::new());
        assert!(rules(2, &links).contains("ip saddr 10.77.1.1 drop"));
        assert!(!rules(1, &links).contains("drop"));
        assert!(rules(3, &links).contains("mod 100 < 20 drop"));
    }
}
