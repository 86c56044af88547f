//! Gives the pod of a cut-over what it needs to try the first member and a client before the fence.
//!
//! That pod already has the member's image, user, resources and claim. The rest is passed in
//! variables, which an image that cannot rehearse ignores, whereas it would refuse flags.

use k8s_openapi::api::core::v1::{
    EnvVar, KeyToPath, Pod, ProjectedVolumeSource, SecretProjection, Volume, VolumeProjection,
};

use super::inputs::PodInputs;
use super::pod::{TLS_MOUNT, member_command_line, mount, secret_volume};
use crate::cluster::desired::Source;
use crate::cluster::desired::names::{Holder, Ordinal};
use crate::cluster::view::View;
use crate::crd::MirrorSpec;

const CLIENT_MOUNT: &str = "/etc/ballast/client";

/// Adds the rehearsal to the pod of a cut-over, whose only container is the mirror's.
pub(super) fn add_to(pod: &mut Pod, view: &View, source: &MirrorSpec) {
    let desired = &view.desired;
    let (Some(cutover), Some(spec)) = (&desired.cutover, &mut pod.spec) else {
        return;
    };
    let container = &mut spec.containers[0];
    let variables = container.env.get_or_insert_default();
    let mounts = container.volume_mounts.get_or_insert_default();
    let volumes = spec.volumes.get_or_insert_default();

    // The kubelet treats `$` in a variable as it does in an argument, so the flags arrive alike in
    // both pods.
    let line = member_command_line(view, Ordinal::FIRST, &PodInputs::of(desired));
    variables.push(variable("BALLAST_SERVER_COMMAND", line));
    if !cutover.is_rehearsed() {
        variables.push(variable("BALLAST_SKIP_REHEARSAL", "true".to_owned()));
        return;
    }

    // The member finds its certificate where its flags say.
    if view.transport.has_tls() {
        let secret = desired.secret(&Holder::Member(Ordinal::FIRST));
        volumes.push(secret_volume("tls", secret));
        mounts.push(mount("tls", TLS_MOUNT, true));
    }

    // The source's clients keep their credentials, which are also the rehearsal's default.
    if let Some(endpoints) = &cutover.client_endpoints {
        variables.push(variable("BALLAST_CLIENT_ENDPOINTS", endpoints.join(",")));
        return;
    }

    let own_endpoint = desired.endpoint(view.client_scheme());
    variables.push(variable("BALLAST_CLIENT_ENDPOINTS", own_endpoint));
    if let Some(holder) = own_client(view) {
        volumes.push(client_volume(desired.secret(&holder), source));
        mounts.push(mount("client", CLIENT_MOUNT, true));
        let folder = CLIENT_MOUNT.to_owned();
        variables.push(variable("BALLAST_CLIENT_CREDENTIALS_DIR", folder));
    }
}

/// Whose certificate stands for the store's own clients. None in plain text, where they need only
/// the source's password.
fn own_client(view: &View) -> Option<Holder> {
    let holder = match &view.desired.tls.source {
        // The client Secret has no certificate then. The member's own is of the right authority.
        Source::Secrets(names) if names.client.is_none() => Holder::Member(Ordinal::FIRST),
        _ => Holder::Client,
    };
    view.transport.has_tls().then_some(holder)
}

/// The certificate in `secret`, with the source's password if it has one: users move with the data.
fn client_volume(secret: String, source: &MirrorSpec) -> Volume {
    let mut sources = vec![keys_of(secret, &["ca.crt", "tls.crt", "tls.key"])];
    if let Some(secret) = &source.secret_ref {
        sources.push(keys_of(secret.name.clone(), &["user", "password"]));
    }

    Volume {
        name: "client".to_owned(),
        projected: Some(ProjectedVolumeSource {
            sources: Some(sources),
            ..ProjectedVolumeSource::default()
        }),
        ..Volume::default()
    }
}

/// Those of `keys` that the Secret has. A required key that is missing would keep the pod from
/// starting, whereas the rehearsal names what it lacks.
fn keys_of(secret: String, keys: &[&str]) -> VolumeProjection {
    let file = |key: &&str| KeyToPath {
        key: (*key).to_owned(),
        path: (*key).to_owned(),
        ..KeyToPath::default()
    };
    VolumeProjection {
        secret: Some(SecretProjection {
            name: secret,
            items: Some(keys.iter().map(file).collect()),
            optional: Some(true),
        }),
        ..VolumeProjection::default()
    }
}

fn variable(name: &str, value: String) -> EnvVar {
    EnvVar {
        name: name.to_owned(),
        value: Some(value),
        value_from: None,
    }
}
