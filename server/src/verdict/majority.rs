//! Says what a majority is, and which of the members' hashes has one.
//!
//! Promises: a majority decides even against the leader, and a silent member agrees with nobody.
//! Hashes are compared only at equal revision and compact revision.

use ballast_api::MemberId;
use ballast_api::etcdserverpb::HashKvResponse;

/// One member's hash at the revision that all were asked for, or the reason why it gave none.
#[derive(Clone, Debug)]
pub(crate) struct Answer {
    pub(crate) member_id: MemberId,
    pub(crate) hash: Result<HashKvResponse, String>,
}

pub(super) fn is_majority(count: usize, members: usize) -> bool {
    2 * count > members
}

/// The hashes among the answers that were taken at this compact revision.
pub(crate) fn comparable(answers: &[Answer], compact_revision: i64) -> Vec<(MemberId, u32)> {
    let hashes = answers.iter().filter_map(|answer| {
        let theirs = answer.hash.as_ref().ok()?;
        (theirs.compact_revision == compact_revision).then_some((answer.member_id, theirs.hash))
    });
    hashes.collect()
}

/// The hash that a majority of that many members has.
pub(super) fn right_hash(hashes: &[(MemberId, u32)], members: usize) -> Option<u32> {
    let all = || hashes.iter().map(|(_, hash)| *hash);
    all().find(|one| is_majority(all().filter(|hash| hash == one).count(), members))
}

/// For etcd's checks, the members that differ from a majority. None if some differ, and no hash has
/// a majority.
pub(crate) fn corrupt_members(hashes: &[(MemberId, u32)], members: usize) -> Option<Vec<MemberId>> {
    if hashes.iter().all(|(_, hash)| *hash == hashes[0].1) {
        return Some(Vec::new());
    }

    let right = right_hash(hashes, members)?;
    let wrong = hashes.iter().filter(|(_, hash)| *hash != right);
    Some(wrong.map(|(id, _)| *id).collect())
}
