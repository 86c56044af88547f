//! Reads a store's users and roles, with the certificate of root in the client Secret.

use std::sync::Arc;

use super::Live;
use crate::cluster::build::secret::credentials;
use crate::cluster::desired::names::Holder;
use crate::cluster::view::{AccountsRead, View};
use crate::store::accounts::ROOT;
use crate::store::{StoreClient, Target};
use crate::tls;

pub(super) async fn observe(store: &dyn StoreClient, view: &View, live: &mut Live) -> AccountsRead {
    let source = view.accounts_source();
    let Some(member) = source.and_then(|slot| live.targets.get(&slot.ordinal)) else {
        return AccountsRead::NotAsked;
    };
    let Some(target) = as_root(view, live, member) else {
        return AccountsRead::NoCertificate;
    };

    match store.accounts(live.root_target.insert(target)).await {
        Ok(accounts) => AccountsRead::Found(accounts),
        Err(error) => AccountsRead::Failed(error.to_string()),
    }
}

/// While authentication is off, any certificate could enable it, and would then be locked out.
fn as_root(view: &View, live: &Live, member: &Target) -> Option<Target> {
    member.credentials.as_ref()?;
    let desired = &view.desired;
    let secret = live.secrets.own(desired, &desired.secret(&Holder::Client));
    let root = credentials(secret?);
    tls::verify(&root, Some(ROOT), &[], view.now).ok()?;

    Some(Target {
        credentials: Some(Arc::new(root)),
        ..member.clone()
    })
}
