//! Builds the static pod that runs `ballast mirror back` on the first machine after a move.
//!
//! The pod keeps a directory for etcd current, for a day when Ballast does not start.

use anyhow::Result;
use serde_json::json;

use super::machine::{ClientFiles, ETCD_FOLDER, Machine};
use super::manifest::Manifest;

pub(super) fn manifest(machine: &Machine) -> Result<Manifest> {
    let mut volumes = vec![
        json!({"name": "standby", "hostPath": {"path": ETCD_FOLDER, "type": "DirectoryOrCreate"}}),
    ];
    let mut mounts = vec![json!({"name": "standby", "mountPath": ETCD_FOLDER})];

    // The credentials are mounted one by one, because their folder also holds the authority's key.
    let client_files = ClientFiles::of(&machine.record.old)?;
    for (file, path) in [
        ("ca.crt", client_files.authority),
        ("tls.crt", client_files.certificate),
        ("tls.key", client_files.key),
    ] {
        let name = file.replace('.', "-");
        volumes.push(json!({"name": name, "hostPath": {"path": path, "type": "File"}}));
        mounts.push(json!({"name": name, "mountPath": format!("/pki/{file}"), "readOnly": true}));
    }

    let container = json!({
        "name": "way-back",
        "image": machine.record.new.image(),
        "imagePullPolicy": "IfNotPresent",
        "command": command(machine),
        "readinessProbe": {"httpGet": {"host": "127.0.0.1", "port": 2383, "path": "/health"}},
        "resources": {"requests": {"cpu": "25m", "memory": "64Mi"}},
        "securityContext": {"allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true},
        "volumeMounts": mounts,
    });
    let pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "ballast-way-back", "namespace": "kube-system"},
        "spec": {
            "hostNetwork": true,
            "priorityClassName": "system-node-critical",
            "containers": [container],
            "volumes": volumes,
        },
    });
    Ok(Manifest { pod })
}

/// The words of a mirror that follows any machine's member, for an etcd on this machine alone.
fn command(machine: &Machine) -> Vec<String> {
    let own = machine.own();
    let members = machine.record.members.iter();
    let client_urls: Vec<_> = members.map(|peer| peer.client_url.as_str()).collect();
    let parts = [
        "ballast mirror back --credentials-dir=/pki --listen=127.0.0.1:2383".to_owned(),
        format!("--endpoints={}", client_urls.join(",")),
        format!("--data-dir={ETCD_FOLDER}"),
        format!("--name={}", own.name),
        format!("--initial-cluster={}={}", own.name, own.raft_url),
        format!("--initial-advertise-peer-urls={}", own.raft_url),
        format!("--quota-backend-bytes={}", machine.quota_bytes()),
    ];
    let words = parts.iter().flat_map(|part| part.split(' '));
    words.map(str::to_owned).collect()
}
