//! Lists what an administrator must see to on this member, for its log and for `ballast doctor`.

use std::sync::Arc;

use ballast_api::MemberId;

use super::Context;
use crate::config::Config;
use crate::config::initial_cluster::{self, InitialCluster};
use crate::transport::net::url::Url;
use crate::transport::tls::Tls;

const IGNORES_AUTH: &str = "runs with --unsafe-ignore-auth, and checks no client's permissions; \
    restart it without that flag";

const AWAITS_ROLE: &str = "serves only root until the role of --await-role exists; the operator \
    adds that role when the accounts match the StoreCluster. Without the operator, add the role, \
    or restart the member without that flag";

// `ballast doctor` knows a reminder by its first words, also that of another release.
pub(crate) const SKIPS_SYNCS: &str = "runs with --unsafe-no-fsync";
pub(crate) const OTHER_PEER_URL: &str = "is recorded with the peer URL";
pub(crate) const PREVIOUS_PEER_URL: &str = "uses a previous peer URL";

/// How this process was started.
#[derive(Debug)]
pub(crate) struct Launch {
    /// Tells this process from any other with the same member ID.
    pub(crate) process: u64,
    initial_cluster: InitialCluster,
    skips_syncs: bool,
}

impl Launch {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            process: rand::random(),
            initial_cluster: config.initial_cluster.clone(),
            skips_syncs: config.unsafe_no_fsync,
        }
    }
}

impl Context {
    /// Each text completes a sentence that begins with the member.
    pub(crate) fn reminders(&self) -> Vec<String> {
        let expiries = self.tls_sides().flat_map(|tls| tls.expiries());
        let mut reminders: Vec<_> = expiries.filter_map(|expiry| expiry.reminder()).collect();
        if self.auth_settings.ignored {
            reminders.push(IGNORES_AUTH.to_owned());
        }
        if !self.auth_settings.gate.is_open(&self.auth) {
            reminders.push(AWAITS_ROLE.to_owned());
        }
        if self.launch.skips_syncs {
            reminders.push(format!(
                "{SKIPS_SYNCS}, so a crash of its machine loses acknowledged writes; restart it \
                 without that flag, unless its data is disposable"
            ));
        }

        reminders.extend(self.other_peer_url());
        let peers = self.cluster.other_ids().into_iter();
        reminders.extend(peers.filter_map(|id| self.previous_peer_url(id)));
        reminders
    }

    /// The flags set a peer URL only at the first start, and a later change is easily overlooked.
    fn other_peer_url(&self) -> Option<String> {
        let (flags, id) = (&self.launch.initial_cluster, self.cluster.member_id);
        let recorded = self.cluster.member(id)?.peer_ur_ls;
        if !flags.contradicts(&recorded) {
            return None;
        }

        let advertised: Vec<_> = flags.advertised.iter().map(Url::as_str).collect();
        let (recorded, advertised) = (recorded.join(","), advertised.join(","));
        let lists_others = initial_cluster::parse(&flags.text).is_ok_and(|all| all.len() > 1);
        let update = format!("etcdctl member update {id} --peer-urls={advertised}");
        let advice = if lists_others && self.cluster.members().len() == 1 {
            format!(
                "it serves a separate store of one member, because --initial-cluster is ignored \
                 once there is data. To give that store up and join the listed members, save a \
                 snapshot, stop it, move its data and WAL directories aside, and start it again. \
                 To keep that store, run `{update}`"
            )
        } else {
            format!(
                "if it listens at {advertised} and is to stay there, run `{update}`; otherwise \
                 restart it with the recorded URL in its flags"
            )
        };
        Some(format!(
            "{OTHER_PEER_URL} {recorded}, but has --initial-advertise-peer-urls={advertised}; {advice}"
        ))
    }

    fn previous_peer_url(&self, id: MemberId) -> Option<String> {
        let previous = self.raft.peers().previous_url_in_use(id)?;
        let (name, recorded) = (
            self.name_of(id),
            self.cluster.member(id)?.peer_ur_ls.join(","),
        );
        Some(format!(
            "{PREVIOUS_PEER_URL} of {name}, which it forgets at its next start, because {recorded} \
             did not answer; restart {name} at that new URL, or run `etcdctl member update {id} \
             --peer-urls={previous}`"
        ))
    }

    pub(crate) fn tls_sides(&self) -> impl Iterator<Item = &Arc<Tls>> {
        std::iter::once(&self.client_tls).chain(self.raft.peers().tls())
    }
}
