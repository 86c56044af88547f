//! A tenant that tries to read another's keys ten times a second, at every address of a store.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Result, ensure};
use ballast_api::etcdserverpb::{self as pb, kv_client::KvClient};
use ballast_e2e::wait::now;
use ballast_operator::{clock, tls};
use serde_json::Value;
use tonic::Code;
use tonic::transport::Channel;

use crate::scenarios::store::{Credentials, Store};
use crate::scenarios::world::{list, text, until};

const INTERVAL: Duration = Duration::from_millis(100);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Served,
    Denied,
    Closed,
    Unreachable,
}

/// Runs `action`, and fails if `user` can read the keys of `team-b` meanwhile.
pub(super) fn during(
    store: &Store<'_>,
    user: &str,
    action: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let has_ended = AtomicBool::new(false);
    let counts = std::thread::scope(|scope| {
        let intruder = scope.spawn(|| intrude(store, user, &has_ended));
        let result = action();
        has_ended.store(true, Ordering::Relaxed);
        result.and(intruder.join().expect("the intruder does not panic"))
    })?;

    store.say(&format!("the attempts of {user}: {counts:?}"));
    ensure!(!counts.contains_key(&Outcome::Served), "{user} was served");
    ensure!(
        counts.contains_key(&Outcome::Denied),
        "{user} reached no member"
    );
    Ok(())
}

/// Signs a certificate with the store's CA, as Kamaji does. The client's own Secret would come too
/// late to try the first member.
fn certificate(store: &Store<'_>, user: &str) -> Result<Credentials> {
    let found = until("the store has a CA", || store.credentials("ca"))?;
    let authority = tls::Credentials {
        trust: found.authority.clone(),
        certificate: found.certificate,
        key: found.key,
    };
    let subject = tls::Subject {
        common_name: user.to_owned(),
        hosts: Vec::new(),
        validity_secs: 86_400,
    };

    let issued = tls::issue(&authority, &subject, clock::now().0.as_second())?;
    Ok(Credentials {
        authority: found.authority,
        certificate: issued.certificate,
        key: issued.key,
    })
}

fn intrude(
    store: &Store<'_>,
    user: &str,
    has_ended: &AtomicBool,
) -> Result<BTreeMap<Outcome, u32>> {
    let tls = store.tls(&certificate(store, user)?);
    let mut channels: BTreeMap<SocketAddr, Channel> = BTreeMap::new();
    let (sender, outcomes) = mpsc::channel();

    while !has_ended.load(Ordering::Relaxed) {
        let next_round = now() + INTERVAL;
        for address in addresses(store)? {
            let _inside = store.world.inside.enter();
            let channel = match channels.remove(&address) {
                Some(channel) => channel,
                None => Channel::from_shared(format!("https://{address}"))?
                    .tls_config(tls.clone())?
                    .connect_timeout(ATTEMPT_TIMEOUT)
                    // A connection to a deleted pod must not hide its successor.
                    .http2_keep_alive_interval(ATTEMPT_TIMEOUT)
                    .keep_alive_timeout(ATTEMPT_TIMEOUT)
                    .connect_lazy(),
            };
            channels.insert(address, channel.clone());

            let sender = sender.clone();
            tokio::spawn(async move { sender.send(attempt(channel).await) });
        }
        std::thread::sleep(next_round.saturating_duration_since(now()));
    }

    drop(sender);
    let mut counts = BTreeMap::new();
    for outcome in outcomes {
        *counts.entry(outcome).or_default() += 1;
    }
    Ok(counts)
}

/// Each member's pod, to which the headless Service resolves, and each port of the client Service.
fn addresses(store: &Store<'_>) -> Result<Vec<SocketAddr>> {
    let address =
        |ip: &Value, port: u64| Some(SocketAddr::new(text(ip).parse().ok()?, port as u16));
    let pods =
        store.get("pods?resourceVersion=0&labelSelector=app.kubernetes.io/component=store")?;
    let service = store.get(&format!("services/{}-client", store.name))?;

    let of_pods =
        (list(&pods["items"]).iter()).filter_map(|pod| address(&pod["status"]["podIP"], 2379));
    let of_service = (list(&service["spec"]["ports"]).iter())
        .filter_map(|port| address(&service["spec"]["clusterIP"], port["port"].as_u64()?));
    Ok(of_pods.chain(of_service).collect())
}

/// A serializable read, which a learner or a member without a quorum would serve too.
async fn attempt(channel: Channel) -> Outcome {
    let request = pb::RangeRequest {
        key: "/team-b/".into(),
        range_end: "/team-b0".into(),
        serializable: true,
        limit: 1,
        ..Default::default()
    };
    match tokio::time::timeout(ATTEMPT_TIMEOUT, KvClient::new(channel).range(request)).await {
        Ok(Ok(_)) => Outcome::Served,
        Ok(Err(status)) if status.code() == Code::PermissionDenied => Outcome::Denied,
        Ok(Err(status)) if status.message().contains("--await-role") => Outcome::Closed,
        _ => Outcome::Unreachable,
    }
}
