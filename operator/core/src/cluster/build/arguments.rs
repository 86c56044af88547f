//! Builds a member's flags. The `--flag=value` form also allows values that start with a dash.

use super::common_flags::{self, CommonNames};
use super::inputs::PodInputs;
use super::pod::{DATA_DIR, TLS_MOUNT};
use crate::cluster::desired::names::{CLIENT_PORT, METRICS_PORT, Ordinal, PEER_PORT};
use crate::cluster::view::{Transport, View};
use crate::store::Scheme;
use crate::tls::{BACKUP_NAME, MEMBER_NAME, OPERATOR_NAME};

const COMMON_NAMES: CommonNames = CommonNames {
    member: MEMBER_NAME,
    operator: OPERATOR_NAME,
    backup: BACKUP_NAME,
};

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
    args.extend(common_flags::fixed(inputs.quota_bytes));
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
        args.extend(common_flags::tls(TLS_MOUNT, &COMMON_NAMES));
    }
    // The kubelet would expand `$(NAME)`.
    let options = common_flags::with_defaults(inputs.options.clone());
    args.extend(options.map(|flag| flag.replace('$', "$$")));
    args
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
