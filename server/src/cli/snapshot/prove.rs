//! `ballast snapshot prove`: restores a file in a scratch directory, and checks the result.

use std::path::PathBuf;

use anyhow::Result;
use ballast_archive::documents::Witness;

use crate::cli::archive::print_proof;
use crate::cli::args::FormatArgs;
use crate::tools::archive::proof::prove_file;

#[derive(Debug, clap::Args)]
#[command(after_help = "Exit code: 0 if the test passed, 1 if it failed or could not run.")]
pub(in crate::cli) struct Prove {
    /// The snapshot.
    file: PathBuf,
    /// The reference hash that the restored keys must match: a member's HashKV at the file's
    /// revision.
    #[arg(long, value_name = "MEMBER:HASH:COMPACT_REVISION", value_parser = witness)]
    witness: Option<Witness>,
    /// Where to restore. Defaults to $TMPDIR.
    #[arg(long, value_name = "DIR")]
    scratch_dir: Option<PathBuf>,
    #[command(flatten)]
    format: FormatArgs,
}

fn witness(text: &str) -> Result<Witness, &'static str> {
    let parse = || {
        let (member_id, rest) = text.trim().split_once(':')?;
        let (hash, compact_revision) = rest.split_once(':')?;
        Some(Witness {
            member_id: member_id.to_owned(),
            hash: hash.parse().ok()?,
            compact_revision: compact_revision.parse().ok()?,
        })
    };
    parse()
        .ok_or("must be a member's ID, a decimal hash and a revision, as in 8e9e05c5:1084519789:-1")
}

pub(super) fn run_prove(args: &Prove) -> Result<String> {
    let scratch = args.scratch_dir.clone().unwrap_or_else(std::env::temp_dir);
    print_proof(
        &prove_file(&args.file, args.witness.as_ref(), &scratch),
        args.format.is_json(),
    )
}
