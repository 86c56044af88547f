//! Decides whether members speak TLS, plain text or, while a store is being converted, both.

use super::{Presence, View};
use crate::cluster::desired::names::{Ordinal, member_port};
use crate::store::Scheme;

/// The schemes that a member accepts on its client and peer ports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Transport {
    #[default]
    Plain,
    Both,
    Tls,
}

impl Transport {
    pub fn has_tls(self) -> bool {
        self != Self::Plain
    }

    /// The scheme of a new peer URL: TLS wherever it is accepted.
    pub fn scheme(self) -> Scheme {
        match self {
            Self::Plain => Scheme::Http,
            Self::Both | Self::Tls => Scheme::Https,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::Both => "both",
            Self::Tls => "tls",
        }
    }

    pub fn parse(name: &str) -> Option<Self> {
        [Self::Plain, Self::Both, Self::Tls]
            .into_iter()
            .find(|t| t.name() == name)
    }
}

impl View {
    /// The transport that the store should end up with. What the spec omits stays as it is.
    pub fn final_transport(&self) -> Transport {
        let (tls, recorded) = (&self.desired.tls, self.recorded_transport());
        let has_plain_clients = self.has_run() && recorded != Some(Transport::Tls);
        if !tls
            .enabled
            .unwrap_or(recorded.is_none_or(Transport::has_tls))
        {
            Transport::Plain
        } else if tls.allow_plaintext.unwrap_or(has_plain_clients) {
            Transport::Both
        } else {
            Transport::Tls
        }
    }

    /// The transport that pods need now: both schemes, until all peer URLs have the final one.
    pub(super) fn current_transport(&self) -> Transport {
        let target = self.final_transport();
        match &self.group {
            Some(group) if group.members.iter().all(|m| m.scheme() == target.scheme()) => target,
            Some(_) => Transport::Both,
            None if self.has_run() => self.recorded_transport().unwrap_or(target),
            None => target,
        }
    }

    /// The scheme of the published endpoints. It changes once every member accepts the change.
    pub fn client_scheme(&self) -> Scheme {
        let mut all = self.pods().map(|pod| pod.transport).chain([self.transport]);
        let uses_tls = if self.final_transport().has_tls() {
            all.all(Transport::has_tls)
        } else {
            all.any(|transport| transport == Transport::Tls)
        };
        if uses_tls {
            Scheme::Https
        } else {
            Scheme::Http
        }
    }

    /// URLs for a client that balances by itself: each member's port of the client Service.
    ///
    /// A member's own name also resolves while it is a learner, and etcd's client does not retry a
    /// watch that a learner refuses. It does skip a port that refuses connections, and every
    /// member's certificate has the Service's name. A single member is reached through the main
    /// port, which also covers the temporary members of a surge.
    pub fn endpoints(&self) -> Vec<String> {
        let (desired, scheme) = (&self.desired, self.client_scheme());
        let published = &self.last_status.endpoints;
        // The Service may not have the ports yet.
        if self.client_service == Presence::Differs && !published.is_empty() {
            return published.clone();
        }
        if desired.replicas <= 1 {
            return vec![desired.endpoint(scheme)];
        }
        Ordinal::below(desired.replicas)
            .map(|ordinal| scheme.url(&desired.client_host(), member_port(ordinal)))
            .collect()
    }

    fn recorded_transport(&self) -> Option<Transport> {
        let marks = self.volumes().filter_map(|volume| volume.marks.transport);
        marks
            .reduce(|a, b| if a == b { a } else { Transport::Both })
            .or_else(|| {
                let endpoint = self
                    .last_status
                    .endpoint
                    .as_ref()
                    .filter(|_| self.has_run())?;
                Some(match Scheme::of(endpoint) {
                    Scheme::Http => Transport::Plain,
                    Scheme::Https => Transport::Tls,
                })
            })
    }
}
