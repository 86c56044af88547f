//! `ballast archive prune` and `release`: delete what has expired, and let a last copy expire.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, bail, ensure};
use ballast_archive::bucket::Location;
use ballast_archive::catalogue::Catalogue;
use ballast_archive::discover;
use ballast_archive::documents::Lineage;
use ballast_archive::layout::Name;
use ballast_archive::policy::GivenPolicy;
use ballast_archive::records::Record;
use ballast_archive::retention::{self, Group, Policy, Suspended};
use ballast_text::counted;
use ballast_text::escape_lines;

use super::args::{BucketArgs, RetentionArgs};
use crate::cli::args::BadArgs;

#[derive(Debug, clap::Args)]
#[command(after_help = "A flag that is not given has the value that the archiver has recorded.")]
pub(in crate::cli) struct Prune {
    /// The archive.
    url: Location,
    /// Only print what would be deleted.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    retention: RetentionArgs,
    #[command(flatten)]
    bucket: BucketArgs,
}

#[derive(Debug, clap::Args)]
#[command(group(clap::ArgGroup::new("what").required(true).args(["timeline", "key"])))]
pub(in crate::cli) struct Release {
    /// The archive.
    url: Location,
    /// Allow the deletion of the abandoned history that contains this timeline.
    #[arg(long)]
    timeline: Option<Name>,
    /// Allow the deletion of backups that only this key decrypts. Give the public key, as `ballast
    /// archive list` prints it.
    #[arg(long, value_name = "AGE_KEY")]
    key: Option<String>,
    #[command(flatten)]
    bucket: BucketArgs,
}

pub(super) async fn prune(args: &Prune) -> Result<String> {
    if let Some(why) = args.retention.doubt() {
        bail!(BadArgs(why));
    }
    let bucket = args.bucket.open(&args.url)?;
    let mut catalogue = discover::load_existing(&bucket).await?;
    for record in confirmations(&catalogue, &args.retention.replaces)? {
        if !args.dry_run {
            catalogue.records.add(&bucket, &record).await?;
        }
        catalogue.records.all.push(record);
    }
    let groups = expired(&catalogue, args.retention.given())?;
    if args.dry_run {
        let keys = groups.concat();
        let uris: String = keys.iter().map(|key| bucket.uri(key) + "\n").collect();
        return Ok(format!(
            "{uris}would delete {}\n",
            counted(keys.len(), "object")
        ));
    }
    let pruned = retention::delete(&bucket, &groups).await;
    let done = format!("deleted {}", counted(pruned.deleted, "object"));
    match pruned.failure {
        None => Ok(done + "\n"),
        Some(why) if why.is_locked() => Ok(format!(
            "{done}\nnote: some stay until a later run: {why}\n"
        )),
        Some(why) => bail!("{done}, but {why}"),
    }
}

/// What `--replaces` confirms for the one open lineage that it does not name.
fn confirmations(catalogue: &Catalogue, replaces: &[String]) -> Result<Vec<Record>> {
    let mut others = catalogue.candidates();
    others.retain(|head| !replaces.contains(&head.about.lineage.cluster_id));
    match others[..] {
        _ if replaces.iter().all(|cluster| catalogue.is_spent(cluster)) => Ok(Vec::new()),
        [successor] => Ok(catalogue.confirmations(&successor.about.lineage, replaces)),
        _ => bail!(
            "--replaces does not leave exactly one history as the successor; `ballast archive \
             release` gives one up"
        ),
    }
}

/// For each open lineage, by its own policy.
fn expired(catalogue: &Catalogue, given: GivenPolicy) -> Result<Vec<Group>> {
    let heads = catalogue.heads(|timeline| !timeline.bases.is_empty());
    let (mut groups, mut suspended) = (Vec::new(), Vec::new());
    for head in &heads {
        let own = &head.about.lineage;
        let strict = given.complete(catalogue, own)?;
        let recorded = catalogue.recorded_policy(own);
        ensure!(
            recorded.is_some() || given.keep.is_some(),
            "nothing is deleted, because the archiver of timeline {} has recorded no policy; give \
             that archiver's --keep flags",
            head.name()
        );

        // If the archiver runs without proofs, its newest base is trusted here too. A proof that
        // has failed still stops this command.
        let policy = Policy {
            needs_proof: strict.needs_proof && recorded.is_none_or(|policy| policy.needs_proof),
            ..strict
        };
        let expired = match retention::expired(catalogue, own, strict) {
            failed @ Err(Suspended::ProofFailed) => failed,
            _ => retention::expired(catalogue, own, policy),
        };
        match expired {
            Ok(own) => groups.extend(own),
            Err(why) => suspended.push(why),
        }
    }
    match suspended.first() {
        None if heads.is_empty() => bail!(
            "{} has no complete base snapshot, so nothing is deleted",
            catalogue.uri
        ),
        Some(why) if suspended.len() == heads.len() => bail!(
            "nothing is deleted, because {why}; `ballast archive verify` tests the newest base snapshot"
        ),
        _ => {}
    }
    // A released lineage expires for each of the open ones.
    let mut seen = BTreeSet::new();
    groups.retain(|group: &Group| seen.insert(group.clone()));
    Ok(groups)
}

pub(super) async fn release(args: &Release) -> Result<String> {
    let bucket = args.bucket.open(&args.url)?;
    let catalogue = discover::load_existing(&bucket).await?;
    let (record, what) = match (args.timeline, args.key.as_deref().map(str::trim)) {
        (Some(name), _) => {
            let lineage = releasable(&catalogue, name)?;
            let names = catalogue
                .timelines_of(lineage)
                .into_iter()
                .map(|timeline| timeline.name().to_string());
            let what = format!("the timelines {}", names.collect::<Vec<_>>().join(", "));
            (Record::Released(lineage.clone()), what)
        }
        (None, key) => {
            let bases = catalogue
                .timelines
                .iter()
                .flat_map(|timeline| &timeline.bases);
            let is_meant = |known: &&String| key.is_some_and(|key| key.starts_with(known.as_str()));
            // The text is not repeated: it may be a secret key.
            let key = bases.flat_map(|base| &base.keys).find(is_meant).context(
                "no base snapshot is encrypted to that key; `ballast archive list` prints the public keys",
            )?;
            (
                Record::KeyReleased(key.clone()),
                format!("what only {key} opens"),
            )
        }
    };
    if !catalogue.records.all.contains(&record) {
        catalogue.records.add(&bucket, &record).await?;
    }
    Ok(escape_lines(&format!(
        "released {what}. Nothing is deleted before it leaves the window of --keep.\n"
    )))
}

fn releasable(catalogue: &Catalogue, name: Name) -> Result<&Lineage> {
    let uri = &catalogue.uri;
    let missing =
        || format!("{uri} has no timeline {name}; `ballast archive list` names those it has");
    let lineage = &catalogue
        .timeline(name)
        .with_context(missing)?
        .about
        .lineage;
    let mut open = catalogue
        .heads(|timeline| !timeline.bases.is_empty())
        .into_iter();
    ensure!(
        open.any(|head| head.about.lineage != *lineage),
        "timeline {name} belongs to the only history that may be the store's, so it stays"
    );
    Ok(lineage)
}
