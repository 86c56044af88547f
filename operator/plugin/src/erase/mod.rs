//! The `erase` command: shows what a deleted store has left, and erases it for good.
//!
//! Promises: nothing is changed before the user has agreed to the list, and nothing that a live
//! store uses or that the user has supplied is changed at all. The objects that lead to a bucket
//! are deleted last, so an interrupted command can be run again.
//!
//!     leftovers   what is left in Kubernetes, and its table
//!     folders     what is left in buckets
//!     users       who still needs it
//!     removal     the deletion of the Kubernetes objects

mod folders;
mod leftovers;
mod removal;
mod users;

use anyhow::{Result, anyhow, ensure};
use clap::Args;
use tokio::sync::oneshot;

use self::folders::Buckets;
use self::leftovers::Leftovers;
use self::users::Users;
use super::bucket::BucketArgs;
use super::confirm::confirm;
use super::output::{Output, note};
use super::session::Session;
use super::tool::Interrupted;

#[derive(Debug, Args)]
pub(super) struct EraseArgs {
    /// Name of the deleted StoreCluster.
    pub name: String,
    /// Also look below this s3://, gs:// or az:// URL. A folder that no PVC and no StoreBackup
    /// records is erased only if the URL names it, with its UID.
    #[arg(long, value_name = "URL")]
    from: Option<String>,
    /// Image of the pods that reach the bucket. Defaults to the operator's own image.
    #[arg(long)]
    image: Option<String>,
    /// Erase the rest even if a bucket, or a kind of object, cannot be listed.
    #[arg(long)]
    skip_unreadable: bool,
    /// Do not ask. Required without a terminal.
    #[arg(short, long)]
    yes: bool,
    /// Only show what is left.
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    bucket: BucketArgs,
}

pub(super) async fn erase(session: &Session<'_>, args: &EraseArgs) -> Result<Output> {
    let name = &args.name;
    let is_allowed = |letter: char| matches!(letter, 'a'..='z' | '0'..='9' | '-');
    ensure!(
        !name.is_empty() && name.chars().all(is_allowed),
        "{name:?} is not the name of a store"
    );

    let users = Users::find(session, name).await?;
    let mut left = Leftovers::find(session, name).await;
    let buckets = Box::pin(Buckets::list(session, args, &mut left)).await?;
    left.spare(&users);
    left.remarks.extend(users.unseen);
    if args.dry_run {
        return Ok(left.output(session, "to be erased"));
    }

    // The objects that record an unreadable bucket are the only way to find it again.
    ensure!(
        left.unreadable.is_empty() || args.skip_unreadable,
        "{}\nNothing was erased. To erase the rest all the same, add --skip-unreadable",
        left.unreadable.join("\n")
    );
    if !left.has_anything_to_erase() {
        return Ok(left.output(session, "erased"));
    }

    note(&left.describe(session, "to be erased"));
    if !args.yes {
        let store = session.describe(name);
        ask(format!("Erase what {store} has left, for good?")).await?;
    }

    // The question and the bucket both take time, in which a store may be applied or restored.
    left.spare(&Users::find(session, name).await?);
    Box::pin(buckets.erase(session, &left.folders)).await?;
    left.spare(&Users::find(session, name).await?);
    interruptible(Box::pin(removal::remove(session, &left))).await?;
    Ok(left.output(session, "erased"))
}

/// Asks on a thread of its own, so that this one can wait for Ctrl-C.
async fn ask(question: String) -> Result<()> {
    let (answer, answered) = oneshot::channel();
    std::thread::spawn(move || answer.send(confirm(&question, false)));
    interruptible(async { answered.await? }).await
}

/// Once the wait for a pod has handled Ctrl-C, that key no longer ends the process by itself.
async fn interruptible(work: impl Future<Output = Result<()>>) -> Result<()> {
    tokio::select! {
        result = work => result,
        _ = tokio::signal::ctrl_c() => Err(anyhow!(Interrupted)),
    }
}
