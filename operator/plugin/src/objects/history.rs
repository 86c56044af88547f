//! The `history` command: lists the versions of a Kubernetes object, or shows one of them.

use std::collections::VecDeque;

use anyhow::{Context as _, Result, anyhow, ensure};
use ballast_archive::point::Point;
use clap::Args;
use serde::Serialize;
use serde_json::{Value, json};

use super::show::{self, ShowArgs};
use super::source::{Query, Source, SourceArgs, Version};
use super::stored::{Stored, why_unreadable};
use super::target::{Address, Target};
use super::{changes, deleted};
use crate::output::{Output, note, table};

/// Of the changed fields of a version, the table names this many, and `-o` that many.
const FIELDS_IN_TABLE: usize = 3;
const FIELDS_MAX: usize = 50;

#[derive(Debug, Args)]
#[command(allow_missing_positional = true)]
#[command(mut_arg("store", |store| store.required_unless_present("deleted")))]
pub(crate) struct HistoryArgs {
    #[command(flatten)]
    source: SourceArgs,
    /// NAMESPACE/KIND/NAME such as shop/deployment/web, or KIND/NAME such as namespace/shop.
    #[arg(index = 2, required_unless_present = "deleted")]
    object: Option<String>,
    /// List the objects that were deleted, by default in the last hour, instead of one's versions.
    #[arg(long, conflicts_with = "at")]
    deleted: bool,
    /// Where the list starts: an age such as 1h, a time such as 2027-01-05T14:02:00Z, or
    /// revision:N.
    #[arg(long, value_name = "POINT", value_parser = show::start, conflicts_with = "at")]
    since: Option<Point>,
    /// Print the object as it was at latest, an age such as 10m-ago, a time, or revision:N.
    #[arg(long, value_name = "POINT", allow_hyphen_values = true)]
    at: Option<Point>,
    /// List at most this many versions, the newest.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    limit: u32,
    #[command(flatten)]
    show: ShowArgs,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Row {
    revision: i64,
    time: Option<String>,
    change: &'static str,
    manager: Option<String>,
    size: u64,
    changed_fields: Vec<String>,
    changed_field_count: usize,
    /// Why the fields are not known.
    #[serde(skip_serializing_if = "Option::is_none")]
    unreadable: Option<String>,
}

impl HistoryArgs {
    /// The parser takes a single word for the object, but with `--deleted` it is the store.
    pub(crate) fn source(&self) -> Result<SourceArgs> {
        let mut source = self.source.clone();
        if self.deleted {
            let is_named = source.store.is_some() || source.is_local();
            ensure!(
                is_named != self.object.is_some(),
                "--deleted takes a store, and no object"
            );
            ensure!(
                is_named || !source.names_local_files(),
                "--cacert, --cert, --key and --identity cannot be used with a store, whose own \
                 Secrets are read"
            );
            source.store.clone_from(&self.object);
        } else {
            self.target()?;
        }
        Ok(source)
    }

    fn target(&self) -> Result<Target> {
        let text = self.object.as_deref().unwrap_or_default();
        text.parse()
            .map_err(|why| anyhow!("{text:?} names no object: {why}"))
    }
}

pub(crate) async fn history(source: &Source, args: &HistoryArgs) -> Result<Output> {
    if args.deleted {
        return deleted::list(source, args.since, args.limit as usize).await;
    }
    let since = args.since.or(args.at).filter(|at| *at != Point::Latest);
    let address = args.target()?.resolve(source, since).await?;
    let Some(at) = args.at else {
        return list(source, &address, args).await;
    };
    let version = show::version_at(source, &address, at).await?;
    let version =
        version.with_context(|| show::not_found(source, &address, &format!("at {at}")))?;
    let mut data = args.show.present(&show::object_of(&version)?, None);
    data["metadata"]["resourceVersion"] = json!(version.revision.to_string());
    Ok(Output { text: None, data })
}

async fn list(source: &Source, address: &Address, args: &HistoryArgs) -> Result<Output> {
    let key = address.key(source.etcd_prefix());
    let query = Query {
        keys: vec![key.clone()],
        since: args.since,
        last: Some(args.limit),
        ..Query::default()
    };
    let mut versions = source.read(&query)?;
    let (mut rows, mut count, mut before) = (VecDeque::new(), 0, Value::Null);
    while let Some(version) = versions.next().await? {
        let (row, object) = describe(&version, &before, count == 0, &args.show);
        if rows.len() == args.limit as usize {
            rows.pop_front();
        }
        rows.push_back(row);
        (count, before) = (count + 1, object);
    }
    ensure!(
        count > 0,
        show::not_found(source, address, "in this history")
    );
    if count > rows.len() {
        let shown = rows.len();
        note(&format!(
            "these are the last {shown} of {count} versions that were read; see --limit"
        ));
    }
    let header = ["REVISION", "TIME", "CHANGE", "BY", "FIELDS"];
    Ok(Output::new(
        table(header, rows.iter().map(Row::cells)),
        json!({ "key": key, "versions": rows }),
    ))
}

/// The row of a version, and its object. An object is null if it is deleted or unreadable.
fn describe(version: &Version, before: &Value, is_first: bool, show: &ShowArgs) -> (Row, Value) {
    let read = || Stored::parse(&version.value)?.to_json();
    let (after, unreadable) = match (!version.deleted).then(read).transpose() {
        Ok(object) => (object.unwrap_or_default(), None),
        Err(error) => (Value::Null, Some(why_unreadable(&version.key, &error))),
    };
    let is_created = version.revision == version.create_revision && !version.restored;
    let is_comparable = !is_created && !before.is_null() && !after.is_null();
    let is_terminating = |object: &Value| !object["metadata"]["deletionTimestamp"].is_null();
    let change = match () {
        () if version.restored && version.deleted => "removed by a restore",
        () if version.restored => "rolled back",
        () if version.deleted => "deleted",
        () if is_created => "created",
        () if is_comparable && is_terminating(&after) && !is_terminating(before) => "terminating",
        () if is_first => "existed",
        () => "changed",
    };
    let changes = is_comparable.then(|| changes::between(before, &after));
    let changes = changes.unwrap_or_default();
    let with_values = !show.hides_values_of(&after);
    let fields = changes.iter().take(FIELDS_MAX);
    let manager = (is_comparable || is_created).then(|| changes::manager(before, &after, &changes));
    let row = Row {
        revision: version.revision,
        time: show::time_of(version),
        change,
        manager: manager.flatten().filter(|_| !version.restored),
        size: version.size,
        changed_fields: fields.map(|field| field.describe(with_values)).collect(),
        changed_field_count: changes.len(),
        unreadable,
    };
    (row, after)
}

impl Row {
    fn cells(&self) -> [String; 5] {
        let named = self.changed_fields.iter().take(FIELDS_IN_TABLE);
        let mut fields: Vec<_> = named.cloned().collect();
        let more = self.changed_field_count - fields.len();
        fields.extend((more > 0).then(|| format!("and {more} more")));
        let why = self.unreadable.as_ref();
        fields.extend(why.map(|why| format!("({} bytes; {why})", self.size)));
        [
            self.revision.to_string(),
            self.time.clone().unwrap_or_default(),
            self.change.to_owned(),
            self.manager.clone().unwrap_or_default(),
            fields.join(", "),
        ]
        // An object's text must not forge a row.
        .map(|cell| cell.replace('\n', " "))
    }
}
