//! Applies the steps that write Secrets and cert-manager Certificates.

use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use kube::api::ObjectMeta;
use serde_json::{Value, json};

use super::{Applied, Applier, ApplyError, required};
use crate::cluster::build::secret::{
    self, Certificate, SecretData, authority_data, dropped_annotations, holder_data, issued_name,
    roots_data, source_hash, spec_annotations, subject,
};
use crate::cluster::build::{hash, owned};
use crate::cluster::cleanup::delete_issued;
use crate::cluster::desired::Source;
use crate::cluster::desired::names::Holder;
use crate::cluster::ownership::{is_ours, mark_as_retained};
use crate::cluster::plan::{awaits_lost_authority, clients_after_trust};
use crate::cluster::view::{Cause, Clients};
use crate::crd::labels::{
    AUTHORITY_ANNOTATION, AUTHORITY_GENERATION_ANNOTATION, AUTHORITY_SINCE_ANNOTATION,
    AUTHORITY_SOURCE_ANNOTATION, PREVIOUS_UNTIL_ANNOTATION, RESTART_CLIENTS_ANNOTATION,
    SUBJECT_ANNOTATION, TRUST_ANNOTATION,
};
use crate::tls::{self, Credentials};

/// Annotations to set, or with None to remove.
type Annotations = Vec<(&'static str, Option<String>)>;

impl Applier<'_> {
    pub(super) async fn trust_authority(&self) -> Applied {
        let (view, desired, secrets) = (self.view, &self.view.desired, &self.live.secrets);
        let (mut authority, mut annotations) = (secrets.authority.clone(), Vec::new());
        if secrets.signers.is_empty() {
            authority = tls::new_authority(&desired.name, view.now)?;
            let generation = desired.tls.authority_generation;
            annotations.push((
                AUTHORITY_GENERATION_ANNOTATION,
                Some(generation.to_string()),
            ));
        }
        authority.trust = tls::merge([authority.trust.as_str(), &secrets.in_use, &secrets.signers]);
        annotations.extend(self.rotation_marks(authority.trust != secrets.authority.trust)?);
        if view.certificates.surplus.is_empty() {
            annotations.push((AUTHORITY_SOURCE_ANNOTATION, Some(source_hash(desired))));
        }
        let trust = if secrets.trusts_root {
            secret::TRUST_ROOT
        } else {
            secret::TRUST_ISSUER
        };
        annotations.push((TRUST_ANNOTATION, Some(trust.to_owned())));
        let mut data = authority_data(&authority);
        data.extend(roots_data(&tls::merge([
            secrets.roots.as_str(),
            &secrets.offered_roots,
        ])));
        self.write(desired.authority_secret(), data, annotations)
            .await
    }

    /// The annotations that time a rotation, and that tell clients about it.
    fn rotation_marks(&self, is_extended: bool) -> Result<Annotations, ApplyError> {
        let (view, all) = (self.view, &self.view.certificates);
        let authority = required(all.authority.as_ref())?;
        let members = all
            .leaves
            .iter()
            .filter(|(it, _)| matches!(it, Holder::Member(_)));
        let mut until = members.filter_map(|(_, leaf)| leaf.not_after).min();
        let mut clients = clients_after_trust(view, authority);
        // The lost Secret is put back. Clients are waiting for its authority, not for an overlap.
        if awaits_lost_authority(view)
            && authority.cause == Cause::Secret
            && clients != Some(Clients::LockedOut)
            && self
                .live
                .secrets
                .authority
                .trust
                .contains(&self.live.secrets.signers)
            && !self.live.secrets.signers.is_empty()
        {
            (clients, until) = (None, Some(view.now));
        }
        let mut marks = vec![(
            RESTART_CLIENTS_ANNOTATION,
            clients.map(|it| it.name().to_owned()),
        )];
        if is_extended {
            marks.push((AUTHORITY_SINCE_ANNOTATION, Some(view.now.to_string())));
            marks.push((PREVIOUS_UNTIL_ANNOTATION, until.map(|it| it.to_string())));
        }
        Ok(marks)
    }

    pub(super) async fn retire_authority(&self) -> Applied {
        let (desired, secrets) = (&self.view.desired, &self.live.secrets);
        let own = (desired.tls.source == Source::Operator).then(|| secrets.authority.clone());
        let mut data = authority_data(&Credentials {
            trust: secrets.signers.clone(),
            ..own.unwrap_or_default()
        });
        data.extend(roots_data(&secrets.offered_roots));
        let mut annotations = vec![(PREVIOUS_UNTIL_ANNOTATION, None)];
        if required(self.view.certificates.authority.as_ref())?.clients != Some(Clients::LockedOut)
        {
            annotations.push((RESTART_CLIENTS_ANNOTATION, None));
        }
        self.write(desired.authority_secret(), data, annotations)
            .await
    }

    pub(super) async fn issue_certificate(&self, holder: &Holder) -> Applied {
        let (view, secrets) = (self.view, &self.live.secrets);
        let subject = subject(&view.desired, holder);
        let issued = match secrets.supplied.get(holder) {
            Some(offer) => offer.files.clone(),
            None => tls::issue(&secrets.authority, &subject, view.now)?,
        };
        let issued = Credentials {
            trust: secrets.trust_of(holder),
            ..issued
        };
        let since = required(view.certificates.leaves.get(holder))?.switched_at;
        let annotations = vec![
            (AUTHORITY_ANNOTATION, Some(tls::digest(&secrets.signers))),
            (SUBJECT_ANNOTATION, Some(hash(&subject))),
            (
                AUTHORITY_SINCE_ANNOTATION,
                Some(since.unwrap_or(view.now).to_string()),
            ),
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
            .apply(&self.live.secrets.certificate(desired, holder, issuer))
            .await
        {
            // A forced apply never conflicts, and finds nothing only if the kind does not exist.
            Err(error) if error.is_stale() => Err(ApplyError::NoCertManager),
            result => Ok(result?),
        }
    }

    /// `name` is a Secret of the operator's, or one that cert-manager has left.
    pub(super) async fn delete_secret(&self, name: &str) -> Applied {
        let desired = &self.view.desired;
        let ours = |certificate: &Certificate| is_ours(desired, certificate);
        let live = self.live.secrets.found.get(name);
        let Some(own) = live.filter(|live| is_ours(desired, *live)) else {
            return Ok(delete_issued(self.objects, name, ours).await?);
        };
        let issued = issued_name(name);
        if matches!(desired.tls.source, Source::CertManager(_))
            || self.objects.get::<Secret>(&issued).await?.is_some()
        {
            delete_issued(self.objects, &issued, ours).await?;
        }
        self.delete(Some(own)).await
    }

    /// Creates the Secret, or replaces its data unless it has changed since it was read.
    async fn write(&self, name: String, data: SecretData, annotations: Annotations) -> Applied {
        let (desired, live) = (&self.view.desired, self.live.secrets.found.get(&name));
        let mut metadata = ObjectMeta {
            annotations: Some(spec_annotations(desired, &name)),
            ..owned(desired, name)
        };
        let owners = self.live.secrets.owners(desired, live);
        if owners.is_empty() {
            mark_as_retained(&mut metadata, &desired.uid);
        }
        metadata.owner_references = Some(owners);
        let set = annotations
            .iter()
            .filter_map(|(key, it)| Some(((*key).to_owned(), it.clone()?)));
        metadata.annotations.get_or_insert_default().extend(set);
        let built = Secret {
            metadata,
            data: Some(data),
            ..Secret::default()
        };
        let Some(live) = live else {
            return self.create(&built).await;
        };

        // A merge patch removes only what it names. The operator's own value for a key that the
        // spec has dropped stays.
        let mut change = json!(built);
        let unset = annotations.iter().filter(|(_, value)| value.is_none());
        for key in dropped_annotations(desired, live)
            .into_iter()
            .chain(unset.map(|(key, _)| *key))
        {
            if !built.annotations().contains_key(key) {
                change["metadata"]["annotations"][key] = Value::Null;
            }
        }
        for (key, _) in live.data.iter().flatten() {
            if change["data"].get(key).is_none() {
                change["data"][key] = Value::Null;
            }
        }
        self.patch(live, change).await
    }
}
