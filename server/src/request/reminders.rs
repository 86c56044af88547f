//! Lists what an administrator must see to on this member, for its log and for `ballast doctor`.

use std::sync::Arc;

use super::Context;
use crate::transport::tls::Tls;

const IGNORES_AUTH: &str = "runs with --unsafe-ignore-auth, and checks no client's permissions; \
    restart it without that flag";

const AWAITS_ROLE: &str = "serves only root until the role of --await-role exists; the operator \
    adds that role when the accounts match the StoreCluster";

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
        reminders
    }

    pub(crate) fn tls_sides(&self) -> impl Iterator<Item = &Arc<Tls>> {
        self.client_tls.iter().chain(self.raft.peers().tls())
    }
}
