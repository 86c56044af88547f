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
use ballast_api::etcdserverpb::{AlarmRequest, AlarmType, StatusResponse};
use ballast_text::mirror::is_of_mirror;

use crate::consensus::client::Connection;

/// One CORRUPT alarm on a source, known by the member ID that it names.
pub(crate) struct WriteBlock<'a> {
    source: &'a Connection,
    id: u64,
}

impl<'a> WriteBlock<'a> {
    pub(crate) fn new(source: &'a Connection, id: u64) -> Self {
        Self { source, id }
    }

    /// Fails if etcd itself has raised the alarm.
    pub(super) async fn refuse_corrupt_source(&self) -> Result<()> {
        let raised = self.alarm(AlarmAction::Get).await?;
        match raised.iter().find(|id| !is_of_mirror(**id)) {
            Some(id) => bail!("the source has a CORRUPT alarm for member {id:x}: repair it first"),
            None => Ok(()),
        }
    }

    /// Fails if the source has been cut over to another copy, or is about to be.
    pub(super) async fn refuse_abandoned_source(&self) -> Result<()> {
        let raised = self.alarm(AlarmAction::Get).await?;
        if raised.iter().any(|id| is_of_mirror(*id) && *id != self.id) {
            bail!(
                "another cut-over has fenced the source, so newer data is elsewhere: restore the \
                 store that replaced it. Only if there is none, run `etcdctl alarm disarm` on it"
            );
        }
        Ok(())
    }

    pub(crate) async fn raise(&self) -> Result<()> {
        self.alarm(AlarmAction::Activate).await?;
        tracing::info!(alarm_member_id = self.id, "the source now refuses writes");
        Ok(())
    }

    pub(super) async fn is_raised(&self) -> Result<bool> {
        Ok(self.alarm(AlarmAction::Get).await?.contains(&self.id))
    }

    pub(super) async fn lift(&self) -> Result<()> {
        self.alarm(AlarmAction::Deactivate).await.map(drop)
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

/// The member IDs in the CORRUPT alarms that a member reports, which it does without a quorum too.
pub(crate) fn alarms_in(status: &StatusResponse) -> impl Iterator<Item = u64> {
    // Each is protobuf's text, as in `memberID:7 alarm:CORRUPT`. Go varies its blanks on purpose.
    let corrupt = status.errors.iter().filter(|it| it.contains("CORRUPT"));
    corrupt.filter_map(|text| {
        let rest = text.split_once("memberID:")?.1;
        rest.split_whitespace().next()?.parse().ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarms_are_read_from_a_status_whatever_its_blanks() {
        let errors = [
            "etcdserver: no leader",
            "memberID:7 alarm:CORRUPT ",
            "memberID: 8  alarm: CORRUPT",
            "memberID:9 alarm:NOSPACE",
            "alarm:CORRUPT",
        ];
        let status = StatusResponse {
            errors: errors.map(str::to_owned).to_vec(),
            ..StatusResponse::default()
        };
        assert!(alarms_in(&status).eq([7, 8]));
    }
}
