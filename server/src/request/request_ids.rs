//! Hands out the ids by which a proposal is matched with its applied result.

use std::sync::atomic::{AtomicU64, Ordering};

use ballast_api::MemberId;
use ballast_api::etcdserverpb as pb;

/// Request ids that are unique in the cluster: 16 bits of the member id, then a counter with a
/// random start. etcd starts from the time, but a clock that is set back would reuse ids, and a
/// reused id would give a waiting request another request's answer.
#[derive(Debug)]
pub struct RequestIds(AtomicU64);

impl RequestIds {
    pub fn new(member_id: MemberId) -> Self {
        let beginning = rand::random::<u64>() >> 17;
        Self(AtomicU64::new((member_id.0 & 0xffff) << 48 | beginning))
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
        let member = MemberId(0x1_0007);
        let (first, second) = (RequestIds::new(member), RequestIds::new(member));
        let (a, b) = (first.next(), second.next());
        assert_eq!((a >> 48, b >> 48), (7, 7));
        // The two counters start far apart.
        assert!(a.abs_diff(b) > 1 << 20, "{a:x} {b:x}");
        assert_eq!(first.next(), a + 1);
    }
}
