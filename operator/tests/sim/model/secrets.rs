//! Models a store's Secrets. An authority is one bit, and a bundle of authorities is a bit mask.

use std::collections::BTreeMap;

use ballast_operator::cluster::desired::names::Holder;
use ballast_operator::cluster::plan::clients_after_trust;
use ballast_operator::cluster::view::{Clients, Presence, View};

#[derive(Clone, Default)]
pub(crate) struct Secrets {
    pub authority: Option<AuthoritySecret>,
    pub leaves: BTreeMap<Holder, Files>,
    /// The authorities that a client has loaded. It restarts only when it is told to. 0 if no
    /// client has started.
    pub client_trust: u64,
    authorities_created: u32,
    certificates_issued: u32,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct AuthoritySecret {
    pub generation: i32,
    pub signer: u64,
    pub trust: u64,
    pub since: i64,
    pub clients: Option<Clients>,
}

/// The contents of one holder's Secret.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) struct Files {
    pub serial: u32,
    /// 0 without a certificate.
    pub signer: u64,
    pub trust: u64,
    pub not_after: i64,
    /// Since when the holder's certificates have come from this signer.
    pub since: i64,
}

impl Files {
    /// Whether a mutual TLS handshake succeeds.
    pub(crate) fn handshake(&self, other: &Self, now: i64) -> bool {
        self.trust & other.signer != 0
            && other.trust & self.signer != 0
            && now < self.not_after
            && now < other.not_after
    }
}

impl Secrets {
    /// Creates an authority if the view calls for one, and records what clients must do.
    pub(crate) fn trust_authority(&mut self, view: &View) {
        let seen = view.certificates.authority.as_ref().unwrap();
        if seen.presence != Presence::Current {
            let signer = 1 << self.authorities_created;
            self.authorities_created += 1;
            let inner = self.leaves.iter().filter(|(holder, _)| !holder.is_client());
            let in_use = inner.fold(0, |all, (_, leaf)| all | leaf.trust);
            self.authority = Some(AuthoritySecret {
                generation: view.desired.tls.authority_generation,
                signer,
                trust: signer | self.authority.map_or(in_use, |old| old.trust),
                since: view.now,
                clients: None,
            });
        }
        self.authority.as_mut().unwrap().clients = clients_after_trust(view, seen);
    }

    pub(crate) fn retire_authority(&mut self) {
        let authority = self.authority.as_mut().unwrap();
        if authority.clients != Some(Clients::LockedOut) && authority.clients.take().is_some() {
            self.client_trust |= authority.signer;
        }
        authority.trust = authority.signer;
    }

    /// The store no longer uses TLS, and neither do its clients.
    pub(crate) fn drop_authority(&mut self) {
        (self.authority, self.client_trust) = (None, 0);
    }

    /// Whether the client would accept a certificate that is issued now, or has been told why not.
    /// It restarts at the last moment of an overlap.
    pub(crate) fn client_is_prepared(&self, now: i64, overlap_secs: i64) -> bool {
        let authority = self.authority.unwrap();
        self.client_trust == 0
            || self.client_trust & authority.signer != 0
            || authority.clients.is_some_and(|clients| {
                clients == Clients::LockedOut || now >= authority.since + overlap_secs
            })
    }

    /// Follows the advice of `AuthorityLost`. Returns whether the store gives it.
    pub(crate) fn restart_locked_out_client(&mut self) -> bool {
        let authority = self.authority.as_mut();
        let Some(authority) = authority.filter(|it| it.clients == Some(Clients::LockedOut)) else {
            return false;
        };
        (self.client_trust, authority.clients) = (authority.trust, None);
        true
    }

    pub(crate) fn issue(&mut self, holder: &Holder, since: i64, not_after: i64) {
        let AuthoritySecret { signer, trust, .. } = self.authority.unwrap();
        if *holder == Holder::Client && self.client_trust == 0 {
            self.client_trust = trust;
        }
        self.certificates_issued += 1;
        let serial = self.certificates_issued;
        self.leaves.insert(
            holder.clone(),
            Files {
                serial,
                signer,
                trust,
                not_after,
                since,
            },
        );
    }
}
