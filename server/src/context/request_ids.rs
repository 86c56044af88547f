//! Hands out the ids by which a proposal is matched with its applied result.

use std::sync::atomic::{AtomicU64, Ordering};

use ballast_api::etcdserverpb as pb;

/// Ids of requests, unique in the cluster: member, a random beginning, counter. etcd begins with the time; but a clock that was set back would
/// give out ids anew that stand in the log already, and who waits for such a one would be answered for another.
#[derive(Debug)]
pub struct RequestIds(AtomicU64);

impl RequestIds {
    pub fn new(member_id: u64) -> Self {
        let beginning = rand::random::<u64>() >> 17;
        Self(AtomicU64::new((member_id & 0xffff) << 48 | beginning))
    }

    pub fn next(&self) -> u64 {
        self.0.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub fn header(&self) -> pb::RequestHeader {
        pb::RequestHeader {
            id: self.next(),
            ..Default::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_of_two_runs_of_a_member_are_not_the_same_whatever_the_clock_says() {
        let (first, second) = (RequestIds::new(0x1_0007), RequestIds::new(0x1_0007));
        let (a, b) = (first.next(), second.next());
        assert_eq!((a >> 48, b >> 48), (7, 7));
        // Neither reaches the other's within any number of requests that a run has.
        assert!(a.abs_diff(b) > 1 << 20, "{a:x} {b:x}");
        assert_eq!(first.next(), a + 1);
    }
}
