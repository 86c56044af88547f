//! Compares the authorities that a store trusts with those that should sign from now on.

use k8s_openapi::api::core::v1::Secret;

use super::supply::Offer;
use super::{Secrets, annotation};
use crate::cluster::build::secret::{self, credentials, source_hash};
use crate::cluster::desired::Source;
use crate::cluster::desired::names::Holder;
use crate::cluster::ownership::presence;
use crate::cluster::view::{Authority, Cause, View};
use crate::crd::Trust;
use crate::crd::labels::{
    AUTHORITY_GENERATION_ANNOTATION, AUTHORITY_SINCE_ANNOTATION, AUTHORITY_SOURCE_ANNOTATION,
    PREVIOUS_UNTIL_ANNOTATION, RESTART_CLIENTS_ANNOTATION, TRUST_ANNOTATION,
};
use crate::tls::{self, Chain, Link};

impl Secrets {
    pub(super) fn read_authority(&mut self, view: &View, holders: &[Holder]) -> Authority {
        let (desired, name) = (&view.desired, view.desired.authority_secret());
        let own = self.own(desired, &name).cloned();
        let own = own.as_ref();
        self.authority = own.map(credentials).unwrap_or_default();
        self.roots = own.map(secret::roots).unwrap_or_default();
        let recovered = self.recover_trust(view, holders);
        self.in_use = tls::merge(
            recovered
                .iter()
                .chain([&self.authority.trust])
                .map(String::as_str),
        );

        let is_issuer = desired.tls.source == Source::Operator;
        let offered = self.merge_offers(|offer| &offer.files.trust);
        let narrow = self.merge_offers(Offer::issuer);
        let generation = annotation::<i32>(own, AUTHORITY_GENERATION_ANNOTATION);
        let has_generation = generation == Some(desired.tls.authority_generation);
        if !is_issuer {
            self.trusts_root = self.keeps_root(view, own, &offered);
            if self.trusts_root || narrow == offered {
                self.signers.clone_from(&offered);
            } else {
                (self.signers, self.offered_roots) = (narrow.clone(), offered.clone());
            }
        } else if has_generation
            && tls::has_matching_key(&self.authority)
            && tls::validity(&self.authority.certificate).is_some_and(|v| view.now < v.renew_at)
        {
            self.signers = tls::merge([self.authority.certificate.as_str()]);
        }

        let is_new = match &recovered {
            _ if self.signers.is_empty() => is_issuer,
            // The members' files are all that is left to tell which authority clients know.
            Some(trust) if trust.is_empty() => {
                is_issuer || pods_trust(view, &self.signers) == Some(false)
            }
            Some(trust) => *trust != self.signers,
            None => {
                let needed = if is_issuer { &self.signers } else { &offered };
                !tls::includes(&tls::merge([self.in_use.as_str(), &self.roots]), needed)
            }
        };
        let source = annotation::<String>(own, AUTHORITY_SOURCE_ANNOTATION);
        let cause = if source.is_some_and(|source| source != source_hash(desired))
            || (is_issuer && own.is_some() && !has_generation && recovered.is_none())
        {
            Cause::Spec
        } else if recovered.is_some() || matches!(desired.tls.source, Source::Secrets(_)) {
            Cause::Secret
        } else {
            Cause::Renewal
        };
        Authority {
            is_new,
            cause,
            trusts_whole_root: self.trusts_root && narrow != offered && desired.tls.trust.is_none(),
            ..self.summarize(view, own)
        }
    }

    fn summarize(&self, view: &View, own: Option<&Secret>) -> Authority {
        let (desired, trust) = (&view.desired, &self.authority.trust);
        let is_trusted = !self.signers.is_empty()
            && tls::merge([self.in_use.as_str(), &self.signers]) == *trust
            && tls::includes(&self.roots, &self.offered_roots);
        let signers = Link::all(&self.signers);
        let previous = Link::all(trust);
        let mut previous = previous.iter().filter(|link| !signers.contains(link));
        let supplied = self.supplied.values();
        let ends = supplied.filter_map(|offer| offer.chain.first_authority_to_end());
        let live = self.found.get(&desired.authority_secret());
        Authority {
            presence: presence(desired, live, |_| is_trusted),
            unknown: desired.tls.source != Source::Operator && self.signers.is_empty(),
            unlabelled: own.is_some_and(|own| !self.has_metadata(view, own)),
            trust: tls::digest(trust),
            extended_at: annotation(own, AUTHORITY_SINCE_ANNOTATION).unwrap_or(0),
            overlapping: *trust != self.signers,
            not_after: (ends.map(|link| link.not_after).min())
                .or(signers.first().map(|link| link.not_after)),
            clients: annotation(own, RESTART_CLIENTS_ANNOTATION),
            previous_until: annotation(own, PREVIOUS_UNTIL_ANNOTATION),
            previous_has_ended: previous.all(|link| link.not_after <= view.now),
            ..Authority::default()
        }
    }

    /// What the members' own Secrets trust, if the authority's Secret does not account for their
    /// certificates: it was deleted, or an older copy was put in its place.
    fn recover_trust(&self, view: &View, holders: &[Holder]) -> Option<String> {
        let (desired, trust) = (&view.desired, &self.authority.trust);
        // A client also trusts the roots, which members must not.
        let inner = holders.iter().filter(|holder| !holder.is_client());
        let held = inner.filter_map(|holder| {
            let files = credentials(self.own(desired, &desired.secret(holder))?);
            let is_covered = files.trust == *trust
                || self.is_supplied(holder, &files)
                || Chain::of(&files.certificate, trust)?.is_trusted;
            Some((files.trust, is_covered))
        });
        let held: Vec<_> = held.collect();
        // If only a few are not covered, those are the old copies.
        let covered = held.iter().filter(|(_, is_covered)| *is_covered).count();
        (trust.is_empty() || covered * 2 < held.len())
            .then(|| tls::merge(held.iter().map(|(trust, _)| trust.as_str())))
    }

    fn merge_offers(&self, part: fn(&Offer) -> &str) -> String {
        tls::merge(self.supplied.values().map(part))
    }

    /// Whether members trust all of the supplied `ca.crt`. Unless the spec decides, a store keeps
    /// its way, and the stores of release 7e08721 did trust all.
    fn keeps_root(&self, view: &View, own: Option<&Secret>, offered: &str) -> bool {
        if let Some(trust) = view.desired.tls.trust {
            return trust == Trust::Root;
        }
        if let Some(recorded) = annotation::<String>(own, TRUST_ANNOTATION) {
            return recorded == secret::TRUST_ROOT;
        }
        let has_other_issuer = own.is_some() && self.authority.key.is_empty();
        has_other_issuer
            || tls::includes(&self.in_use, offered)
            || pods_trust(view, offered) == Some(true)
    }
}

/// Whether the members were last given exactly these authorities. None if no pod tells.
fn pods_trust(view: &View, trust: &str) -> Option<bool> {
    let end = format!("-{:.8}", tls::digest(trust));
    let marks = view.pods().filter_map(|pod| pod.marks.secret.as_ref());
    marks.map(|mark| mark.ends_with(&end)).max()
}
