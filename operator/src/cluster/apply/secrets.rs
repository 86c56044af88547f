//! Applies the steps that write Secrets and cert-manager Certificates.

use k8s_openapi::api::core::v1::Secret;
use serde_json::{Value, json};

use super::{Applied, Applier, ApplyError, required};
use crate::cluster::build::secret::{
    self, Certificate, SecretData, authority_data, build_certificate, credentials, holder_data,
    issued_name, subject,
};
use crate::cluster::build::{hash, owned};
use crate::cluster::names::Holder;
use crate::cluster::ownership::is_ours;
use crate::cluster::validate::tls::Source;
use crate::tls::{self, Credentials};

impl Applier<'_> {
    pub(super) async fn trust_authority(&self) -> Applied {
        let (desired, secrets) = (&self.view.desired, &self.live.secrets);
        let (mut authority, mut annotations) = (secrets.authority.clone(), Vec::new());
        if secrets.signers.is_empty() {
            authority = tls::new_authority(&desired.name, self.view.now)?;
            annotations.push((
                secret::GENERATION,
                desired.tls.authority_generation.to_string(),
            ));
        }
        let mut trusted = vec![
            authority.trust,
            secrets.authority.trust.clone(),
            secrets.signers.clone(),
        ];
        if secrets.authority.trust.is_empty() {
            // If the authority's Secret was deleted, its certificates are still in use.
            let ours = secrets
                .found
                .values()
                .filter(|secret| is_ours(desired, *secret));
            trusted.extend(ours.map(|secret| credentials(secret).trust));
        }
        authority.trust = tls::merge(trusted.iter().map(String::as_str));
        if authority.trust != secrets.authority.trust {
            annotations.push((secret::SINCE, self.view.now.to_string()));
        }
        self.write(
            desired.authority_secret(),
            authority_data(&authority),
            annotations,
        )
        .await
    }

    pub(super) async fn retire_authority(&self) -> Applied {
        let (desired, secrets) = (&self.view.desired, &self.live.secrets);
        let own = (desired.tls.source == Source::Operator).then(|| secrets.authority.clone());
        let authority = Credentials {
            trust: secrets.signers.clone(),
            ..own.unwrap_or_default()
        };
        self.write(
            desired.authority_secret(),
            authority_data(&authority),
            Vec::new(),
        )
        .await
    }

    pub(super) async fn issue_certificate(&self, holder: &Holder) -> Applied {
        let (view, secrets) = (self.view, &self.live.secrets);
        let subject = subject(&view.desired, holder);
        let issued = match secrets.supplied.get(holder) {
            Some(offered) => Credentials {
                trust: secrets.authority.trust.clone(),
                ..offered.clone()
            },
            None => tls::issue(&secrets.authority, &subject, view.now)?,
        };
        let since = required(view.certificates.leaves.get(holder))?.switched_at;
        let annotations = vec![
            (secret::AUTHORITY, tls::digest(&secrets.signers)),
            (secret::SUBJECT, hash(&subject)),
            (secret::SINCE, since.unwrap_or(view.now).to_string()),
        ];
        self.write(
            view.desired.secret(holder),
            holder_data(view, holder, &issued),
            annotations,
        )
        .await
    }

    pub(super) async fn update_secret(&self, holder: &Holder) -> Applied {
        let view = self.view;
        let leaf = required(view.certificates.leaves.get(holder))?;
        let held = self
            .live
            .secrets
            .refreshed(&view.desired, holder, &leaf.supply);
        self.write(
            view.desired.secret(holder),
            holder_data(view, holder, &held),
            Vec::new(),
        )
        .await
    }

    pub(super) async fn request_certificate(&self, holder: &Holder) -> Applied {
        let desired = &self.view.desired;
        let Source::CertManager(issuer) = &desired.tls.source else {
            return Err(ApplyError::NotObserved);
        };
        match self
            .objects
            .apply(&build_certificate(desired, holder, issuer))
            .await
        {
            // A forced apply never conflicts, and finds nothing only if the kind does not exist.
            Err(error) if error.is_stale() => Err(ApplyError::NoCertManager),
            result => Ok(result?),
        }
    }

    pub(super) async fn delete_secret(&self, name: &str) -> Applied {
        let desired = &self.view.desired;
        if matches!(desired.tls.source, Source::CertManager(_))
            && let Some(certificate) = self.objects.get::<Certificate>(&issued_name(name)).await?
            && is_ours(desired, &certificate)
        {
            self.delete(Some(&certificate)).await?;
        }
        self.delete(self.live.secrets.found.get(name)).await
    }

    /// Creates the Secret, or replaces its data unless it has changed since it was read.
    async fn write(
        &self,
        name: String,
        data: SecretData,
        annotations: Vec<(&str, String)>,
    ) -> Applied {
        let live = self.live.secrets.found.get(&name);
        let mut metadata = owned(&self.view.desired, name);
        let annotations = annotations
            .into_iter()
            .map(|(key, value)| (key.to_owned(), value));
        metadata
            .annotations
            .get_or_insert_default()
            .extend(annotations);
        let built = Secret {
            metadata,
            data: Some(data),
            ..Secret::default()
        };
        let Some(live) = live else {
            return self.create(&built).await;
        };
        let mut change = json!(built);
        for (key, _) in live.data.iter().flatten() {
            if change["data"].get(key).is_none() {
                change["data"][key] = Value::Null;
            }
        }
        self.patch(live, change).await
    }
}
