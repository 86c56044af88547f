//! Gives the pod of a cut-over what it needs to try the first member and a client before the fence.
//!
//! That pod already has the member's image, user, resources and claim. The rest is passed in
//! variables, which an image that cannot rehearse ignores, whereas it would refuse flags.

use k8s_openapi::api::core::v1::Pod;

use super::backup_file::{mount_secrets, project};
use super::inputs::PodInputs;
use super::pod::{member_command_line, mount_tls, variable};
use crate::cluster::desired::Source;
use crate::cluster::desired::names::{Holder, Ordinal};
use crate::cluster::view::View;
use crate::crd::MirrorSpec;

const CLIENT_MOUNT: &str = "/etc/ballast/client";

/// Adds the rehearsal to the pod of a cut-over, whose only container is the mirror's.
pub(super) fn add_to(pod: &mut Pod, view: &View, source: &MirrorSpec) {
    let desired = &view.desired;
    let Some(cutover) = &desired.cutover else {
        return;
    };

    // The kubelet treats `$` in a variable as it does in an argument, so the flags arrive alike in
    // both pods.
    let line = member_command_line(view, Ordinal::FIRST, &PodInputs::of(desired));
    add_variable(pod, "BALLAST_SERVER_COMMAND", &line);
    if !cutover.is_rehearsed() {
        add_variable(pod, "BALLAST_SKIP_REHEARSAL", "true");
        return;
    }

    // The member finds its certificate where its flags say.
    if view.transport.has_tls() {
        mount_tls(pod, desired.secret(&Holder::Member(Ordinal::FIRST)));
    }

    // The source's clients keep their credentials, which are also the rehearsal's default.
    if let Some(endpoints) = &cutover.client_endpoints {
        add_variable(pod, "BALLAST_CLIENT_ENDPOINTS", &endpoints.join(","));
        return;
    }

    let own_endpoint = desired.endpoint(view.client_scheme());
    add_variable(pod, "BALLAST_CLIENT_ENDPOINTS", &own_endpoint);
    if let Some(holder) = own_client(view) {
        mount_client(pod, &desired.secret(&holder), source);
        add_variable(pod, "BALLAST_CLIENT_CREDENTIALS_DIR", CLIENT_MOUNT);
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

/// Mounts the certificate in `secret`, and the source's password if any: users move with the data.
fn mount_client(pod: &mut Pod, secret: &str, source: &MirrorSpec) {
    let mut sources = vec![project(secret, &["ca.crt", "tls.crt", "tls.key"])];
    if let Some(secret) = &source.secret_ref {
        sources.push(project(&secret.name, &["user", "password"]));
    }
    mount_secrets(pod, "client", CLIENT_MOUNT, sources);
}

fn add_variable(pod: &mut Pod, name: &str, value: &str) {
    let container = &mut pod.spec.get_or_insert_default().containers[0];
    let variables = container.env.get_or_insert_default();
    variables.push(variable(name, value));
}
