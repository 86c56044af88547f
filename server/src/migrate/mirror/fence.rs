//! Makes the source refuse writes, by raising its CORRUPT alarm.
//!
//! That alarm is replicated and survives restarts. Unlike NOSPACE it also stops deletions,
//! compactions and lease expiry, so the revision cannot change. Reads and watches continue.
//!
//! Promises: each mirror raises the alarm under an ID of its own, so a cut-over that fails does not
//! withdraw the alarm of another member's that succeeded.
//!
//! etcd: server/etcdserver/apply/corrupt.go.

use anyhow::{Result, bail};
use ballast_api::etcdserverpb::alarm_request::AlarmAction;
use ballast_api::etcdserverpb::maintenance_client::MaintenanceClient;
use ballast_api::etcdserverpb::{AlarmRequest, AlarmType};

use crate::client::Connection;

/// The upper half of the member ID in a mirror's alarm.
const MARK: u64 = 0xba11_a570;

pub(super) struct Fence<'a> {
    source: &'a Connection,
    id: u64,
}

impl<'a> Fence<'a> {
    pub(super) fn new(source: &'a Connection, mirror_id: u32) -> Self {
        let id = MARK << 32 | u64::from(mirror_id);
        Self { source, id }
    }

    /// Fails if etcd itself has raised the alarm.
    pub(super) async fn refuse_corrupt_source(&self) -> Result<()> {
        match self
            .alarm(AlarmAction::Get)
            .await?
            .iter()
            .find(|id| *id >> 32 != MARK)
        {
            Some(id) => bail!("the source has a CORRUPT alarm for member {id:x}: repair it first"),
            None => Ok(()),
        }
    }

    pub(super) async fn raise(&self) -> Result<()> {
        self.alarm(AlarmAction::Activate).await?;
        tracing::info!(alarm_member_id = self.id, "the source now refuses writes");
        Ok(())
    }

    pub(super) async fn is_raised(&self) -> Result<bool> {
        Ok(self.alarm(AlarmAction::Get).await?.contains(&self.id))
    }

    /// Disarms the alarm after a failure, and describes the state that the source is left in.
    pub(super) async fn withdraw(&self) -> String {
        match self.alarm(AlarmAction::Deactivate).await {
            Ok(_) => "the cut-over failed, and its alarm on the source is disarmed".to_owned(),
            Err(error) => format!(
                "the cut-over failed, and the source may still refuse writes ({error}); \
                 run it again, or run `etcdctl alarm disarm`"
            ),
        }
    }

    /// Returns the member IDs in the response.
    async fn alarm(&self, action: AlarmAction) -> Result<Vec<u64>> {
        let request = AlarmRequest {
            action: action.into(),
            member_id: self.id,
            alarm: AlarmType::Corrupt.into(),
        };
        let call = async |channel| MaintenanceClient::new(channel).alarm(request).await;
        let alarms = self.source.call_to_the_end(call).await?.alarms;
        Ok(alarms.iter().map(|alarm| alarm.member_id).collect())
    }
}
