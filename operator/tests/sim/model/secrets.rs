//! Models a store's Secrets. An authority is one bit, and a bundle of authorities is a bit mask.

use std::collections::BTreeMap;

use ballast_operator::cluster::desired::names::Holder;
use ballast_operator::cluster::plan::{awaits_lost_authority, clients_after_trust};
use ballast_operator::cluster::view::{Clients, View};

const AUTHORITY_SECS: i64 = 3650 * 86_400;

#[derive(Clone, Default)]
pub(crate) struct Secrets {
    pub authority: Option<AuthoritySecret>,
    pub leaves: BTreeMap<Holder, Files>,
    /// The authorities that a client has loaded. It restarts only when it is told to. 0 if no
    /// client has started.
    pub client_trust: u64,
    /// What a backup program or a Git repository holds.
    pub saved: Option<Box<Saved>>,
    /// The authorities of all Secrets that were handed back.
    handed_back: u64,
    authorities_created: u32,
    certificates_issued: u32,
}

/// A copy of all Secrets.
#[derive(Clone)]
pub(crate) struct Saved {
    authority: Option<AuthoritySecret>,
    leaves: BTreeMap<Holder, Files>,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct AuthoritySecret {
    pub generation: i32,
    pub signer: u64,
    pub trust: u64,
    pub not_after: i64,
    pub since: i64,
    /// Only where it ends an overlap early: certificates otherwise outlast every history.
    pub previous_until: Option<i64>,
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
    /// What the members' own Secrets trust, if the authority's Secret does not account for most of
    /// their certificates. As in `observe/secrets/authority.rs`.
    pub(crate) fn recovered_trust(&self) -> Option<u64> {
        let trust = self.authority.map_or(0, |authority| authority.trust);
        let inner = || self.leaves.iter().filter(|(holder, _)| !holder.is_client());
        let covered = inner().filter(|(_, leaf)| leaf.trust == trust || leaf.signer & trust != 0);
        (trust == 0 || covered.count() * 2 < inner().count())
            .then(|| inner().fold(0, |all, (_, leaf)| all | leaf.trust))
    }

    /// The authorities whose certificates the operator takes for usable.
    pub(crate) fn in_use(&self) -> u64 {
        self.authority.map_or(0, |authority| authority.trust) | self.recovered_trust().unwrap_or(0)
    }

    /// Creates an authority if the view calls for one, and records what clients must do.
    pub(crate) fn trust_authority(&mut self, view: &View) {
        let seen = view.certificates.authority.as_ref().unwrap();
        let (old, generation) = (self.authority, view.desired.tls.authority_generation);
        let kept = old.filter(|old| old.generation == generation);
        let mut new = kept.unwrap_or_else(|| {
            self.authorities_created += 1;
            AuthoritySecret {
                generation,
                signer: 1 << (self.authorities_created - 1),
                not_after: view.now + AUTHORITY_SECS + i64::from(self.authorities_created),
                ..AuthoritySecret::default()
            }
        });
        new.trust = new.signer | self.in_use();
        new.clients = clients_after_trust(view, seen);
        let is_put_back = awaits_lost_authority(view)
            && kept.is_some()
            && new.clients != Some(Clients::LockedOut);
        new.clients.take_if(|_| is_put_back);
        if old.is_none_or(|old| old.trust != new.trust) {
            (new.since, new.previous_until) = (view.now, is_put_back.then_some(view.now));
        }
        self.authority = Some(new);
    }

    pub(crate) fn save(&mut self) {
        let (authority, leaves) = (self.authority, self.leaves.clone());
        self.saved = Some(Box::new(Saved { authority, leaves }));
    }

    /// Puts saved Secrets in place of the present ones. `is_chosen` gets None for the authority's.
    pub(crate) fn hand_back(&mut self, mut is_chosen: impl FnMut(Option<&Holder>) -> bool) {
        let Some(saved) = &self.saved else { return };
        self.handed_back |= saved.authority.map_or(0, |authority| authority.trust);
        if is_chosen(None) {
            self.authority = saved.authority.or(self.authority);
        }
        let chosen = saved
            .leaves
            .iter()
            .filter(|(holder, _)| is_chosen(Some(holder)));
        self.leaves
            .extend(chosen.map(|(holder, files)| (holder.clone(), *files)));
    }

    /// Restarts the client, which then trusts only what its Secret has now.
    pub(crate) fn restart_client(&mut self) {
        if let Some(files) = self.leaves.get(&Holder::Client) {
            self.client_trust = files.trust;
        }
    }

    /// Where nothing shows the operator that Secrets went back, the user must think of the client.
    pub(crate) fn give_client_what_was_handed_back(&mut self) {
        if self.client_trust != 0 {
            self.client_trust |= self.handed_back;
        }
    }

    pub(crate) fn retire_authority(&mut self) {
        let authority = self.authority.as_mut().unwrap();
        let was_told = authority
            .clients
            .take_if(|clients| *clients != Clients::LockedOut)
            .is_some();
        if was_told && self.client_trust != 0 {
            self.client_trust |= authority.signer;
        }
        (authority.trust, authority.previous_until) = (authority.signer, None);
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
