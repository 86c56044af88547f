//! Reads and verifies what another issuer supplies, and finds what cert-manager has left behind.

use super::Secrets;
use crate::cluster::build::secret::{
    self, Certificate, CertificateSpec, build_certificate, credentials, is_issued, issued_name,
    required_hosts, subject,
};
use crate::cluster::desired::names::Holder;
use crate::cluster::desired::{Desired, Source};
use crate::cluster::ownership::{is_ours, presence};
use crate::cluster::view::{Expiry, Presence, Supply, View};
use crate::crd::IssuerRef;
use crate::objects::Objects;
use crate::tls::{self, Chain, Credentials, Link};

/// A supplied certificate is near its end in the last tenth of its life, or else this long before.
const NEAR_END_SECS_MAX: i64 = 30 * 86_400;
/// cert-manager does not backdate, so a fresh certificate may start this much after a pass did.
const EARLY_SECS_MAX: i64 = 300;

/// Verified credentials from another issuer.
pub(crate) struct Offer {
    pub files: Credentials,
    pub(super) chain: Chain,
}

impl Offer {
    /// The fewest authorities that members must trust to accept this certificate. cert-manager puts
    /// the root into `ca.crt`, which would also admit the clients of every other intermediate.
    pub(super) fn issuer(&self) -> &str {
        let intermediate = self.chain.intermediate();
        intermediate.map_or(&self.files.trust, |link| &link.pem)
    }
}

impl Secrets {
    pub(super) async fn supply(
        &mut self,
        objects: &Objects<'_>,
        view: &View,
        holder: &Holder,
    ) -> Supply {
        let desired = &view.desired;
        let Some(name) = source_name(desired, holder) else {
            return if desired.tls.source == Source::Operator {
                Supply::Ready
            } else {
                Supply::NotNeeded
            };
        };
        let Source::CertManager(issuer) = &desired.tls.source else {
            return self.accept(view, holder, &name).unwrap_or_else(|| {
                Supply::Invalid(format!(
                    "Secret {name} does not exist: \
                     create it with `kubectl create secret generic {name}`"
                ))
            });
        };
        let live = match objects.get::<Certificate>(&name).await {
            Ok(live) => live,
            Err(error) => return Supply::Invalid(format!("is cert-manager installed? {error}")),
        };
        let built = self.certificate(desired, holder, issuer).spec;
        // Another time of renewal does not make the issued certificate a wrong one.
        let asks_for_the_same = |live: &Certificate| {
            let renew_before = built.renew_before.clone();
            CertificateSpec {
                renew_before,
                ..live.spec.clone()
            } == built
        };
        match presence(desired, live.as_ref(), asks_for_the_same) {
            Presence::Absent | Presence::Differs => return Supply::NotRequested,
            Presence::Foreign => {
                return Supply::Invalid(format!("Certificate {name} belongs to another owner"));
            }
            Presence::Terminating | Presence::Current => {}
        }
        let issued = self.found.get(&name);
        let is_from_issuer = issued.is_some_and(|it| secret::is_from(it, &built.issuer_ref));
        let supply = is_from_issuer.then(|| self.accept(view, holder, &name));
        if live.is_some_and(|live| live.spec != built) {
            return Supply::NotRequested;
        }
        supply.flatten().unwrap_or_else(|| {
            Supply::Pending(format!(
                "waiting for cert-manager: see `kubectl describe certificate {name}`"
            ))
        })
    }

    /// The Certificate that the holder needs, given what cert-manager has issued so far.
    pub(crate) fn certificate(
        &self,
        desired: &Desired,
        holder: &Holder,
        issuer: &IssuerRef,
    ) -> Certificate {
        let issued = self.found.get(&issued_name(&desired.secret(holder)));
        let chain = issued
            .map(credentials)
            .and_then(|files| Chain::of(&files.certificate, &files.trust));
        build_certificate(desired, holder, issuer, chain.as_ref())
    }

    /// Verifies the Secret `name`, and keeps its files if they are good. None if it is absent.
    fn accept(&mut self, view: &View, holder: &Holder, name: &str) -> Option<Supply> {
        let (desired, files) = (&view.desired, credentials(self.found.get(name)?));
        let common_name = (!holder.is_client()).then(|| subject(desired, holder).common_name);
        let hosts = required_hosts(desired, holder);
        Some(
            match tls::verify(&files, common_name.as_deref(), &hosts, view.now) {
                Ok(chain) => {
                    self.supplied.insert(holder.clone(), Offer { files, chain });
                    Supply::Ready
                }
                Err(_) if starts_soon(&files, view.now) => Supply::Pending(format!(
                    "waiting for the certificate in Secret {name} to become valid"
                )),
                Err(why) => {
                    let remedy = match desired.tls.source {
                        Source::CertManager(_) => "correct the issuer, then run `cmctl renew",
                        _ => "correct it with `kubectl edit secret",
                    };
                    Supply::Invalid(format!(
                        "Secret {name} is not used: {why:#}; {remedy} {name}`"
                    ))
                }
            },
        )
    }

    /// The most pressing end among the supplied certificates, if any is worth a report.
    pub(super) fn expiry(&self, view: &View) -> Option<Expiry> {
        let all = self.supplied.iter().filter_map(|(holder, offer)| {
            let link = offer.chain.first_to_end();
            Some(Expiry {
                secret: source_name(&view.desired, holder)?,
                not_after: link.not_after,
                authority: offer.chain.outlived().map(|link| link.name.clone()),
                is_near: link.not_after - view.now < (link.lifetime() / 10).min(NEAR_END_SECS_MAX),
            })
        });
        all.filter(|expiry| expiry.is_near || expiry.authority.is_some())
            .min_by_key(|expiry| (!expiry.is_near, expiry.not_after))
    }

    /// Those of `names` under which cert-manager still has a Certificate or a Secret of this store.
    /// A failed read counts as none: most clusters do not know the kind.
    pub(super) async fn left_by_cert_manager(
        &self,
        objects: &Objects<'_>,
        desired: &Desired,
        names: impl IntoIterator<Item = String>,
    ) -> Vec<String> {
        let mut left = Vec::new();
        for name in names {
            let is_left = match objects.get::<Certificate>(&name).await {
                Ok(Some(certificate)) => is_ours(desired, &certificate),
                Ok(None) => self.found.get(&name).is_some_and(is_issued),
                Err(_) => false,
            };
            left.extend(is_left.then_some(name));
        }
        left
    }
}

fn starts_soon(files: &Credentials, now: i64) -> bool {
    let sent = Link::all(&files.certificate);
    sent.first()
        .is_some_and(|leaf| (1..=EARLY_SECS_MAX).contains(&(leaf.not_before - now)))
}

/// The Secret in which another issuer supplies the holder's certificate.
pub(super) fn source_name(desired: &Desired, holder: &Holder) -> Option<String> {
    match (&desired.tls.source, holder) {
        (Source::Operator, _) | (Source::Secrets(_), Holder::NamedClient(_)) => None,
        (Source::CertManager(_), _) => Some(issued_name(&desired.secret(holder))),
        (Source::Secrets(names), Holder::Member(_)) => Some(names.member.clone()),
        (Source::Secrets(names), Holder::Operator) => Some(names.operator.clone()),
        (Source::Secrets(names), Holder::Backup) => Some(names.backup.clone()),
        (Source::Secrets(names), Holder::Client) => names.client.clone(),
    }
}
