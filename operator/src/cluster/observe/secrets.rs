//! Reads a store's Secrets by name, and compares them with what their issuer would supply now.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;

use super::complete;
use crate::cluster::build::hash;
use crate::cluster::build::secret::{
    self, Certificate, build_certificate, credentials, holder_data, issued_name, required_hosts,
    subject,
};
use crate::cluster::names::Holder;
use crate::cluster::ownership::{has_metadata, is_ours, presence};
use crate::cluster::validate::Desired;
use crate::cluster::validate::tls::Source;
use crate::cluster::view::{Authority, Certificates, Leaf, Presence, Supply, View};
use crate::objects::{Objects, RequestError, is_terminating};
use crate::tls::{self, Credentials};

/// The key material behind `Certificates`. It lives for one pass.
#[derive(Default)]
pub struct Secrets {
    pub found: BTreeMap<String, Secret>,
    /// The contents of the authority's Secret. With another issuer it needs no key.
    pub authority: Credentials,
    /// The authorities that should sign from now on. Empty if the operator must create one.
    pub signers: String,
    /// The verified credentials that another issuer supplies.
    pub supplied: BTreeMap<Holder, Credentials>,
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

        let mut supplies = Vec::new();
        for holder in holders {
            let supply = if uses_tls {
                self.supply(objects, view, &holder).await
            } else {
                Supply::NotNeeded
            };
            supplies.push((holder, supply));
        }
        let authority = uses_tls.then(|| self.read_authority(view));
        let leaves = supplies.into_iter().map(|(holder, supply)| {
            let leaf = self.leaf(view, &holder, supply);
            (holder, leaf)
        });
        let surplus = self.found.iter().filter(|(name, secret)| {
            !wanted.contains(*name) && is_ours(desired, *secret) && !is_terminating(*secret)
        });
        Ok(Certificates {
            authority,
            leaves: leaves.collect(),
            surplus: surplus.map(|(name, _)| name.clone()).collect(),
        })
    }

    /// The holder's present certificate with the authorities that are trusted now.
    pub fn refreshed(&self, desired: &Desired, holder: &Holder, supply: &Supply) -> Credentials {
        let held = self
            .own(desired, &desired.secret(holder))
            .filter(|_| *supply != Supply::NotNeeded);
        Credentials {
            trust: self.authority.trust.clone(),
            ..held.map(credentials).unwrap_or_default()
        }
    }

    fn own(&self, desired: &Desired, name: &str) -> Option<&Secret> {
        self.found
            .get(name)
            .filter(|secret| is_ours(desired, *secret))
    }

    async fn supply(&mut self, objects: &Objects<'_>, view: &View, holder: &Holder) -> Supply {
        let desired = &view.desired;
        let Some(name) = source_name(desired, holder) else {
            return if desired.tls.source == Source::Operator {
                Supply::Ready
            } else {
                Supply::NotNeeded
            };
        };
        let mut missing = Supply::Invalid(format!(
            "Secret {name} does not exist: create it with `kubectl create secret generic {name}`"
        ));
        if let Source::CertManager(issuer) = &desired.tls.source {
            let live = match objects.get::<Certificate>(&name).await {
                Ok(live) => live,
                Err(error) => {
                    return Supply::Invalid(format!("is cert-manager installed? {error}"));
                }
            };
            let built = build_certificate(desired, holder, issuer);
            match presence(desired, live.as_ref(), |live| live.spec == built.spec) {
                Presence::Absent | Presence::Differs => return Supply::NotRequested,
                Presence::Foreign => {
                    return Supply::Invalid(format!("Certificate {name} belongs to another owner"));
                }
                Presence::Terminating | Presence::Current => {}
            }
            missing = Supply::Pending(format!(
                "waiting for cert-manager: see `kubectl describe certificate {name}`"
            ));
        }
        let Some(offered) = self.found.get(&name).map(credentials) else {
            return missing;
        };
        let common_name = (!holder.is_client()).then(|| subject(desired, holder).common_name);
        if let Err(why) = tls::verify(
            &offered,
            common_name.as_deref(),
            &required_hosts(desired, holder),
            view.now,
        ) {
            return Supply::Invalid(format!(
                "Secret {name} is not used: {why:#}; correct it with `kubectl edit secret {name}`"
            ));
        }
        self.supplied.insert(holder.clone(), offered);
        Supply::Ready
    }

    fn read_authority(&mut self, view: &View) -> Authority {
        let (desired, name) = (&view.desired, view.desired.authority_secret());
        let own = self.own(desired, &name).cloned();
        self.authority = own.as_ref().map(credentials).unwrap_or_default();
        let is_issuer = desired.tls.source == Source::Operator;
        if !is_issuer {
            self.signers = tls::merge(self.supplied.values().map(|offered| offered.trust.as_str()));
        } else if annotation(own.as_ref(), secret::GENERATION)
            == Some(desired.tls.authority_generation)
            && tls::has_matching_key(&self.authority)
            && tls::validity(&self.authority.certificate).is_some_and(|v| view.now < v.renew_at)
        {
            self.signers = tls::merge([self.authority.certificate.as_str()]);
        }
        let trust = &self.authority.trust;
        let is_trusted =
            !self.signers.is_empty() && tls::merge([trust.as_str(), &self.signers]) == *trust;
        Authority {
            presence: presence(desired, self.found.get(&name), |_| is_trusted),
            unknown: !is_issuer && self.signers.is_empty(),
            unlabelled: own
                .as_ref()
                .is_some_and(|secret| !has_metadata(desired, secret)),
            trust: tls::digest(trust),
            extended_at: annotation(own.as_ref(), secret::SINCE).unwrap_or(0),
            overlapping: *trust != self.signers,
            not_after: tls::validity(&self.signers).map(|validity| validity.not_after),
        }
    }

    fn leaf(&self, view: &View, holder: &Holder, supply: Supply) -> Leaf {
        let (desired, name) = (&view.desired, view.desired.secret(holder));
        let (own, held) = (
            self.own(desired, &name),
            self.refreshed(desired, holder, &supply),
        );
        let validity = tls::validity(&held.certificate).filter(|_| tls::has_matching_key(&held));
        let due = validity.is_none_or(|validity| match self.supplied.get(holder) {
            Some(offered) => offered.certificate != held.certificate,
            None => {
                view.now >= validity.renew_at
                    || annotation(own, secret::SUBJECT) != Some(hash(&subject(desired, holder)))
            }
        });
        let has_switched = annotation(own, secret::AUTHORITY) == Some(tls::digest(&self.signers));
        Leaf {
            presence: presence(desired, self.found.get(&name), |secret| {
                has_metadata(desired, secret)
                    && secret.data == Some(holder_data(view, holder, &held))
            }),
            certificate: validity.map(|_| tls::digest(&held.certificate)),
            not_after: validity.map(|validity| validity.not_after),
            due,
            switched_at: annotation(own, secret::SINCE).filter(|_| has_switched),
            supply,
        }
    }
}

/// The holders that need a Secret now.
fn holders(view: &View, uses_tls: bool) -> Vec<Holder> {
    let (desired, mut all) = (&view.desired, Vec::new());
    if uses_tls {
        all.extend([Holder::Operator, Holder::Backup]);
        let occupied = view
            .slots
            .values()
            .filter(|slot| slot.volume.is_some() || slot.pod.is_some());
        all.extend(occupied.map(|slot| Holder::Member(slot.ordinal)));
    }
    // A store that uses nothing newer than release 0.1 may have a Secret of the user's by this
    // name.
    let publishes = uses_tls
        || desired.replicas > 1
        || desired.tls.enabled.is_some()
        || view.last_status.client_secret_name.is_some();
    // The members' own names bypass the Service, so they are published only for a recorded store.
    if view.has_run() {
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

/// The Secret in which another issuer supplies the holder's certificate.
fn source_name(desired: &Desired, holder: &Holder) -> Option<String> {
    match (&desired.tls.source, holder) {
        (Source::Operator, _) | (Source::Secrets(_), Holder::NamedClient(_)) => None,
        (Source::CertManager(_), _) => Some(issued_name(&desired.secret(holder))),
        (Source::Secrets(names), Holder::Member(_)) => Some(names.member.clone()),
        (Source::Secrets(names), Holder::Operator) => Some(names.operator.clone()),
        (Source::Secrets(names), Holder::Backup) => Some(names.backup.clone()),
        (Source::Secrets(names), Holder::Client) => names.client.clone(),
    }
}

fn annotation<T: std::str::FromStr>(secret: Option<&Secret>, key: &str) -> Option<T> {
    secret?.annotations().get(key)?.parse().ok()
}
