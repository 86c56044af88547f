//! Derives the names and URLs of a store's objects, and reads ordinals back from them.

use std::fmt;

use super::{Desired, DesiredArchive};
use crate::store::Scheme;

/// Port of etcd's client API.
pub const CLIENT_PORT: u16 = 2379;
/// Port for traffic between members.
pub const PEER_PORT: u16 = 2380;
/// Port for probes and metrics, without TLS.
pub const METRICS_PORT: u16 = 2381;
/// A further port for clients, on pods that may not give two names to one port.
pub const SECOND_CLIENT_PORT: u16 = 2382;
/// The port of the client Service that leads to member 0. The other members' ports follow it.
const FIRST_MEMBER_PORT: u16 = 23790;
/// Nine members, and one more while volumes are replaced.
const SLOTS_MAX: u32 = 10;

/// A member's place in its store: the number in the names of its pod, its claim and its Secret. A
/// replacement has the same ordinal and a new ID.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ordinal(pub u32);

impl Ordinal {
    /// The ordinal of the member that founds a store.
    pub const FIRST: Self = Self(0);

    /// The ordinals of a store of `size` members.
    pub fn below(size: u32) -> impl Iterator<Item = Self> {
        (0..size).map(Self)
    }

    /// Whether a store of `size` members has this ordinal.
    pub fn is_below(self, size: u32) -> bool {
        self.0 < size
    }
}

impl fmt::Display for Ordinal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The user of one of a store's certificates.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Holder {
    Operator,
    Member(Ordinal),
    Backup,
    Client,
    /// An entry of `spec.clients`.
    NamedClient(String),
}

impl Holder {
    pub fn is_client(&self) -> bool {
        matches!(self, Self::Client | Self::NamedClient(_))
    }
}

impl Desired {
    /// Name of a member and of its pod. A replacement has the same name.
    pub fn member_name(&self, ordinal: Ordinal) -> String {
        format!("{}-{ordinal}", self.name)
    }

    /// Name of a data claim. `serial` is above 1 if an earlier member's claim still existed.
    pub fn volume_name(&self, ordinal: Ordinal, serial: u32) -> String {
        match serial {
            1 => format!("data-{}-{ordinal}", self.name),
            _ => format!("data{serial}-{}-{ordinal}", self.name),
        }
    }

    /// Name of the Service that routes clients to ready members.
    pub fn client_service(&self) -> String {
        format!("{}-client", self.name)
    }

    /// Name of the headless Service that gives members their DNS names.
    pub fn peer_service(&self) -> String {
        self.name.clone()
    }

    /// Name of the Secret with the store's certificate authority.
    pub fn authority_secret(&self) -> String {
        format!("{}-ca", self.name)
    }

    /// Name of the Secret with a holder's certificate.
    pub fn secret(&self, holder: &Holder) -> String {
        let store = &self.name;
        match holder {
            Holder::Member(ordinal) => format!("{store}-{ordinal}-tls"),
            Holder::Operator => format!("{store}-operator-tls"),
            Holder::Backup => format!("{store}-backup-tls"),
            Holder::Client => format!("{store}-client"),
            Holder::NamedClient(name) => format!("{store}-client-{name}"),
        }
    }

    /// The folder of the store's backups in a bucket. It has the names as well as the UID, so that
    /// a user can find it after the Kubernetes cluster is lost.
    pub fn bucket_folder(&self) -> String {
        format!("{}/{}/{}", self.namespace, self.name, self.uid)
    }

    /// The archive's whole key. The UID in it keeps a restored store out of the original's archive.
    pub fn archive_folder(&self, archive: &DesiredArchive) -> String {
        (archive.bucket).key(&format!("{}/archive", self.bucket_folder()))
    }

    pub fn archive_uri(&self, archive: &DesiredArchive) -> String {
        archive.bucket.uri(&self.archive_folder(archive))
    }

    /// Name of the pod that fills the new volume of a restore in place.
    pub fn fill_pod(&self) -> String {
        format!("{}-fill", self.name)
    }

    /// Name of the pod that reads a stopped member's volume.
    pub fn survey_pod(&self, ordinal: Ordinal) -> String {
        format!("{}-{ordinal}-survey", self.name)
    }

    /// Name of the archiver's pod.
    pub fn archiver_pod(&self) -> String {
        format!("{}-archive", self.name)
    }

    /// Never reused, so that a member of an older cluster of that name cannot join this one.
    pub fn cluster_token(&self, epoch: u32) -> String {
        let token = format!("{}-{}-{}", self.namespace, self.name, self.uid);
        match epoch {
            0 => token,
            _ => format!("{token}-{epoch}"),
        }
    }

    pub fn member_host(&self, ordinal: Ordinal) -> String {
        format!("{0}-{ordinal}.{0}.{1}.svc", self.name, self.namespace)
    }

    pub fn client_host(&self) -> String {
        format!("{}.{}.svc", self.client_service(), self.namespace)
    }

    pub fn peer_url(&self, ordinal: Ordinal, scheme: Scheme) -> String {
        scheme.url(&self.member_host(ordinal), PEER_PORT)
    }

    pub fn client_url(&self, ordinal: Ordinal, scheme: Scheme) -> String {
        scheme.url(&self.member_host(ordinal), CLIENT_PORT)
    }

    /// URL of the client Service.
    pub fn endpoint(&self, scheme: Scheme) -> String {
        scheme.url(&self.client_host(), CLIENT_PORT)
    }

    /// The ordinal of the member with this peer URL.
    pub fn ordinal_of_url(&self, url: &str) -> Option<Ordinal> {
        let (host, _port) = url.split_once("://")?.1.rsplit_once(':')?;
        ordinal_of(&self.name, host.split_once('.')?.0).filter(|n| self.member_host(*n) == host)
    }
}

/// The port of the client Service that leads to one member, while that member is a ready voter.
pub fn member_port(ordinal: Ordinal) -> u16 {
    FIRST_MEMBER_PORT + ordinal.0.min(SLOTS_MAX) as u16
}

/// Name of `member_port`, and a second name of that member's client port.
pub fn member_port_name(ordinal: Ordinal) -> String {
    format!("member-{ordinal}")
}

/// The ordinal in the name of a member of `store`.
pub fn ordinal_of(store: &str, member: &str) -> Option<Ordinal> {
    number(member.strip_prefix(store)?.strip_prefix('-')?)
        .filter(|n| *n < SLOTS_MAX)
        .map(Ordinal)
}

/// The ordinal and the serial number in the name of a data claim of `store`.
pub fn parse_volume_name(store: &str, claim: &str) -> Option<(Ordinal, u32)> {
    let (serial, member) = claim.strip_prefix("data")?.split_once('-')?;
    let serial = match serial {
        "" => 1,
        digits => number(digits).filter(|n| (2..u32::MAX).contains(n))?,
    };
    Some((ordinal_of(store, member)?, serial))
}

fn number(digits: &str) -> Option<u32> {
    digits
        .parse()
        .ok()
        .filter(|n: &u32| n.to_string() == digits)
}
