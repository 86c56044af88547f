//! Reads a store's Secrets by name, and compares them with what their issuer would supply now.
//!
//! A *holder* is a member, a client, the operator or the backup pods, and has one Secret. The
//! operator may not list Secrets, so it finds only those that it expects or that the status names.

mod authority;
mod supply;

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::ResourceExt;

use self::supply::{Offer, source_name};
use super::read_missing;
use crate::cluster::build::hash;
use crate::cluster::build::neighbours::is_kept_from_pruning;
use crate::cluster::build::secret::{
    credentials, dropped_annotations, holder_data, issued_name, source_hash, spec_annotations,
    subject,
};
use crate::cluster::desired::names::Holder;
use crate::cluster::desired::{Desired, Source};
use crate::cluster::ownership::{has_metadata, is_namesake, is_ours, presence};
use crate::cluster::view::{Certificates, Leaf, Supply, View};
use crate::crd::labels::{
    AUTHORITY_ANNOTATION, AUTHORITY_SINCE_ANNOTATION, AUTHORITY_SOURCE_ANNOTATION,
    SUBJECT_ANNOTATION,
};
use crate::objects::{Objects, RequestError, is_owned_by, is_terminating};
use crate::tls::{self, Chain, Credentials};

/// The key material behind `Certificates`. It lives for one pass.
#[derive(Default)]
pub(crate) struct Secrets {
    /// Every Secret that was read, by name. It may belong to another owner.
    pub found: BTreeMap<String, Secret>,
    /// The contents of the authority's Secret, which has no key if another issuer signs.
    pub authority: Credentials,
    /// The authorities that should sign from now on. Empty if the operator must create one, or if
    /// another issuer has supplied none yet.
    pub signers: String,
    /// The trusted authorities, and those of the members' certificates if the Secret lacks them.
    pub in_use: String,
    /// The roots that clients trust besides the members' authorities.
    pub roots: String,
    /// The roots that clients should trust from now on.
    pub offered_roots: String,
    /// Members trust all of the `ca.crt` that another issuer supplies.
    pub trusts_root: bool,
    /// The valid certificates that another issuer supplies.
    pub supplied: BTreeMap<Holder, Offer>,
    /// A member's pod uses TLS, or the next one will.
    uses_tls: bool,
}

impl Secrets {
    pub(super) async fn observe(
        &mut self,
        objects: &Objects<'_>,
        view: &View,
    ) -> Result<Certificates, RequestError> {
        let desired = &view.desired;

        // A store that goes back to plain text needs its certificates until its last pod with TLS
        // is gone.
        let mut pods = view.slots.values().filter_map(|slot| slot.pod.as_ref());
        self.uses_tls = view.transport.has_tls() || pods.any(|pod| pod.transport.has_tls());
        let holders = self.holders(view);
        let needed = self.needed_names(desired, &holders);

        // Only the status leads to the Secrets of former holders.
        let recorded = view.last_status.certificates.iter();
        let mut names = needed.clone();
        names.extend(recorded.map(|certificate| certificate.name.clone()));
        read_missing(objects, &mut self.found, names).await?;

        // After a change of issuer, cert-manager would go on renewing what nobody uses.
        let source_has_changed = self.source_has_changed(desired);
        let uses_cert_manager =
            self.uses_tls && matches!(desired.tls.source, Source::CertManager(_));
        let mut surplus = Vec::new();
        if source_has_changed && !uses_cert_manager {
            let issued: BTreeSet<String> = holders
                .iter()
                .map(|holder| issued_name(&desired.secret(holder)))
                .filter(|name| !needed.contains(name))
                .collect();
            read_missing(objects, &mut self.found, issued.clone()).await?;
            surplus = self.left_by_cert_manager(objects, desired, issued).await;
        }
        surplus.extend(self.unneeded_names(desired, &needed));

        // The order matters: the supplied certificates tell which authorities should sign, and
        // those decide whether a holder's present certificate is still good.
        let mut supplies = Vec::new();
        for holder in &holders {
            let supply = if self.uses_tls {
                self.supply(objects, view, holder).await
            } else {
                Supply::NotNeeded
            };
            supplies.push((holder, supply));
        }
        let mut authority = self.uses_tls.then(|| self.read_authority(view, &holders));
        let leaves = supplies
            .into_iter()
            .map(|(holder, supply)| (holder.clone(), self.leaf(view, holder, supply)))
            .collect();

        // The outdated record of the source is what starts the search for cert-manager's objects.
        // So it is brought up to date only when nothing is left to delete.
        if let Some(authority) = &mut authority {
            authority.unlabelled |= source_has_changed && surplus.is_empty();
        }

        Ok(Certificates {
            authority,
            leaves,
            surplus,
            owned: self.owned_names(desired, needed),
            expiry: self.expiry(view),
        })
    }

    /// The holders that need a Secret now.
    fn holders(&self, view: &View) -> Vec<Holder> {
        let desired = &view.desired;
        let mut holders = Vec::new();
        if self.uses_tls {
            holders.extend([Holder::Operator, Holder::Backup]);
            holders.extend(view.member_holders().map(Holder::Member));
        }

        // Clients get their Secrets once the store has run. Those of a store that is moved in must
        // be prepared before that.
        if !view.has_run() && desired.mirror.is_none() {
            return holders;
        }

        // Release 0.1 wrote no Secret for clients, so a store that uses nothing newer may have a
        // Secret of the user's by that name.
        let publishes_client_secret = self.uses_tls
            || desired.replicas > 1
            || desired.tls.enabled.is_some()
            || view.last_status.client_secret_name.is_some();
        if publishes_client_secret {
            holders.push(Holder::Client);
        }
        let named_clients = desired.tls.clients.iter();
        holders.extend(named_clients.map(|(name, _)| Holder::NamedClient(name.clone())));
        holders
    }

    /// The names of the Secrets that the operator writes, and of those that supply them.
    fn needed_names(&self, desired: &Desired, holders: &[Holder]) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for holder in holders {
            names.insert(desired.secret(holder));
            if self.uses_tls {
                names.extend(source_name(desired, holder));
            }
        }
        if self.uses_tls {
            names.insert(desired.authority_secret());
        }
        names
    }

    /// The names of the store's own Secrets that are not `needed`, and are not being deleted yet.
    fn unneeded_names(&self, desired: &Desired, needed: &BTreeSet<String>) -> Vec<String> {
        self.found
            .iter()
            .filter(|(name, _)| !needed.contains(*name))
            .filter(|(_, secret)| is_ours(desired, *secret) && !is_terminating(*secret))
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Those of the `needed` Secrets that hold certificates, and have the StoreCluster as an owner.
    fn owned_names(&self, desired: &Desired, needed: BTreeSet<String>) -> Vec<String> {
        let is_owned = |name: &String| {
            let secret = self.found.get(name);
            secret.is_some_and(|secret| is_owned_by(secret, &desired.uid))
        };
        (needed.into_iter())
            .filter(|name| self.uses_tls && is_owned(name))
            .collect()
    }

    /// Whether the authority's Secret is not known to be written for the present `spec.tls`.
    fn source_has_changed(&self, desired: &Desired) -> bool {
        let Some(secret) = self.own(desired, &desired.authority_secret()) else {
            return false;
        };
        let recorded = annotation(Some(secret), AUTHORITY_SOURCE_ANNOTATION);
        !self.uses_tls || recorded != Some(source_hash(desired))
    }

    /// The holder's present certificate with the authorities that are trusted now. A holder that
    /// needs no certificate gets only the authorities.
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
            ..held.map_or_default(credentials)
        }
    }

    /// The holder's `ca.crt`. Clients also get the roots: OpenSSL follows a chain to its root, and
    /// the root covers a renewed intermediate.
    pub(crate) fn trust_of(&self, holder: &Holder) -> String {
        if holder.is_client() && !self.roots.is_empty() {
            return tls::merge([self.authority.trust.as_str(), &self.roots]);
        }
        self.authority.trust.clone()
    }

    /// The owners that a Secret should have. Certificates share the fate of the volumes, so the
    /// StoreCluster does not own them.
    pub(crate) fn owners(&self, desired: &Desired, live: Option<&Secret>) -> Vec<OwnerReference> {
        // Other owners stay. An earlier StoreCluster of this name must not, or the garbage
        // collector would delete the Secret.
        let mut owners = live.map_or_else(Vec::new, |live| live.owner_references().to_vec());
        owners.retain(|owner| !is_namesake(desired, owner));
        if !self.uses_tls {
            owners.push(desired.owner.clone());
        }
        owners
    }

    /// Whether the Secret has the labels, the annotations and the owners that it should have.
    fn has_metadata(&self, view: &View, live: &Secret) -> bool {
        let uids = |owners: &[OwnerReference]| -> BTreeSet<String> {
            owners.iter().map(|owner| owner.uid.clone()).collect()
        };
        let wanted_owners = uids(&self.owners(&view.desired, Some(live)));

        // Argo CD could prune a Secret that has no owner.
        let is_safe_from_pruning =
            !wanted_owners.is_empty() || is_kept_from_pruning(&live.metadata);
        let annotations = spec_annotations(&view.desired, &live.name_any());
        has_metadata(&view.desired, &annotations, live)
            && dropped_annotations(&view.desired, live).is_empty()
            && wanted_owners == uids(live.owner_references())
            && is_safe_from_pruning
    }

    /// Whether the holder has the very certificate that its issuer supplies now.
    fn is_supplied(&self, holder: &Holder, held: &Credentials) -> bool {
        let offer = self.supplied.get(holder);
        offer.is_some_and(|offer| offer.files.certificate == held.certificate)
    }

    /// The Secret of this name, if it was found and belongs to the store.
    pub(super) fn own(&self, desired: &Desired, name: &str) -> Option<&Secret> {
        self.found
            .get(name)
            .filter(|secret| is_ours(desired, *secret))
    }

    /// Summarises the holder's Secret for the planner.
    fn leaf(&self, view: &View, holder: &Holder, supply: Supply) -> Leaf {
        let desired = &view.desired;
        let name = desired.secret(holder);
        let secret = self.own(desired, &name);
        let held = self.refreshed(desired, holder, &supply);

        // A certificate that cannot be used counts as missing, so it is replaced at once.
        let chain = self.usable_chain(holder, &held);
        let validity = tls::validity(&held.certificate).filter(|_| chain.is_some());
        let issued_for = annotation(secret, SUBJECT_ANNOTATION);
        let has_other_subject = issued_for != Some(hash(&subject(desired, holder)));
        let due = match validity {
            None => true,
            // Another issuer decides when to renew, and the operator copies the result.
            Some(_) if self.supplied.contains_key(holder) => !self.is_supplied(holder, &held),
            Some(validity) => view.now >= validity.renew_at || has_other_subject,
        };

        // `held` keeps the Secret's own certificate if the holder needs one, so one that is only
        // due for renewal does not make the Secret differ.
        let is_current = |live: &Secret| {
            self.has_metadata(view, live) && live.data == Some(holder_data(view, holder, &held))
        };
        let has_switched =
            annotation(secret, AUTHORITY_ANNOTATION) == Some(tls::digest(&self.signers));
        Leaf {
            presence: presence(desired, self.found.get(&name), is_current),
            certificate: validity.map(|_| tls::digest(&held.certificate)),
            not_after: chain.map(|chain| chain.first_to_end().not_after),
            due,
            is_renamed: issued_for.is_some() && has_other_subject,
            switched_at: annotation(secret, AUTHORITY_SINCE_ANNOTATION).filter(|_| has_switched),
            supply,
        }
    }

    /// The chain of the holder's certificate. None if that certificate is unreadable, lacks its key
    /// or would be refused by the members, as in a Secret from before a rotation.
    fn usable_chain(&self, holder: &Holder, held: &Credentials) -> Option<Chain> {
        let chain = Chain::of(&held.certificate, &self.in_use)?;
        let is_accepted = chain.is_trusted || self.is_supplied(holder, held);
        if !is_accepted || !tls::has_matching_key(held) {
            return None;
        }
        if self.roots.is_empty() {
            return Some(chain);
        }

        // Clients follow the chain up to the root, so the root's end counts too.
        let with_roots = format!("{}{}", self.in_use, self.roots);
        Chain::of(&held.certificate, &with_roots)
    }
}

/// The value of an annotation. None if the Secret or the annotation is absent, or it does not
/// parse.
fn annotation<T: std::str::FromStr>(secret: Option<&Secret>, key: &str) -> Option<T> {
    secret?.annotations().get(key)?.parse().ok()
}
