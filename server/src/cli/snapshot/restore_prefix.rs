//! `ballast snapshot restore-prefix`: the arguments of `migrate/prefix/restore.rs`.

use std::path::PathBuf;

use anyhow::Result;
use clap::builder::NonEmptyStringValueParser;

use crate::cli::connect::ClientArgs;
use crate::client;
use crate::tools::migrate::prefix;

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct RestorePrefix {
    /// A snapshot of the prefix, or of a whole store.
    file: PathBuf,
    /// The keys to restore.
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    prefix: String,
    /// Restore the keys under this prefix instead.
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    dest_prefix: Option<String>,
    /// Restore even into a store that is below the snapshot's revision. That store repeats
    /// revisions, so restart every client that has used the snapshot's store.
    #[arg(long)]
    keep_revision: bool,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) fn run_restore_prefix(args: &RestorePrefix) -> Result<String> {
    let dest = args.dest_prefix.as_ref().unwrap_or(&args.prefix);
    let order = prefix::Order {
        path: &args.file,
        prefix: &args.prefix,
        dest,
        keeps_revision: args.keep_revision,
    };
    let restore = prefix::restore(order, args.client.connect());
    client::runtime()?.block_on(restore)
}
