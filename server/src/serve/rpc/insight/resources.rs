//! Folds the rows of `Usage` into one for each resource of a Kubernetes API server.
//!
//! ```text
//! /registry/configmaps/NAMESPACE/NAME            /registry/configmaps/
//! /registry/example.com/widgets/NAMESPACE/NAME   /registry/example.com/widgets/
//! /registry/services/specs/NAMESPACE/NAME        /registry/services/specs/
//! /anything/else                                 /anything/
//! ```
//!
//! Promises: no prefix holds a namespace or an object's name. Below its first segment, a key is
//! split only if that segment is known to be an API server's `--etcd-prefix`: with the prefix `/`,
//! the second segment is already a namespace.

use ballast_api::ballast::v1::PrefixUsage;
use ballast_storage::mvcc::View;
use ballast_storage::mvcc::usage::prefix_of;

/// The segments of the longest prefix.
pub(super) const DEPTH: usize = 3;
const DEFAULT_ROOT: &[u8] = b"/registry/";
/// Every API server creates this key below its prefix.
const SYSTEM_NAMESPACE: &[u8] = b"namespaces/kube-system";

/// `rows` and the result are ascending by prefix.
pub(super) fn fold(view: &View, rows: Vec<PrefixUsage>) -> Vec<PrefixUsage> {
    let mut folded = std::collections::BTreeMap::<_, PrefixUsage>::new();
    for row in rows {
        let prefix = row.prefix.slice(..resource_of(view, &row.prefix).len());
        let sum = folded.entry(prefix.clone()).or_default();
        sum.prefix = prefix;
        sum.keys += row.keys;
        sum.revisions += row.revisions;
        sum.bytes += row.bytes;
        sum.live_bytes += row.live_bytes;
        sum.writes += row.writes;
        sum.written_bytes += row.written_bytes;
        sum.merged |= row.merged;
    }
    folded.into_values().collect()
}

fn resource_of<'a>(view: &View, prefix: &'a [u8]) -> &'a [u8] {
    let root = prefix_of(prefix, 0, 1);
    if root != DEFAULT_ROOT && view.usage(&[root, SYSTEM_NAMESPACE].concat(), b"").live == 0 {
        return root;
    }
    // Every API group in a key has a dot, and no resource has one.
    let second = &prefix_of(prefix, 0, 2)[root.len()..];
    let is_group = second.contains(&b'.') || second == b"services/";
    prefix_of(prefix, 0, if is_group { DEPTH } else { 2 })
}
