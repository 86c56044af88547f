//! Applies the steps that call the store.

use ballast_api::MemberId;

use super::{Applied, Applier, ApplyError, required};
use crate::clock;
use crate::cluster::desired::names::Ordinal;
use crate::cluster::memory::{DefragmentationResult, StoreMemory};
use crate::cluster::plan::DefragCause;
use crate::crd::LastDefragmentation;
use crate::crd::labels::DEFRAGMENT_REQUEST;
use crate::store::accounts::AccountChange;
use crate::store::{AlarmType, Change, MemberReport, StoreClient, StoreError, Target};

impl Applier<'_> {
    pub(super) fn id(&self, ordinal: Ordinal) -> Result<MemberId, ApplyError> {
        Ok(required(self.slot(ordinal)?.member.as_ref())?.id)
    }

    /// Sends the change to the leader or, if only others answer, to one that forwards it.
    pub(super) async fn change(&self, change: Change) -> Applied {
        let healthy = self.view.voters().filter(|slot| slot.healthy);
        let voter = required(healthy.max_by_key(|slot| self.view.is_leader(slot)))?;
        Ok(self
            .store
            .change(required(self.live.targets.get(&voter.ordinal))?, change)
            .await?)
    }

    /// Stops at the first failure, because each call relies on those before it.
    pub(super) async fn change_accounts(&self, changes: &[AccountChange]) -> Applied {
        let target = required(self.live.root_target.as_ref())?;
        for change in changes {
            self.store.change_account(target, change.clone()).await?;
        }
        Ok(())
    }

    pub(super) async fn disarm_no_space(&self) -> Applied {
        for alarm in &required(self.view.group.as_ref())?.alarms {
            if alarm.kind == AlarmType::Nospace {
                self.change(Change::Disarm(*alarm)).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn report_loss(&self, seen_revision: i64) -> Applied {
        let cluster_id = required(self.view.cluster_id())?;
        self.change(Change::ReportLoss {
            cluster_id,
            seen_revision,
        })
        .await
    }

    pub(super) async fn defragment(
        &self,
        ordinal: Ordinal,
        cause: DefragCause,
        memory: &mut StoreMemory,
    ) -> Applied {
        let target = required(self.live.targets.get(&ordinal))?.clone();
        let before = required(self.slot(ordinal)?.report())?.clone();
        let (store, name) = (self.store.clone(), self.view.desired.member_name(ordinal));
        let result = DefragmentationResult::default();
        memory.defragmentation = Some(result.clone());
        tokio::spawn(async move {
            let ended = run(store.as_ref(), &target, &name, &before).await;
            result.get_or_init(|| ended.map_err(|error| format!("{name}: {error}")));
        });
        // After the start: if the operator dies here, the request is repeated instead of lost.
        if cause == DefragCause::Requested {
            self.clear_request(ordinal, DEFRAGMENT_REQUEST).await?;
        }
        Ok(())
    }
}

async fn run(
    store: &dyn StoreClient,
    target: &Target,
    name: &str,
    before: &MemberReport,
) -> Result<LastDefragmentation, StoreError> {
    store.defragment(target).await?;
    let after = store.status(target).await?;
    Ok(LastDefragmentation {
        member: Some(name.to_owned()),
        time: clock::now(),
        before_bytes: before.db_size,
        after_bytes: after.db_size,
        // Records that were compacted during the run may already have been copied.
        in_use_bytes: Some(before.db_size_in_use.max(after.db_size_in_use)),
    })
}
