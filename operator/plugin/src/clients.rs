//! Tells whether the clients of a restored store go on, or must be restarted.
//!
//! kube-apiserver reads its CA only when it starts. No backup holds the CA, so a store whose
//! predecessor took its Secrets along has a new one, and shuts out the predecessor's clients.

use ballast_operator_core::clock;
use ballast_operator_core::cluster::build::secret::{credentials, roots};
use ballast_operator_core::cluster::wait::Reason;
use ballast_operator_core::crd::conditions::{self, CLIENT_RESTART_NEEDED};
use ballast_operator_core::crd::labels::AUTHORITY_SINCE_ANNOTATION;
use ballast_operator_core::crd::{RestoreSpec, StoreBackup};
use ballast_operator_core::tls::Link;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;

use super::session::{Session, Store};

/// Where restored data comes from.
enum Origin {
    /// This very StoreCluster, whose clients have followed its CA.
    Own,
    /// Another StoreCluster, with the time of the data if that is known.
    Other(Option<Timestamp>),
}

/// Says which clients must be restarted, or on what that depends. None if all of them go on.
/// `source` is None if the store goes on with one of its own volumes.
pub(super) async fn advice_after_restore(
    session: &Session<'_>,
    store: &Store,
    source: Option<&RestoreSpec>,
) -> Option<String> {
    // Such clients last only as long as their connections, and a restore ends those.
    let condition = conditions::get(&store.status.conditions, CLIENT_RESTART_NEEDED);
    if condition.is_some_and(|condition| condition.reason == Reason::AuthorityLost.name()) {
        return Some(
            "The store has lost its CA, and has a new one: RESTART every client that has not \
             loaded it yet, such as kube-apiserver."
                .to_owned(),
        );
    }
    let Origin::Other(data_time) = origin(session, store, source).await else {
        return None;
    };

    let name = format!("{}-ca", store.name);
    let since = match session.objects.get::<Secret>(&name).await {
        Ok(None) => return None,
        Ok(Some(secret)) => authority_since(&secret),
        Err(_) => None,
    };
    let Some(since) = since else {
        return Some(format!(
            "The Secret {name} cannot be read. If the store has not kept the CA of the store \
             that wrote the data, restart that store's clients, such as kube-apiserver."
        ));
    };

    let created = store.object.creation_timestamp().map(|time| time.0);
    match data_time {
        Some(time) if since < time => None,
        // The CA was inherited, but the data may be that of a still earlier store.
        None if Some(since) < created => Some(format!(
            "The store has kept its CA of {since}: kube-apiserver goes on, unless it has run \
             since before that time."
        )),
        _ => Some(format!(
            "The store has a new CA since {since}: RESTART every client that has run since \
             before, such as kube-apiserver, with the store's present Secret. Until then such \
             a client is shut out."
        )),
    }
}

async fn origin(session: &Session<'_>, store: &Store, source: Option<&RestoreSpec>) -> Origin {
    let Some(source) = source else {
        return Origin::Own;
    };
    let uid = store.object.uid().unwrap_or_default();

    if let Some(named) = &source.backup_ref {
        let read = session.objects.get::<StoreBackup>(&named.name).await;
        return match read.ok().flatten() {
            Some(backup) if backup.is_of(&uid, None) => Origin::Own,
            backup => Origin::Other(backup.and_then(|backup| Some(backup.data_time()?.0))),
        };
    }

    // In a bucket, each StoreCluster has a folder that is named after its UID.
    let archive = source.archive.as_ref();
    let path = (source.key.as_ref()).or(archive.and_then(|archive| archive.folder.as_ref()));
    if path.is_some_and(|path| path.split('/').any(|folder| folder == uid)) {
        return Origin::Own;
    }
    Origin::Other(archive.and_then(|archive| archive.time.as_ref()?.parse().ok()))
}

/// Since when clients can have known the authority in this Secret.
fn authority_since(secret: &Secret) -> Option<Timestamp> {
    let authority = credentials(secret);
    let second = if authority.key.is_empty() {
        // Another issuer's authority outlives the store's Secrets.
        let trusted = Link::all(&(authority.trust + &roots(secret)));
        trusted.iter().map(|link| link.not_before).min()?
    } else {
        let annotations = secret.annotations();
        annotations.get(AUTHORITY_SINCE_ANNOTATION)?.parse().ok()?
    };
    Some(clock::at(second).0)
}
