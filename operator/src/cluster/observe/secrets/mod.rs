//! Reads a store's Secrets by name, and compares them with what their issuer would supply now.

mod authority;
mod supply;

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::ResourceExt;

use self::supply::{Offer, source_name};
use super::complete;
use crate::cluster::build::hash;
use crate::cluster::build::neighbours::is_kept_from_pruning;
use crate::cluster::build::secret::{credentials, holder_data, issued_name, source_hash, subject};
use crate::cluster::desired::names::Holder;
use crate::cluster::desired::{Desired, Source};
use crate::cluster::ownership::{has_metadata, is_namesake, is_ours, presence};
use crate::cluster::view::{Certificates, Leaf, Supply, View};
use crate::crd::WhenDeleted;
use crate::crd::labels::{
    AUTHORITY_ANNOTATION, AUTHORITY_SINCE_ANNOTATION, AUTHORITY_SOURCE_ANNOTATION,
    SUBJECT_ANNOTATION,
};
use crate::objects::{Objects, RequestError, is_owned_by, is_terminating};
use crate::tls::{self, Chain, Credentials};

/// The key material behind `Certificates`. It lives for one pass.
#[derive(Default)]
pub(crate) struct Secrets {
    pub found: BTreeMap<String, Secret>,
    /// The contents of the authority's Secret. With another issuer it needs no key.
    pub authority: Credentials,
    /// The authorities that should sign from now on. Empty if the operator must create one.
    pub signers: String,
    /// The trusted authorities, and those of the members' certificates if the Secret lacks them.
    pub in_use: String,
    /// The roots that clients trust as well, and those that they should trust from now on.
    pub roots: String,
    pub offered_roots: String,
    /// Members trust all of the `ca.crt` that another issuer supplies.
    pub trusts_root: bool,
    pub supplied: BTreeMap<Holder, Offer>,
    uses_tls: bool,
}

impl Secrets {
    pub(super) async fn observe(
        &mut self,
        objects: &Objects<'_>,
        view: &View,
    ) -> Result<Certificates, RequestError> {
        let desired = &view.desired;
        let mut pods = view.slots.values().filter_map(|slot| slot.pod.as_ref());
        let uses_tls = view.transport.has_tls() || pods.any(|pod| pod.transport.has_tls());
        self.uses_tls = uses_tls;
        let holders = holders(view, uses_tls);
        let mut wanted: BTreeSet<String> = holders
            .iter()
            .map(|holder| desired.secret(holder))
            .collect();
        if uses_tls {
            wanted.insert(desired.authority_secret());
            wanted.extend(
                holders
                    .iter()
                    .filter_map(|holder| source_name(desired, holder)),
            );
        }
        let mut names = wanted.clone();
        names.extend(view.last_status.certificates.iter().map(|c| c.name.clone()));
        complete(objects, &mut self.found, names).await?;
        let own = self.own(desired, &desired.authority_secret());
        let source_has_changed = own.is_some()
            && (!uses_tls
                || annotation(own, AUTHORITY_SOURCE_ANNOTATION) != Some(source_hash(desired)));
        let mut surplus = Vec::new();
        if source_has_changed && !(uses_tls && matches!(desired.tls.source, Source::CertManager(_)))
        {
            let names = holders.iter().map(|it| issued_name(&desired.secret(it)));
            let names: BTreeSet<_> = names.filter(|name| !wanted.contains(name)).collect();
            complete(objects, &mut self.found, names.clone()).await?;
            surplus = self.left_by_cert_manager(objects, desired, names).await;
        }

        let mut supplies = Vec::new();
        for holder in &holders {
            let supply = if uses_tls {
                self.supply(objects, view, holder).await
            } else {
                Supply::NotNeeded
            };
            supplies.push((holder, supply));
        }
        let mut authority = uses_tls.then(|| self.read_authority(view, &holders));
        let unwanted = self.found.iter().filter(|(name, secret)| {
            !wanted.contains(*name) && is_ours(desired, *secret) && !is_terminating(*secret)
        });
        surplus.extend(unwanted.map(|(name, _)| name.clone()));
        if let Some(authority) = &mut authority {
            // The old record is what leads to the objects that cert-manager has left.
            authority.unlabelled |= source_has_changed && surplus.is_empty();
        }
        let leaves = supplies.into_iter();
        let leaves = leaves.map(|(holder, it)| (holder.clone(), self.leaf(view, holder, it)));
        Ok(Certificates {
            authority,
            leaves: leaves.collect(),
            surplus,
            expiry: self.expiry(view),
        })
    }

    /// The holder's present certificate with the authorities that are trusted now.
    pub(crate) fn refreshed(
        &self,
        desired: &Desired,
        holder: &Holder,
        supply: &Supply,
    ) -> Credentials {
        let held = self
            .own(desired, &desired.secret(holder))
            .filter(|_| *supply != Supply::NotNeeded);
        Credentials {
            trust: self.trust_of(holder),
            ..held.map(credentials).unwrap_or_default()
        }
    }

    /// Clients also get the roots: OpenSSL needs them, and they cover a renewed intermediate.
    pub(crate) fn trust_of(&self, holder: &Holder) -> String {
        if holder.is_client() && !self.roots.is_empty() {
            return tls::merge([self.authority.trust.as_str(), &self.roots]);
        }
        self.authority.trust.clone()
    }

    /// The owners that a Secret should have. Certificates are retained with the volumes, and like
    /// those they get a new owner only after the new store has answered.
    pub(crate) fn owners(&self, view: &View, live: Option<&Secret>) -> Vec<OwnerReference> {
        let desired = &view.desired;
        let is_retained = self.uses_tls && desired.storage.when_deleted != WhenDeleted::Delete;
        let is_inherited = view.last_status.cluster_id.is_none()
            && live.is_some_and(|live| !is_owned_by(live, &desired.uid));
        let mut owners = live.map_or_else(Vec::new, |live| live.owner_references().to_vec());
        owners.retain(|owner| !is_namesake(desired, owner));
        owners.extend((!is_retained && !is_inherited).then(|| desired.owner.clone()));
        owners
    }

    fn has_metadata(&self, view: &View, live: &Secret) -> bool {
        let uids = |all: &[OwnerReference]| all.iter().map(|it| it.uid.clone()).collect();
        let [wanted, found]: [BTreeSet<_>; 2] =
            [&self.owners(view, Some(live)), live.owner_references()].map(uids);
        has_metadata(&view.desired, live)
            && wanted == found
            && (!wanted.is_empty() || is_kept_from_pruning(&live.metadata))
    }

    /// Whether the holder has the very certificate that its issuer supplies now.
    fn is_supplied(&self, holder: &Holder, held: &Credentials) -> bool {
        let offer = self.supplied.get(holder);
        offer.is_some_and(|offer| offer.files.certificate == held.certificate)
    }

    fn own(&self, desired: &Desired, name: &str) -> Option<&Secret> {
        self.found
            .get(name)
            .filter(|secret| is_ours(desired, *secret))
    }

    fn leaf(&self, view: &View, holder: &Holder, supply: Supply) -> Leaf {
        let (desired, name) = (&view.desired, view.desired.secret(holder));
        let (own, held) = (
            self.own(desired, &name),
            self.refreshed(desired, holder, &supply),
        );
        // A Secret from before a rotation has a certificate that no member accepts.
        let mut chain = Chain::of(&held.certificate, &self.in_use).filter(|chain| {
            (chain.is_trusted || self.is_supplied(holder, &held)) && tls::has_matching_key(&held)
        });
        let validity = tls::validity(&held.certificate).filter(|_| chain.is_some());
        let due = validity.is_none_or(|validity| {
            if self.supplied.contains_key(holder) {
                return !self.is_supplied(holder, &held);
            }
            view.now >= validity.renew_at
                || annotation(own, SUBJECT_ANNOTATION) != Some(hash(&subject(desired, holder)))
        });
        if chain.is_some() && !self.roots.is_empty() {
            chain = Chain::of(&held.certificate, &format!("{}{}", self.in_use, self.roots));
        }
        let has_switched =
            annotation(own, AUTHORITY_ANNOTATION) == Some(tls::digest(&self.signers));
        Leaf {
            presence: presence(desired, self.found.get(&name), |secret| {
                self.has_metadata(view, secret)
                    && secret.data == Some(holder_data(view, holder, &held))
            }),
            certificate: validity.map(|_| tls::digest(&held.certificate)),
            not_after: chain.map(|chain| chain.first_to_end().not_after),
            due,
            switched_at: annotation(own, AUTHORITY_SINCE_ANNOTATION).filter(|_| has_switched),
            supply,
        }
    }
}

/// The holders that need a Secret now.
fn holders(view: &View, uses_tls: bool) -> Vec<Holder> {
    let (desired, mut all) = (&view.desired, Vec::new());
    if uses_tls {
        all.extend([Holder::Operator, Holder::Backup]);
        all.extend(view.member_holders().map(Holder::Member));
    }
    // A store that uses nothing newer than release 0.1 may have a Secret of the user's by this
    // name.
    let publishes = uses_tls
        || desired.replicas > 1
        || desired.tls.enabled.is_some()
        || view.last_status.client_secret_name.is_some();
    // Clients of a store that is moved in must be prepared before it runs.
    if view.has_run() || desired.mirror.is_some() {
        all.extend(publishes.then_some(Holder::Client));
        all.extend(
            desired
                .tls
                .clients
                .iter()
                .map(|(name, _)| Holder::NamedClient(name.clone())),
        );
    }
    all
}

fn annotation<T: std::str::FromStr>(secret: Option<&Secret>, key: &str) -> Option<T> {
    secret?.annotations().get(key)?.parse().ok()
}
