//! Models a store's Secrets. An authority is one bit, and a bundle of authorities is a bit mask.

use std::collections::BTreeMap;

use ballast_operator::cluster::names::Holder;

#[derive(Clone, Default)]
pub(crate) struct Secrets {
    pub authority: Option<AuthoritySecret>,
    pub leaves: BTreeMap<Holder, Files>,
    authorities_created: u32,
    certificates_issued: u32,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct AuthoritySecret {
    pub generation: i32,
    pub signer: u64,
    pub trust: u64,
    pub since: i64,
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
    pub(crate) fn create_authority(&mut self, generation: i32, since: i64) {
        let signer = 1 << self.authorities_created;
        self.authorities_created += 1;
        let in_use = self.leaves.values().fold(0, |all, leaf| all | leaf.trust);
        let trust = signer | self.authority.map_or(in_use, |old| old.trust);
        self.authority = Some(AuthoritySecret {
            generation,
            signer,
            trust,
            since,
        });
    }

    pub(crate) fn issue(&mut self, holder: &Holder, since: i64, not_after: i64) {
        let AuthoritySecret { signer, trust, .. } = self.authority.unwrap();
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
