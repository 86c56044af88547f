//! `history --deleted`: lists the objects that were deleted lately, by names that `undelete` takes.

use std::collections::{BTreeMap, VecDeque};

use anyhow::{Result, anyhow};
use ballast_archive::point::Point;
use serde::Serialize;
use serde_json::json;

use super::show;
use super::source::{Query, Source};
use super::target::Address;
use crate::output::{Output, note, table};

/// Controllers delete these all the time.
const SHORT_LIVED: [&str; 5] = ["Event", "Lease", "Pod", "EndpointSlice", "Endpoints"];
/// Deletions that are kept, so that those in a namespace can still be folded into its own.
const KEPT_MAX: usize = 200_000;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Row {
    revision: i64,
    time: Option<String>,
    object: String,
    #[serde(skip)]
    namespace: Option<String>,
    /// Of a namespace: the objects in it that were deleted before it.
    objects_in_it: usize,
}

pub(super) async fn list(source: &Source, since: Option<Point>, limit: usize) -> Result<Output> {
    let hour = show::start("1h").map_err(|why| anyhow!(why))?;
    let query = Query {
        keys: vec![format!("{}/", source.etcd_prefix())],
        prefix: true,
        since: since.or(source.has_archive().then_some(hour)),
        keys_only: true,
        ..Query::default()
    };
    let mut versions = source.read(&query)?;
    let (mut rows, mut left_out) = (VecDeque::<Row>::new(), BTreeMap::<String, u64>::new());
    while let Some(version) = versions.next().await? {
        let address = version
            .deleted
            .then(|| Address::of_key(source.etcd_prefix(), &version.key));
        let Some(address) = address.flatten() else {
            continue;
        };
        let (kind, before) = (&address.resource.kind, rows.len());
        if SHORT_LIVED.contains(&kind.as_str()) {
            *left_out.entry(kind.clone()).or_default() += 1;
            continue;
        }
        if kind == "Namespace" {
            rows.retain(|row| row.namespace.as_ref() != Some(&address.name));
        }
        rows.push_back(Row {
            revision: version.revision,
            time: show::time_of(&version),
            object: address.to_string(),
            objects_in_it: before - rows.len(),
            namespace: address.namespace,
        });
        rows.drain(..rows.len().saturating_sub(KEPT_MAX));
    }
    if rows.len() > limit {
        note(&format!(
            "these are the last {limit} deletions; see --limit"
        ));
        rows.drain(..rows.len() - limit);
    }
    let mut parts = vec![if rows.is_empty() {
        nothing_found(source, since)
    } else {
        table(
            ["REVISION", "TIME", "OBJECT", "WITH"],
            rows.iter().map(Row::cells),
        )
    }];
    let counts: Vec<_> = left_out
        .iter()
        .map(|(kind, n)| format!("{kind} ({n})"))
        .collect();
    parts.extend((!counts.is_empty()).then(|| format!("Not listed: {}.", counts.join(", "))));
    let data = json!({ "deleted": rows, "notListed": left_out });
    Ok(Output::new(parts.join("\n\n"), data))
}

/// Says where the search has looked, because a tenant's objects lie under another prefix.
fn nothing_found(source: &Source, since: Option<Point>) -> String {
    let time = match since {
        Some(point) => format!("since {point}"),
        None if source.has_archive() => "in the last hour".to_owned(),
        None => "since the store's last compaction".to_owned(),
    };
    let reach = if source.has_archive() {
        "For an earlier time, give --since. The search goes back no further than the present \
         archive; a StoreCluster lists earlier ones in status.formerArchives."
    } else {
        "No archive was read."
    };
    format!(
        "Nothing was deleted under {}/ {time}, among the Kubernetes objects that the history \
         holds. For an API server with another prefix, give --etcd-prefix. {reach}",
        source.etcd_prefix()
    )
}

impl Row {
    fn cells(&self) -> [String; 4] {
        let with = (self.objects_in_it > 0).then(|| format!("{} in it", self.objects_in_it));
        [
            self.revision.to_string(),
            self.time.clone().unwrap_or_default(),
            // A name must not forge a row.
            self.object.replace('\n', " "),
            with.unwrap_or_default(),
        ]
    }
}
