//! The `accept-loss` command: gives up the writes that a store lacks since it went back.

use anyhow::{Context as _, Result, ensure};
use ballast_operator_core::crd::StoreCluster;
use ballast_operator_core::crd::labels::ACCEPT_LOSS_REQUEST;
use clap::Args;
use serde_json::{Value, json};

use super::live::Live;
use super::output::Output;
use super::session::Session;
use super::store_restore::{ControlArgs, Restores, request_of};
use super::{recover, sides};

/// Marks the StoreRestore that this command creates.
const REQUEST: &str = "accept-loss";

#[derive(Debug, Args)]
pub(super) struct AcceptLossArgs {
    pub store: String,
    /// Do not restart a store whose revision is below one that clients have seen.
    #[arg(long)]
    keep_revision: bool,
    /// Do not ask before that restart. Required for it without a terminal.
    #[arg(short, long)]
    yes: bool,
}

pub(super) async fn accept_loss(session: &Session<'_>, args: &AcceptLossArgs) -> Result<Output> {
    let (name, control) = (&args.store, &ControlArgs::only_yes(args.yes));
    let store = &session.active_store(name).await?;
    let restores = Restores::of(session, name).await?;
    if let Some(restore) = restores.unfinished()
        && request_of(restore) == Some(REQUEST)
    {
        return restores.resume(session, restore, control).await;
    }

    ensure!(
        sides::only_copies(store).next().is_none(),
        "the members' data differs, so choose a side instead: see `kubectl ballast status {name}`"
    );
    let leader = store.status.leader.as_ref().with_context(|| {
        format!(
            "{name} has no quorum: to go on with the data that is left, run `kubectl ballast \
             recover {name}`"
        )
    })?;
    let Some(loss) = &store.status.lost_writes else {
        return Ok(Output::new(
            format!("{name} reports no lost writes"),
            Value::Null,
        ));
    };

    // A client that has seen a later revision would miss the writes below it. Only a restore can
    // raise the revision, and the restored store has no loss.
    let live = Live::ask(session, store, None).await;
    let revision = live.revision().or(store.status.seen_revision);
    if revision < Some(loss.seen_revision) && !args.keep_revision {
        restores.ensure_free()?;
        let kept = [store.member(leader)?];
        let mut plan = recover::plan_of_side(store, &live, &kept, Some(leader.clone()));
        REQUEST.clone_into(&mut plan.request);
        plan.lines.push(format!(
            "Clients have seen revision {}. To do without this restart, add --keep-revision, and \
             restart all clients instead.",
            loss.seen_revision
        ));
        return restores.start(session, &plan, control).await;
    }

    let id = loss.id();
    session
        .set_annotation::<StoreCluster>(name, ACCEPT_LOSS_REQUEST, &id)
        .await?;
    let progress = async || {
        let now = session.store(name).await?;
        let left = now.status.lost_writes.as_ref();
        ensure!(
            left.is_none_or(|left| left.id() == id),
            "more lost writes were found meanwhile: see `kubectl ballast status {name}`"
        );
        let result = "gave up the lost writes; restart the clients that may have seen them";
        Ok(now.progress(left.is_none(), result.to_owned()))
    };
    Ok(Output::new(session.wait(progress).await?, json!(loss)))
}
