//! Builds a member's flags. The `--flag=value` form also allows values that start with a dash.

use super::inputs::PodInputs;
use super::pod::{DATA_DIR, TLS_MOUNT};
use crate::cluster::desired::names::{CLIENT_PORT, METRICS_PORT, Ordinal, PEER_PORT};
use crate::cluster::view::{Transport, View};
use crate::store::Scheme;
use crate::tls::{BACKUP_NAME, MEMBER_NAME, OPERATOR_NAME};

const FEATURE_GATES: &str = "feature-gates";
/// The former flag for the gate `CompactHashCheck`. A member refuses to get both.
const FORMER_HASH_CHECK: &str = "experimental-compact-hash-check-enabled";

pub(super) fn member_args(view: &View, ordinal: Ordinal, inputs: &PodInputs) -> Vec<String> {
    let (desired, transport) = (&view.desired, view.transport);
    let advertised = match transport {
        Transport::Plain | Transport::Both => desired.client_url(ordinal, Scheme::Http),
        Transport::Tls => desired.client_url(ordinal, Scheme::Https),
    };
    let mut args = vec![
        format!("--name={}", desired.member_name(ordinal)),
        format!("--data-dir={DATA_DIR}"),
        format!("--listen-client-urls={}", listen(transport, CLIENT_PORT)),
        format!("--advertise-client-urls={advertised}"),
        format!("--listen-peer-urls={}", listen(transport, PEER_PORT)),
        format!(
            "--listen-metrics-urls={}",
            listen(Transport::Plain, METRICS_PORT)
        ),
    ];
    args.extend(cluster_args(view, ordinal));
    args.push("--max-learners=2".to_owned());
    args.push(format!("--quota-backend-bytes={}", inputs.quota_bytes));
    // The operator schedules defragmentation itself, to avoid backups and to report it in the
    // status and events. Near its quota, a member still defragments on its own.
    args.push("--auto-defrag=off".to_owned());
    if let Some(compaction) = &inputs.compaction {
        args.push(format!(
            "--auto-compaction-mode={}",
            compaction.mode.as_flag()
        ));
        args.push(format!(
            "--auto-compaction-retention={}",
            compaction.retention
        ));
    }
    if transport.has_tls() {
        args.extend(tls_args());
    }
    let mut options = inputs.options.clone();
    if !options.contains_key(FORMER_HASH_CHECK) {
        enable_hash_check(options.entry(FEATURE_GATES.to_owned()).or_default());
    }
    // The kubelet would expand `$(NAME)`.
    args.extend(
        options
            .iter()
            .map(|(flag, value)| format!("--{flag}={}", value.replace('$', "$$"))),
    );
    args
}

/// Without a check no CORRUPT alarm is raised, and a member that has diverged is never repaired.
/// Every release has this gate.
fn enable_hash_check(gates: &mut String) {
    let mut named = gates.split([',', '=']).map(str::trim);
    if !named.any(|gate| matches!(gate, "CompactHashCheck" | "AllAlpha")) {
        let separator = if gates.is_empty() { "" } else { "," };
        *gates = format!("CompactHashCheck=true{separator}{gates}");
    }
}

/// The flags that a member reads only while it has no data. A joining member needs one running
/// member in its list, not the exact list.
pub(super) fn cluster_args(view: &View, ordinal: Ordinal) -> [String; 3] {
    let desired = &view.desired;
    let peer_url = |n: Ordinal| match view.slots.get(&n).and_then(|slot| slot.member.as_ref()) {
        Some(member) => member.peer_url.clone(),
        None => desired.peer_url(n, view.transport.scheme()),
    };
    let others = view
        .slots
        .values()
        .filter(|slot| slot.ordinal != ordinal && view.has_member(slot));
    let members: Vec<String> = others
        .map(|slot| slot.ordinal)
        .chain([ordinal])
        .map(|n| format!("{}={}", desired.member_name(n), peer_url(n)))
        .collect();
    [
        format!("--initial-advertise-peer-urls={}", peer_url(ordinal)),
        format!("--initial-cluster={}", members.join(",")),
        format!(
            "--initial-cluster-token={}",
            desired.cluster_token(view.in_place.epoch)
        ),
    ]
}

/// The same flags for the first member of the cluster that a restore in place founds.
pub(super) fn next_epoch_args(view: &View) -> [String; 3] {
    let desired = &view.desired;
    let url = desired.peer_url(Ordinal::FIRST, view.transport.scheme());
    let token = desired.cluster_token(view.in_place.epoch + 1);
    [
        format!("--initial-advertise-peer-urls={url}"),
        format!(
            "--initial-cluster={}={url}",
            desired.member_name(Ordinal::FIRST)
        ),
        format!("--initial-cluster-token={token}"),
    ]
}

fn listen(transport: Transport, port: u16) -> String {
    let any = |scheme: Scheme| scheme.url("0.0.0.0", port);
    match transport {
        Transport::Both => format!("{},{}", any(Scheme::Http), any(Scheme::Https)),
        one => any(one.scheme()),
    }
}

fn tls_args() -> impl Iterator<Item = String> {
    let files = ["", "peer-"].into_iter().flat_map(|port| {
        [
            format!("--{port}cert-file={TLS_MOUNT}/tls.crt"),
            format!("--{port}key-file={TLS_MOUNT}/tls.key"),
            format!("--{port}trusted-ca-file={TLS_MOUNT}/ca.crt"),
            format!("--{port}client-cert-auth"),
        ]
    });
    files.chain([
        // The common name proves that a peer is a member. DNS is late for a new pod's address.
        format!("--peer-cert-allowed-cn={MEMBER_NAME}"),
        "--peer-skip-client-san-verification".to_owned(),
        format!("--maintenance-client-cn={OPERATOR_NAME}"),
        format!("--backup-client-cn={BACKUP_NAME}"),
    ])
}
