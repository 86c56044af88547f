//! Rejects requests that would exceed this member's space quota, and raises the NOSPACE alarm.
//!
//! The quota bounds the database file, and the data before compression
//! (`request/admission/data_limit.rs`).
//!
//! The alarm applies to the whole cluster and lasts, so the member first tries to reclaim space,
//! also if a backup or a hash has to end before that. The request waits, up to the request timeout,
//! and is then checked again. It has not been proposed yet, so the client may safely retry after a
//! timeout.
//!
//! etcd: server/etcdserver/api/v3rpc/quota.go.

use ballast_api::error::Error;
use ballast_api::etcdserverpb as pb;

use crate::request::Context;

/// Rejects a request if the database has no room for `cost` more bytes.
pub(super) async fn check(context: &Context, cost: u64) -> Result<(), Error> {
    let Some(quota) = context.limits.quota_bytes else {
        return Ok(());
    };
    if cost == 0 {
        return Ok(());
    }
    let allocated = || context.store.sizes().allocated;
    let data_limit = context.data_limit.bytes().unwrap_or(u64::MAX);
    let data_fits = || context.store.data_bytes() + cost < data_limit;
    let has_room = || allocated() + cost < quota && data_fits();
    if has_room() {
        context.defragmenter.wake_if_near_quota(allocated(), quota);
        return Ok(());
    }
    if !context.alarms.no_space() {
        let making = async {
            let defragmenter = &context.defragmenter;
            let data_max = data_limit.saturating_sub(cost);
            defragmenter.wait_for_less_data(data_max).await;
            defragmenter.make_room(quota, cost).await;
        };
        tokio::time::timeout(context.limits.request_timeout, making)
            .await
            .map_err(|_| Error::Timeout)?;
        if has_room() {
            return Ok(());
        }
    }
    if !context.alarms.no_space() {
        let raise = pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Activate as i32,
            member_id: context.cluster.member_id.0,
            alarm: pb::AlarmType::Nospace as i32,
        };
        let request = pb::InternalRaftRequest {
            header: Some(context.ids.header()),
            alarm: Some(raise),
            ..Default::default()
        };
        match context.raft.propose(request).await {
            Ok(_) if allocated() + cost < quota && !data_fits() => tracing::warn!(
                data_bytes = context.store.data_bytes(),
                limit_bytes = data_limit,
                "uncompressed data exceeds its limit, raised NOSPACE alarm; compact or raise the quota, then disarm it"
            ),
            Ok(_) => tracing::warn!(
                quota_bytes = quota,
                "database space exceeded, raised NOSPACE alarm; compact, defragment, then disarm it"
            ),
            Err(error) => tracing::warn!(error = %error, "failed to raise NOSPACE alarm"),
        }
    }
    Err(Error::NoSpace)
}
