//! The `recover` command: goes on with what a lost quorum has left, or with one side's data.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_archive::report::{self, Listing, Summary, TimelineSummary};
use ballast_operator_core::cluster::wait::Reason;
use ballast_operator_core::crd::conditions::{self, DEGRADED, READY, reason};
use ballast_operator_core::crd::{
    DataSource, MemberStatus, RestorePhase, Standing, StoreRestore, SurvivorSource,
};
use ballast_operator_core::objects::RequestError;
use clap::Args;
use k8s_openapi::api::core::v1::Secret;

use super::live::Live;
use super::output::{Output, note};
use super::session::{Session, Store, list};
use super::sides;
use super::store_restore::{ControlArgs, Plan, Restores};
use super::tool::Tool;

/// How long a store that is down waits for the check of its archive.
const ARCHIVE_CHECK_TIMEOUT: Duration = Duration::from_secs(45);

/// The reasons of a store that waits for this command.
const LOST: [Reason; 2] = [Reason::QuorumLost, Reason::VolumeLost];

#[derive(Debug, Args)]
pub(super) struct RecoverArgs {
    pub store: String,
    /// Use only the members' volumes, as when the archive's bucket cannot be reached.
    #[arg(long, conflicts_with = "abort")]
    ignore_archive: bool,
    /// If the members' data differs, keep this member's side. Defaults to the outvoted member.
    #[arg(long, value_name = "MEMBER", conflicts_with = "abort")]
    keep: Option<String>,
    #[command(flatten)]
    pub control: ControlArgs,
}

pub(super) async fn recover(session: &Session<'_>, args: &RecoverArgs) -> Result<Output> {
    let (name, control) = (&args.store, &args.control);
    let restores = Restores::of(session, name).await?;
    if control.abort {
        return restores.abort(session).await;
    }
    let ready = conditions::get(&restores.store.status.conditions, READY);
    let is_lost = ready.is_some_and(|it| LOST.iter().any(|reason| reason.name() == it.reason));
    // A recovered store can lose its quorum again before it has grown.
    let goes_on = |it: &&StoreRestore| !is_lost || it.phase() != Some(RestorePhase::Growing);
    if let Some(restore) = restores.unfinished().filter(goes_on)
        && let Some(source) = &restore.spec.source.survivor
        && (!args.ignore_archive || source.ignore_archive == Some(true) || source.keep.is_some())
        && (args.keep.as_ref()).is_none_or(|member| {
            [member.clone(), format!("{name}-{member}")]
                .map(Some)
                .contains(&source.keep)
        })
    {
        return restores.resume(session, restore, control).await;
    }
    restores.ensure_free()?;

    let store = &restores.store;
    let kept = kept_members(store, args.keep.as_deref())?;
    let degraded = conditions::get(&store.status.conditions, DEGRADED);
    let has_sides = store.status.lost_writes.is_some()
        || degraded.is_some_and(|degraded| degraded.reason == Reason::DataMismatch.name());
    let has_quorum =
        ready.is_some_and(|ready| ready.status == "True" || ready.reason == reason::WRITES_LOST);
    ensure!(
        !has_quorum || (has_sides && !kept.is_empty()),
        "{name} has a quorum, so there is nothing to recover; see `kubectl ballast status {name}`. \
         To go back in time, run `kubectl ballast restore {name} --in-place --at POINT`"
    );

    if !kept.is_empty() {
        // The operator must keep the member that the plan names, even if the sides change.
        let keep = match kept[..] {
            [only] if args.keep.is_some() || only.only_copy.is_some() => Some(only.name.clone()),
            _ => None,
        };
        let live = Live::ask(session, store, None).await;
        let plan = plan_of_side(store, &live, &kept, keep);
        return restores.start(session, &plan, control).await;
    }

    if !args.ignore_archive && !control.dry_run {
        Box::pin(check_archive(session, store))
            .await
            .with_context(|| {
                session.scoped(&format!(
                    "nothing was stopped. To use only the members' volumes, run `kubectl ballast \
                     recover {name} --ignore-archive{}`. The archive may be newer, but cannot be used",
                    control.stopped_flags()
                ))
            })?;
    }
    let plan = plan(store, args.ignore_archive);
    restores.start(session, &plan, control).await
}

/// The members whose side is kept, or none if the newest of all data is wanted.
fn kept_members<'a>(store: &'a Store, keep: Option<&str>) -> Result<Vec<&'a MemberStatus>> {
    if let Some(member) = keep {
        return Ok(vec![store.member(member)?]);
    }

    let outvoted = sides::outvoted(store);
    if !outvoted.is_empty() {
        return Ok(outvoted);
    }
    ensure!(
        sides::only_copies(store).next().is_none(),
        "the members' data differs, and no side has a majority: compare them with `kubectl ballast \
         status {}`, and choose one with --keep MEMBER",
        store.name
    );

    let mut higher = silent_higher_side(store);
    higher.retain(|_| store.status.leader.is_some());
    Ok(higher)
}

/// The members with writes that the others lack, unless one of them serves.
fn silent_higher_side(store: &Store) -> Vec<&MemberStatus> {
    let members = store.status.members.iter();
    let higher = members.filter(|member| member.mismatch == Some(Standing::Higher));
    if higher.clone().any(|member| member.ready) {
        return Vec::new();
    }
    higher.collect()
}

/// Fails if the archive would fail the recovery. A survivor that is stopped in vain answers no
/// call afterwards, not even for a backup.
async fn check_archive(session: &Session<'_>, store: &Store) -> Result<()> {
    let tool = Tool::like(session, store).await?;
    let desired = tool.store.as_ref();
    let Some((desired, archive)) = desired.and_then(|desired| Some((desired, desired.archive()?)))
    else {
        return Ok(());
    };

    if let Some(keys) = (desired.backup.as_ref()).and_then(|backup| backup.encryption.as_ref()) {
        let secret = &keys.identity_secret_ref.name;
        let found = session.objects.get_untyped::<Secret>(secret).await;
        ensure!(!matches!(found, Ok(None)), "Secret {secret} does not exist");
    }

    let flags = vec![desired.archive_uri(archive), "--json".to_owned()];
    let pod = tool.runner.pod("list", flags, &archive.bucket, None);
    let listing: Option<Listing> = match tool
        .run_within(session, "list", pod, ARCHIVE_CHECK_TIMEOUT)
        .await
    {
        // A user who may not run pods may still recover a store.
        Err(error) if error.is::<RequestError>() => None,
        listed => listed?,
    };
    let Some(listing) = listing else {
        note("warning: the archive could not be checked beforehand");
        return Ok(());
    };

    ensure!(
        listing.unreadable.is_empty(),
        "{}",
        listing.unreadable.join("; ")
    );
    (listing.archives.iter()).try_for_each(|archive| ensure_one_history(store, archive))
}

fn ensure_one_history(store: &Store, archive: &Summary) -> Result<()> {
    let is_head = |timeline: &&TimelineSummary| {
        let mut all = archive.timelines.iter();
        Some(&timeline.cluster_id) == store.status.cluster_id.as_ref()
            && timeline.standing == report::Standing::Open
            && all.all(|later| later.follows.as_ref() != Some(&timeline.name))
    };

    let heads: Vec<_> = archive.timelines.iter().filter(is_head).collect();
    ensure!(
        archive.latest.is_some() || heads.len() <= 1,
        "it holds several histories ({}); to take one of them, run `kubectl ballast restore {} \
         --in-place --at latest --timeline NAME`",
        list(heads.iter().map(|timeline| timeline.name.clone())),
        store.name
    );
    Ok(())
}

/// The plan that keeps the data of these members. Without `keep`, the operator finds them itself.
pub(super) fn plan_of_side(
    store: &Store,
    live: &Live,
    kept: &[&MemberStatus],
    keep: Option<String>,
) -> Plan {
    let described: Vec<String> = kept
        .iter()
        .map(|member| sides::describe(store, live, member))
        .collect();
    let others = sides::others(store, live, kept)
        .unwrap_or_else(|| "members that differ or are down".to_owned());
    let mut lines = vec![
        format!(
            "All members of {} are stopped, and the store goes on with the data of {}, above all \
             revisions that clients have seen.",
            store.name,
            described.join(" or, if its log is newer, of ")
        ),
        format!("LOST: the writes held only by {others}, by the archive or by a backup."),
    ];
    lines.extend(sides::archived_writes(store));

    recovery(keep, false, lines)
}

fn plan(store: &Store, ignore_archive: bool) -> Plan {
    let backup = store.object.spec.backup.as_ref();
    let has_archive = backup.is_some_and(|backup| backup.archive.is_some());
    let archive = match (has_archive, ignore_archive) {
        (true, false) => " or in the archive",
        (true, true) => ", although the archive may be newer",
        (false, _) => "",
    };
    let ready = conditions::get(&store.status.conditions, READY);
    let since = ready.map(|c| format!(", at about {}", c.last_transition_time.0));
    let mut lines = vec![
        format!(
            "All members of {} are stopped, and the store goes on with the newest data on their \
             volumes{archive}.",
            store.name
        ),
        format!(
            "LOST: the writes that only the missing members held. Those are the last ones before \
             the store stopped serving{}, or more if the survivors lagged.",
            since.unwrap_or_default()
        ),
        "If a majority of the members can come back, bring it back instead: that loses nothing."
            .to_owned(),
    ];
    if let higher @ [_, ..] = &silent_higher_side(store)[..] {
        lines.push(format!(
            "The members' revisions differ, so the data of {} comes first. ALSO LOST: the writes \
             that only the lower side took.",
            list(higher.iter().map(|member| member.name.clone()))
        ));
    }

    recovery(None, ignore_archive, lines)
}

/// The plan that these flags of `recover` ask for.
fn recovery(keep: Option<String>, ignore_archive: bool, lines: Vec<String>) -> Plan {
    let mut request = "recover".to_owned();
    request.extend(keep.as_ref().map(|member| format!(" --keep {member}")));
    request.extend(ignore_archive.then_some(" --ignore-archive"));

    let survivor = SurvivorSource {
        ignore_archive: ignore_archive.then_some(true),
        keep,
    };
    let source = DataSource {
        survivor: Some(survivor),
        ..DataSource::default()
    };
    Plan {
        source,
        request,
        lines,
    }
}
