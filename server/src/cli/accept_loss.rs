//! `ballast accept-loss`: gives up writes that a running store or a stopped member has lost.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use ballast_api::ballast::v1::archive_client::ArchiveClient;
use ballast_api::ballast::v1::{AcceptLossRequest, Loss};
use ballast_storage::dirs;
use ballast_text::{escape_controls, loss};
use tonic::Code;

use super::args::BadArgs;
use super::connect::ClientArgs;
use crate::client::{self, ClientError};
use crate::config::data_dir::{DataDirError, ROLLED_BACK};
use crate::config::nesting;
use crate::tools::offline::check;

#[derive(Debug, clap::Args)]
#[command(
    about = "Gives up writes that a store or a member has lost",
    long_about = "Gives up writes that a store or a member has lost.\n\n\
        With --endpoints, it lets a running store that went back go on without warnings, and\n\
        makes that store the archive's `latest`. Run `ballast doctor` first, which says how to get\n\
        the writes back. With --data-dir, it lets a stopped member start again that has lost log\n\
        entries. Do that only if a majority is out and no newer disk is left."
)]
pub(super) struct Args {
    /// The data directory of a stopped member.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Accept even if the store will serve revisions again that clients have seen.
    #[arg(long, conflicts_with = "data_dir")]
    keep_revision: bool,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) fn run(args: &Args) -> Result<String> {
    if let Some(dir) = &args.data_dir {
        return release_member(dir);
    }
    ensure!(
        args.client.names_a_store(),
        BadArgs("give the --endpoints of a store, or the --data-dir of a stopped member".into())
    );

    let accepted = client::runtime()?.block_on(ask_any_member(args))?;
    if accepted.is_empty() {
        return Ok("the store knows of no lost writes; nothing was changed\n".to_owned());
    }
    let mut text = String::new();
    for loss in &accepted {
        text += &format!("accepted: {}\n", loss::describe(loss));
    }
    Ok(text + "Restart clients that cache or watch keys, such as kube-apiserver.\n")
}

/// One member tells the others. It may not be the first, which can be down or outvoted.
async fn ask_any_member(args: &Args) -> Result<Vec<Loss>> {
    let request = AcceptLossRequest {
        keep_revision: args.keep_revision,
    };
    let call = async |channel| ArchiveClient::new(channel).accept_loss(request).await;

    let mut failures = Vec::new();
    for url in args.client.urls().await? {
        let answer = async { args.client.connect_to(&url).await?.call(call).await };
        let error = match answer.await {
            Ok(response) => return Ok(response.accepted),
            Err(error) => error,
        };
        failures.push(escape_controls(error.to_string()));

        // Every member would give this refusal. A learner's has the same code, but is etcd's.
        if let ClientError::Call { status, .. } = error
            && status.code() == Code::FailedPrecondition
            && status.message().starts_with("ballast: ")
        {
            break;
        }
    }
    bail!(failures.join("\n"))
}

fn release_member(dir: &Path) -> Result<String> {
    nesting::check_before_reading(dir)?;
    let (member, shown) = (dir.join("member"), dir.display());
    ensure!(member.join("db").is_dir(), "{shown} holds no member");
    let _lock = match check::lock(dir, &member) {
        Err(DataDirError::InUse { .. }) => bail!("{shown} is in use: stop ballast first"),
        locked => locked?,
    };

    let path = member.join(ROLLED_BACK);
    let verdict = match std::fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return Ok(format!(
                "{shown} is not known to have lost log entries; nothing was changed\n"
            ));
        }
        read => read.with_context(|| format!("read {}", path.display()))?,
    };
    std::fs::remove_file(&path).with_context(|| format!("remove {}", path.display()))?;
    dirs::sync(&member)?;

    let verdict = String::from_utf8_lossy(&verdict);
    let finding = escape_controls(verdict.lines().next().unwrap_or_default().to_owned());
    Ok(format!(
        "accepted: {finding}\n\
         The member can start again. The writes in the missing entries are lost, unless the next \
         leader or an archive has them. Stop all members before you start any, because that leader \
         would refuse this member again.\n\
         The store will repeat revisions that clients have seen, so restart every client. To go on \
         above those revisions instead, run `ballast restore --from DIR --data-dir NEW --name NAME \
         --initial-cluster NAME=URL --initial-advertise-peer-urls URL` on the member that is \
         furthest ahead (with any --wal-dir as --source-wal-dir), start it on NEW (with a new \
         --wal-dir, if it has one), and add the others with empty directories.\n"
    ))
}
