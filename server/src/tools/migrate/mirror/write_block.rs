//! Makes a move's source refuse writes, by raising its CORRUPT alarm.
//!
//! That alarm is replicated and survives restarts. Unlike NOSPACE it also stops deletions,
//! compactions and lease expiry, so the revision cannot change. Reads and watches continue.
//!
//! etcd 3.5 obeys only the kind of alarm that was raised or disarmed last, although it lists them
//! all. A write that does not fit its quota would raise NOSPACE, and so open the block. There, a
//! NOSPACE alarm of the mirror's own comes first, as a *guard*: only the first alarm of a kind has
//! an effect when it is raised, and only the last when it is disarmed.
//!
//! The code calls this a *write block*, because to fence means to stop one member. What users see
//! keeps the word "fence": messages, metrics, endpoints and files, and so the phase `Fenced` too.
//!
//! Promises: each mirror raises the alarm under an ID of its own. So where several new members cut
//! over from one source, a cut-over that fails does not lift the block of one that has succeeded.
//!
//! etcd: server/etcdserver/apply/corrupt.go; in 3.5, `Alarm` in server/etcdserver/apply.go.

use anyhow::{Result, bail};
use ballast_api::etcdserverpb::alarm_request::AlarmAction;
use ballast_api::etcdserverpb::maintenance_client::MaintenanceClient;
use ballast_api::etcdserverpb::{AlarmRequest, AlarmType, StatusResponse};
use ballast_text::mirror::is_of_mirror;

use super::Seal;
use crate::client::Connection;

/// A handle to one CORRUPT alarm on a source, whether or not that alarm is raised.
pub(crate) struct WriteBlock<'a> {
    source: &'a Connection,
    /// The member ID that the alarm names. It is made up, and only tells the alarms apart.
    alarm_id: u64,
}

impl<'a> WriteBlock<'a> {
    pub(crate) fn new(source: &'a Connection, alarm_id: u64) -> Self {
        Self { source, alarm_id }
    }

    /// Fails if the source has an alarm that no mirror has raised, as when etcd finds damaged data.
    pub(super) async fn refuse_corrupt_source(&self) -> Result<()> {
        let raised = self.send(AlarmAction::Get, AlarmType::Corrupt).await?;
        match raised.into_iter().find(|&id| !is_of_mirror(id)) {
            Some(id) => bail!("the source has a CORRUPT alarm for member {id:x}: repair it first"),
            None => Ok(()),
        }
    }

    /// Fails if the source has been cut over to another copy, or is about to be.
    pub(super) async fn refuse_abandoned_source(&self) -> Result<()> {
        let raised = self.send(AlarmAction::Get, AlarmType::Corrupt).await?;
        let is_of_another_mirror = |id: u64| is_of_mirror(id) && id != self.alarm_id;
        if raised.into_iter().any(is_of_another_mirror) {
            bail!(
                "another cut-over has fenced the source, so newer data is elsewhere: restore the \
                 store that replaced it. Only if there is none, run `etcdctl alarm disarm` on it"
            );
        }
        Ok(())
    }

    pub(crate) async fn raise(&self) -> Result<()> {
        if self.needs_guard().await? {
            self.raise_guard().await?;
        }
        self.send(AlarmAction::Activate, AlarmType::Corrupt).await?;
        tracing::info!(
            alarm_member_id = self.alarm_id,
            "the source now refuses writes"
        );
        Ok(())
    }

    async fn raise_guard(&self) -> Result<()> {
        if self.has(AlarmType::Nospace).await? {
            return Ok(());
        }

        // An earlier release has left its alarm without a guard, and the block may be open. Only a
        // CORRUPT alarm that is raised anew closes the block again.
        self.send(AlarmAction::Deactivate, AlarmType::Corrupt)
            .await?;

        // The first NOSPACE alarm would open the block of another mirror.
        let corrupt = self.send(AlarmAction::Get, AlarmType::Corrupt).await?;
        let full = self.send(AlarmAction::Get, AlarmType::Nospace).await?;
        if corrupt.is_empty() || !full.is_empty() {
            self.send(AlarmAction::Activate, AlarmType::Nospace).await?;
        }
        Ok(())
    }

    /// Whether a member of the source may be an etcd 3.5. While one is, those of 3.6 keep its
    /// storage version.
    pub(super) async fn needs_guard(&self) -> Result<bool> {
        let status = self.source.status().await?;
        let versions = [&status.version, &status.storage_version];
        Ok(versions.iter().any(|version| version.starts_with("3.5.")))
    }

    /// Whether the source has this mirror's alarm of that kind.
    pub(super) async fn has(&self, kind: AlarmType) -> Result<bool> {
        let raised = self.send(AlarmAction::Get, kind).await?;
        Ok(raised.contains(&self.alarm_id))
    }

    /// Disarms this mirror's alarms, and no others.
    pub(super) async fn lift(&self) -> Result<()> {
        // The guard goes first. Left alone by a kill, it would pass for a full quota.
        if self.needs_guard().await? {
            self.send(AlarmAction::Deactivate, AlarmType::Nospace)
                .await?;
        }
        self.send(AlarmAction::Deactivate, AlarmType::Corrupt)
            .await?;
        Ok(())
    }

    /// Sends an alarm request, and returns the member IDs of the alarms in the response.
    async fn send(&self, action: AlarmAction, kind: AlarmType) -> Result<Vec<u64>> {
        let request = AlarmRequest {
            action: action.into(),
            member_id: self.alarm_id,
            alarm: kind.into(),
        };
        let call = async |channel| MaintenanceClient::new(channel).alarm(request).await;
        // The call has no timeout, because a request that was given up could still take effect
        // after the opposite request.
        let alarms = self.source.call_to_the_end(call).await?.alarms;
        Ok(alarms.iter().map(|alarm| alarm.member_id).collect())
    }
}

/// Whether a member's status has all the alarms of the seal's write block.
pub(super) fn shows(status: &StatusResponse, seal: &Seal) -> bool {
    let has = |kind| alarms_of_kind(status, kind).any(|id| id == seal.alarm_id);
    has(AlarmType::Corrupt) && (has(AlarmType::Nospace) || !seal.has_guard)
}

/// The member IDs in the CORRUPT alarms of a member's status. Unlike an alarm request, a status
/// needs no quorum.
pub(crate) fn alarms_in(status: &StatusResponse) -> impl Iterator<Item = u64> {
    alarms_of_kind(status, AlarmType::Corrupt)
}

fn alarms_of_kind(status: &StatusResponse, kind: AlarmType) -> impl Iterator<Item = u64> {
    // A status has each alarm in protobuf's text format, as in `memberID:7 alarm:CORRUPT`. Go
    // varies the blanks in that format on purpose.
    let errors = status.errors.iter();
    let alarms = errors.filter(move |error| error.contains(kind.as_str_name()));
    alarms.filter_map(|alarm| {
        let (_, after_label) = alarm.split_once("memberID:")?;
        after_label.split_whitespace().next()?.parse().ok()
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
