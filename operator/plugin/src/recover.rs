//! The `recover` command: after a lost quorum, goes on with the newest data that is left.

use anyhow::{Result, ensure};
use ballast_operator_core::cluster::wait::Reason;
use ballast_operator_core::crd::conditions::{self, READY};
use ballast_operator_core::crd::{
    DataSource, RestorePhase, Standing, StoreRestore, SurvivorSource,
};
use clap::Args;

use super::output::Output;
use super::session::{Session, Store};
use super::store_restore::{ControlArgs, Plan, Restores};

/// The reasons of a store that waits for this command.
const LOST: [Reason; 2] = [Reason::QuorumLost, Reason::VolumeLost];

#[derive(Debug, Args)]
pub(super) struct RecoverArgs {
    store: String,
    /// Use only the members' volumes, as when the archive's bucket cannot be reached.
    #[arg(long, conflicts_with = "abort")]
    ignore_archive: bool,
    #[command(flatten)]
    control: ControlArgs,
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
        && (!args.ignore_archive || source.ignore_archive == Some(true))
    {
        return restores.resume(session, restore, control).await;
    }
    restores.ensure_free()?;
    ensure!(
        !conditions::is_true(&restores.store.status.conditions, READY)
            || !silent_higher_side(&restores.store).is_empty(),
        "{name} has a quorum, so there is nothing to recover; see `kubectl ballast status {name}`. \
         To go back in time, run `kubectl ballast restore {name} --in-place --at POINT`"
    );
    let plan = plan(&restores.store, args.ignore_archive);
    restores.start(session, &plan, control).await
}

/// The members with writes that the others lack, unless one of them serves.
fn silent_higher_side(store: &Store) -> Vec<&str> {
    let members = store.status.members.iter();
    let higher = members.filter(|member| member.mismatch == Some(Standing::Higher));
    if higher.clone().any(|member| member.ready) {
        return Vec::new();
    }
    higher.map(|member| member.name.as_str()).collect()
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
            higher.join(" or ")
        ));
    }

    let survivor = SurvivorSource {
        ignore_archive: ignore_archive.then_some(true),
    };
    let flag = if ignore_archive {
        " --ignore-archive"
    } else {
        ""
    };
    Plan {
        source: DataSource {
            survivor: Some(survivor),
            ..DataSource::default()
        },
        request: format!("recover{flag}"),
        lines,
    }
}
