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

/// A supplied certificate is near its end in the last tenth of its life, but at most for this long.
const NEAR_END_SECS_MAX: i64 = 30 * 86_400;
/// cert-manager does not backdate, so a certificate that it issues during a pass is not valid yet
/// at the pass's time. One that starts within this time is waited for, and is not reported as
/// invalid.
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
    /// Finds out whether a certificate is available for the holder. A valid one from another issuer
    /// is kept in `supplied`.
    pub(super) async fn supply(
        &mut self,
        objects: &Objects<'_>,
        view: &View,
        holder: &Holder,
    ) -> Supply {
        let source = &view.desired.tls.source;
        match (source, source_name(&view.desired, holder)) {
            // The operator can issue a certificate at any time.
            (Source::Operator, _) => Supply::Ready,
            // The user supplies no certificate for this client.
            (_, None) => Supply::NotNeeded,
            (Source::Secrets(_), Some(name)) => {
                self.accept(view, holder, &name).unwrap_or_else(|| {
                    Supply::Invalid(format!(
                        "Secret {name} does not exist: \
                         create it with `kubectl create secret generic {name}`"
                    ))
                })
            }
            (Source::CertManager(issuer), Some(name)) => {
                self.supply_by_cert_manager(objects, view, holder, issuer, &name)
                    .await
            }
        }
    }

    /// `name` is that of the holder's Certificate, and of the Secret that cert-manager writes.
    async fn supply_by_cert_manager(
        &mut self,
        objects: &Objects<'_>,
        view: &View,
        holder: &Holder,
        issuer: &IssuerRef,
        name: &str,
    ) -> Supply {
        let desired = &view.desired;
        let live = match objects.get::<Certificate>(name).await {
            Ok(live) => live,
            Err(error) => return Supply::Invalid(format!("is cert-manager installed? {error}")),
        };

        // What cert-manager has issued counts only if the Certificate asks for the right thing.
        let wanted = self.certificate(desired, holder, issuer).spec;
        let is_current = |live: &Certificate| asks_for_the_same(&live.spec, &wanted);
        match presence(desired, live.as_ref(), is_current) {
            Presence::Absent | Presence::Differs => return Supply::NotRequested,
            Presence::Foreign => {
                return Supply::Invalid(format!("Certificate {name} belongs to another owner"));
            }
            Presence::Terminating | Presence::Current => {}
        }

        // After a change of issuer, the Secret holds the old issuer's certificate for a while.
        let issued = self.found.get(name);
        let supply = if issued.is_some_and(|issued| secret::is_from(issued, &wanted.issuer_ref)) {
            self.accept(view, holder, name)
        } else {
            None
        };

        // The time of renewal may still need an update. That is checked after `accept`, so that
        // the authority of a good certificate stays known meanwhile.
        if live.is_some_and(|live| live.spec != wanted) {
            return Supply::NotRequested;
        }
        supply.unwrap_or_else(|| {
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
        let desired = &view.desired;
        let files = credentials(self.found.get(name)?);

        // Members recognize each other, the operator and the backup pods by their common names. A
        // client may have any other name, unless that name is its user.
        let name_matters = !holder.is_client() || desired.auth.is_enabled();
        let common_name = name_matters.then(|| subject(desired, holder).common_name);
        let hosts = required_hosts(desired, holder);

        let supply = match tls::verify(&files, common_name.as_deref(), &hosts, view.now) {
            Ok(chain) => {
                self.supplied.insert(holder.clone(), Offer { files, chain });
                Supply::Ready
            }
            Err(_) if starts_soon(&files, view.now) => Supply::Pending(format!(
                "waiting for the certificate in Secret {name} to become valid"
            )),
            Err(why) => {
                let remedy = match desired.tls.source {
                    Source::CertManager(_) => {
                        format!("correct the issuer, then run `cmctl renew {name}`")
                    }
                    _ => format!("correct it with `kubectl edit secret {name}`"),
                };
                Supply::Invalid(format!("Secret {name} is not used: {why:#}; {remedy}"))
            }
        };
        Some(supply)
    }

    /// The most pressing end among the supplied certificates that are near their end or outlive an
    /// authority.
    pub(super) fn expiry(&self, view: &View) -> Option<Expiry> {
        let expiries = self.supplied.iter().filter_map(|(holder, offer)| {
            let ending = offer.chain.first_to_end();
            let near_end_secs = (ending.lifetime() / 10).min(NEAR_END_SECS_MAX);
            Some(Expiry {
                secret: source_name(&view.desired, holder)?,
                not_after: ending.not_after,
                authority: offer.chain.outlived().map(|link| link.name.clone()),
                is_near: ending.not_after - view.now < near_end_secs,
            })
        });

        // A near end comes before any other, and then the earliest end comes first.
        expiries
            .filter(|expiry| expiry.is_near || expiry.authority.is_some())
            .min_by_key(|expiry| (!expiry.is_near, expiry.not_after))
    }

    /// Those of `names` under which cert-manager still has a Certificate or a Secret of this store.
    /// A failed read counts as nothing left, because most Kubernetes clusters have no cert-manager.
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
            if is_left {
                left.push(name);
            }
        }
        left
    }
}

/// Whether two Certificates ask for the same certificate. Another time of renewal does not make an
/// issued certificate a wrong one.
fn asks_for_the_same(live: &CertificateSpec, wanted: &CertificateSpec) -> bool {
    let with_wanted_renewal = CertificateSpec {
        renew_before: wanted.renew_before.clone(),
        ..live.clone()
    };
    with_wanted_renewal == *wanted
}

/// Whether the certificate is not valid yet, but will be in a moment.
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
