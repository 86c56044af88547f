//! Compares the members' data, so that one cluster never gives two answers.
//!
//! - `mutual.rs` always runs. It gathers the evidence for the verdict, `verdicts.rs` puts that in
//!   force, and `answers.rs` is what a member tells the others.
//! - `alarms.rs` has etcd's checks, which raise the CORRUPT alarm for the whole cluster.
//!
//! This file has what both need: asking the peers for their hashes.
//!
//! Not here: all decisions (`verdict/`), and the repair (`offline/rebuild.rs`).

pub(crate) mod alarms;
pub(crate) mod answers;
pub(crate) mod mutual;
mod verdicts;

use std::time::Duration;

use ballast_api::MemberId;
use ballast_api::ballastpeerpb::HashRequest;

use crate::consensus::peer::{Peers, Purpose};
use crate::verdict::majority::Answer;

/// Asks the members for their hash at a revision, all at once, and logs those that give none.
pub(crate) async fn ask(
    peers: &Peers,
    ids: &[MemberId],
    revision: i64,
    timeout: Duration,
) -> Vec<Answer> {
    let request = HashRequest {
        revision,
        in_background: false,
    };
    let answers = ask_quietly(peers, ids, request, timeout).await;

    for answer in &answers {
        if let Err(why) = &answer.hash {
            tracing::warn!(
                remote_peer_id = %answer.member_id,
                requested_revision = revision,
                error = %why,
                "failed hash kv request"
            );
        }
    }
    answers
}

async fn ask_quietly(
    peers: &Peers,
    ids: &[MemberId],
    request: HashRequest,
    timeout: Duration,
) -> Vec<Answer> {
    let asked = ids.iter().map(|&member_id| async move {
        let hash = match peers.client(member_id, Purpose::Forward) {
            None => Err("no peer URL is known for the member".to_owned()),
            Some(mut client) => {
                match tokio::time::timeout(timeout, client.hash_kv(request)).await {
                    Ok(Ok(answer)) => Ok(answer.into_inner()),
                    Ok(Err(status)) => Err(status.message().to_owned()),
                    Err(_) => Err("request timed out".to_owned()),
                }
            }
        };
        Answer { member_id, hash }
    });
    futures::future::join_all(asked).await
}
