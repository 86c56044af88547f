//! Computes `status.compaction`, the condition Compacting, `status.usage` and the use of quotas.
//!
//! The operator only reports who compacts. It never changes that.

use crate::clock;
use crate::cluster::desired::PREFIX_QUOTA;
use crate::cluster::plan::{grown_size, is_nearly_full};
use crate::cluster::view::View;
use crate::crd::conditions::{self, ConditionState, Status, reason};
use crate::crd::{CompactionStatus, PrefixUsage, StoreClusterStatus, UsageStatus, owner};
use crate::quantity::human;
use crate::store::AlarmType;

/// kube-apiserver writes its key and then compacts, and members date the two a little apart.
const SAME_COMPACTION_SECS: i64 = 2;
/// The recorded usage is refreshed when a prefix has changed by this share of the largest.
const USAGE_CHANGE_PERCENT: i64 = 10;

pub(super) fn record(status: &mut StoreClusterStatus, view: &View) {
    if let Some(revision) = view.histories().map(|it| it.compact_revision).max() {
        let owner = find_owner(view).to_owned();
        status.compaction = Some(CompactionStatus { owner, revision });
    } else if view.voters().any(|slot| slot.healthy) {
        status.compaction = None;
    }
    if view.group.is_some() {
        status.grown_volume_bytes = grown_size(view).filter(|it| *it > view.desired.storage_bytes);
    }
    if !view.desired.options.contains_key(PREFIX_QUOTA) {
        status.prefix_quotas = None;
    } else if let Some(quotas) = &view.chores.prefix_quotas {
        status.prefix_quotas = Some(quotas.clone());
    }
    record_usage(status, view);
}

fn record_usage(status: &mut StoreClusterStatus, view: &View) {
    let Some(usage) = &view.chores.usage else {
        return;
    };
    // Under NOSPACE the first measurement stays, because a compaction erases the evidence.
    let is_due = if view.has_alarm(AlarmType::Nospace) {
        !view.has_recorded_alarm()
    } else {
        let old = status.usage.as_ref();
        is_nearly_full(view) && old.is_none_or(|old| differs(&old.prefixes, &usage.prefixes))
    };
    if is_due {
        status.usage = Some(UsageStatus {
            time: clock::at(view.now),
            prefixes: usage.prefixes.clone(),
        });
    }
}

fn differs(old: &[PrefixUsage], new: &[PrefixUsage]) -> bool {
    let step = new.first().map_or(0, |it| it.bytes) / 100 * USAGE_CHANGE_PERCENT;
    new.iter().any(|new| {
        let old = old.iter().find(|old| old.prefix == new.prefix);
        (old.map_or(0, |old| old.bytes) - new.bytes).abs() > step
    })
}

/// The end of a message about space: the largest prefixes, if the status has the current ones.
pub(super) fn largest(status: &StoreClusterStatus, view: &View) -> String {
    let is_current = view.has_recorded_alarm()
        || (view.chores.usage.is_some()
            && (is_nearly_full(view) || view.has_alarm(AlarmType::Nospace)));
    let usage = status.usage.iter().filter(|_| is_current);
    let all = usage.flat_map(|usage| &usage.prefixes).map(|it| {
        let (all, live) = (human(it.bytes), human(it.live_bytes));
        format!("{} ({all}, {live} of it live)", it.name())
    });
    all.reduce(|all, next| format!("{all}, {next}"))
        .map_or_else(String::new, |all| {
            format!("; the largest prefixes are {all}")
        })
}

fn find_owner(view: &View) -> &'static str {
    // A retention of 0 turns the store's compaction off.
    let is_on = |retention: &str| retention.contains(|c| ('1'..='9').contains(&c));
    let by_store = (view.desired.compaction.as_ref()).is_some_and(|it| is_on(&it.retention));
    let last = view.last_status.compaction.as_ref();
    match recent_client(view) {
        Some(_) if by_store => owner::BOTH,
        None if by_store => owner::STORE,
        Some(client) => client,
        // Members forget when they restart, and a store at rest needs no compaction.
        None => [owner::API_SERVER, owner::CLIENT]
            .into_iter()
            .find(|it| last.is_some_and(|last| last.owner == *it) && !is_overdue(view))
            .unwrap_or(owner::NOBODY),
    }
}

/// The kind of client that has compacted lately, apart from the operator.
fn recent_client(view: &View) -> Option<&'static str> {
    let patience = view.desired.settings.compaction_patience_secs;
    // Every member sees the key, and one that started later reports too low an age.
    let key = view.histories().filter_map(|it| it.api_server_secs).max();
    if key.is_some_and(|secs| secs < patience) {
        return Some(owner::API_SERVER);
    }
    let mut requests = view.histories().filter_map(|it| it.requested);
    let is_anothers = |(revision, secs): (i64, i64)| {
        secs < patience
            && Some(revision) > view.last_status.compacted_revision
            && key.is_none_or(|key| secs + SAME_COMPACTION_SECS < key)
    };
    requests.any(is_anothers).then_some(owner::CLIENT)
}

/// Whether revisions have grown for longer than any compactor would let them.
fn is_overdue(view: &View) -> bool {
    let patience = view.desired.settings.compaction_patience_secs;
    (view.histories()).any(|it| it.oldest_secs - it.newest_secs >= patience)
}

/// None for members that do not report their history.
pub(super) fn compacting(status: &StoreClusterStatus, view: &View) -> Option<ConditionState> {
    let (owner, store) = (&status.compaction.as_ref()?.owner, &view.desired.name);
    let old = conditions::get(&view.last_status.conditions, conditions::COMPACTING);
    // A restart of the members does not compact.
    let is_still_overdue = old.is_some_and(|old| old.reason == owner::NOBODY)
        && status.compaction == view.last_status.compaction;
    let fine = |message| ConditionState::new(Status::True, owner, message);
    Some(match owner.as_str() {
        owner::API_SERVER => fine("kube-apiserver compacts the store"),
        owner::STORE => fine("the store compacts itself, by spec.compaction"),
        owner::CLIENT => fine("a client compacts the store"),
        owner::BOTH => ConditionState::new(Status::False, owner, two_compactors(view)),
        _ if is_overdue(view) || is_still_overdue => {
            let message = format!(
                "nobody compacts the store, so its history will fill the quota: check that \
                 kube-apiserver's --etcd-compaction-interval is not 0, or without a \
                 kube-apiserver set spec.compaction with `kubectl edit stc {store}`"
            );
            ConditionState::new(Status::False, owner, message)
        }
        _ => {
            let message = "nobody has compacted lately, and the history is still short";
            ConditionState::new(Status::Unknown, reason::WAITING_FOR_COMPACTION, message)
        }
    })
}

fn two_compactors(view: &View) -> String {
    let (store, settings) = (&view.desired.name, &view.desired.settings);
    let remove = format!("remove spec.compaction with `kubectl edit stc {store}`");
    if recent_client(view) == Some(owner::API_SERVER) {
        return format!(
            "the store compacts itself, and so does kube-apiserver, which may lose history that it \
             still needs: give it --etcd-compaction-interval=0, or {remove}"
        );
    }

    // The members report only the last request, so one compaction looks like a regular one.
    format!(
        "the store compacts itself, and a client has compacted it too: after one compaction by \
         hand, this ends within {}s; if it lasts, stop the client's compaction, or {remove}",
        settings.compaction_patience_secs
    )
}
