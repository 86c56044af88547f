//! Tests the lessor's deadlines, renewals and checkpoints.

use super::*;

fn lessor() -> Lessor {
    Lessor::new(Some(Duration::from_secs(300)))
}

#[test]
fn a_leased_key_does_not_keep_its_value_in_memory() {
    let lessor = lessor();
    lessor.grant(LeaseId(1), 10).unwrap();
    let key_and_value = Bytes::from(b"keyvalue".to_vec());
    lessor.move_key(&key_and_value.slice(..3), None, Some(LeaseId(1)));
    assert!(key_and_value.is_unique());
}

#[test]
fn a_key_belongs_to_the_lease_that_was_put_last() {
    let lessor = lessor();
    lessor.grant(LeaseId(1), 10).unwrap();
    lessor.grant(LeaseId(2), 10).unwrap();
    let key = Bytes::from_static(b"k");
    lessor.move_key(&key, None, Some(LeaseId(1)));
    lessor.move_key(&key, Some(LeaseId(1)), Some(LeaseId(2)));
    assert_eq!(lessor.keys(LeaseId(1)), Some(vec![]));
    assert_eq!(lessor.keys(LeaseId(2)), Some(vec![key.clone()]));
    lessor.move_key(&key, Some(LeaseId(2)), None);
    assert_eq!(lessor.keys(LeaseId(2)), Some(vec![]));
    assert_eq!(lessor.keys(LeaseId(3)), None);
}

#[test]
fn grant_rejects_a_zero_id_a_huge_ttl_and_a_duplicate() {
    let lessor = lessor();
    assert_eq!(lessor.grant(LeaseId(0), 1), Err(GrantError::ZeroId));
    assert_eq!(
        lessor.grant(LeaseId(1), LEASE_TTL_SECS_MAX + 1),
        Err(GrantError::TtlTooLarge)
    );
    assert!(lessor.grant(LeaseId(1), LEASE_TTL_SECS_MAX).is_ok());
    assert_eq!(lessor.grant(LeaseId(1), 5), Err(GrantError::Exists));
}

#[test]
fn a_leader_times_an_imported_lease_with_a_larger_ttl_than_a_grant_takes() {
    let lessor = lessor();
    let imported = leasepb::Lease {
        id: 1,
        ttl: i64::MAX,
        remaining_ttl: 0,
    };
    lessor.load(vec![imported], Vec::new());

    lessor.promote(1, Duration::from_secs(1));

    assert_eq!(lessor.expired(10), []);
}

#[test]
fn only_a_leader_renews_and_expires() {
    let lessor = lessor();
    lessor.grant(LeaseId(1), 0).unwrap();
    assert_eq!(lessor.renew(LeaseId(1)), Renewal::NotLeading);
    assert!(lessor.expired(10).is_empty());
    lessor.promote(1, Duration::ZERO);
    assert_eq!(lessor.renew(LeaseId(1)), Renewal::Expired);
    assert_eq!(lessor.renew(LeaseId(2)), Renewal::Unknown);
    assert_eq!(lessor.expired(10), [LeaseId(1)]);
    assert!(lessor.expired(10).is_empty(), "not proposed twice at once");
    lessor.demote();
    assert_eq!(lessor.renew(LeaseId(1)), Renewal::NotLeading);
    assert!(lessor.expired(10).is_empty());
}

#[test]
fn a_leader_that_regains_quorum_keeps_only_the_revocations_it_proposed() {
    let lessor = lessor();
    lessor.grant(LeaseId(1), 0).unwrap();
    lessor.grant(LeaseId(2), 0).unwrap();
    lessor.promote(1, Duration::ZERO);
    assert_eq!(lessor.expired(10), [LeaseId(1), LeaseId(2)]);
    assert!(lessor.begin_revoke(LeaseId(1), 1));
    lessor.demote();
    let while_demoted = lessor.begin_revoke(LeaseId(2), 1);
    lessor.promote(1, Duration::from_secs(60));
    // Lease 1's revocation may commit at any moment. Lease 2's was never proposed, so it gets a
    // new deadline.
    assert!(!while_demoted && !lessor.begin_revoke(LeaseId(2), 1));
    assert_eq!(lessor.renew(LeaseId(1)), Renewal::Expired);
    assert_eq!(lessor.renew(LeaseId(2)), Renewal::Renewed(0));
    lessor.demote();
    // In a later term, the earlier proposal has been either applied or dropped from the log.
    lessor.promote(3, Duration::from_secs(60));
    assert_eq!(lessor.renew(LeaseId(1)), Renewal::Renewed(0));
}

#[test]
fn a_renewal_that_a_revocation_has_overtaken_is_refused() {
    let (lessor, id) = (lessor(), LeaseId(1));
    lessor.grant(id, 0).unwrap();
    lessor.promote(1, Duration::ZERO);
    assert!(lessor.begin_revoke(id, 1));

    // For a renewal that read the clock long before it got the lock, the deadline is still ahead.
    let ahead = clock::now() + Duration::from_hours(1);
    lessor.leases.lock().by_id.get_mut(&id).unwrap().deadline = Some(ahead);
    assert_eq!(lessor.renew(id), Renewal::Expired);
}

#[test]
fn a_renewed_lease_is_not_expired_by_its_old_deadline() {
    let lessor = lessor();
    lessor.promote(1, Duration::ZERO);
    lessor.grant(LeaseId(1), 100).unwrap();
    assert_eq!(lessor.renew(LeaseId(1)), Renewal::Renewed(100));
    let info = lessor.describe(LeaseId(1), true).unwrap();
    assert!(
        (98..=100).contains(&info.remaining_secs.unwrap()),
        "{info:?}"
    );
    assert!(lessor.expired(10).is_empty());
}

#[test]
fn promotion_spreads_leases_that_would_expire_together() {
    let lessor = lessor();
    for id in 1..=3000 {
        lessor.grant(LeaseId(id), 1).unwrap();
    }
    lessor.promote(1, Duration::ZERO);
    let leases = lessor.leases.lock();
    let deadlines: Vec<_> = leases
        .by_id
        .values()
        .filter_map(|lease| lease.deadline)
        .collect();
    let first = deadlines.iter().min().unwrap();
    let last = deadlines.iter().max().unwrap();
    assert!(*last - *first > Duration::from_secs(3));
}

#[test]
fn load_restores_the_remaining_ttl() {
    let lessor = lessor();
    lessor.load(
        vec![leasepb::Lease {
            id: 7,
            ttl: 600,
            remaining_ttl: 20,
        }],
        vec![(Bytes::from_static(b"a"), 7), (Bytes::from_static(b"b"), 8)],
    );
    let before_it_leads = lessor.describe(LeaseId(7), false).unwrap();
    assert_eq!(before_it_leads.remaining_secs, None);
    lessor.promote(1, Duration::ZERO);
    let info = lessor.describe(LeaseId(7), true).unwrap();
    assert!(info.remaining_secs.unwrap() <= 20);
    assert_eq!(info.granted_secs, 600);
    assert_eq!(info.keys, vec![Bytes::from_static(b"a")]);
}

/// A leader's lessor whose checkpoints are always due.
fn eager() -> Lessor {
    let lessor = Lessor::new(Some(Duration::ZERO));
    lessor.promote(1, Duration::ZERO);
    lessor
}

#[test]
fn a_checkpoint_records_the_remaining_ttl_and_a_renewal_clears_it() {
    let lessor = eager();
    lessor.grant(LeaseId(1), 600).unwrap();
    // A quarter of the TTL has elapsed.
    lessor.load(
        vec![leasepb::Lease {
            id: 1,
            ttl: 600,
            remaining_ttl: 450,
        }],
        vec![],
    );
    let due = lessor.due_checkpoints(10);
    assert_eq!(due.len(), 1);
    let remaining = due[0].remaining_ttl;
    assert!((449..=450).contains(&remaining), "{remaining}");
    let record = lessor.checkpoint(LeaseId(1), remaining).unwrap();
    assert_eq!((record.ttl, record.remaining_ttl), (600, remaining));

    assert_eq!(lessor.renew(LeaseId(1)), Renewal::Checkpointed);
    let record = lessor.checkpoint(LeaseId(1), 0).unwrap();
    assert_eq!((record.ttl, record.remaining_ttl), (600, 0));
    assert_eq!(lessor.renew(LeaseId(1)), Renewal::Renewed(600));
    let left = lessor
        .describe(LeaseId(1), false)
        .unwrap()
        .remaining_secs
        .unwrap();
    assert!((599..=600).contains(&left), "{left}");
}

/// Otherwise the client would be promised the full TTL, and the checkpoint would then shorten
/// it.
#[test]
fn a_renewal_waits_for_an_in_flight_checkpoint() {
    let lessor = eager();
    for (id, is_lost) in [(1, false), (2, true)] {
        let lease = leasepb::Lease {
            id,
            ttl: 600,
            remaining_ttl: 450,
        };
        lessor.load(vec![lease], vec![]);
        let due = lessor.due_checkpoints(10);
        assert_eq!(due.len(), 1);
        lessor.checkpoint(LeaseId(id), 0).unwrap();
        assert_eq!(lessor.renew(LeaseId(id)), Renewal::Checkpointed);
        if is_lost {
            lessor.checkpoints_lost(&due);
        } else {
            lessor
                .checkpoint(LeaseId(id), due[0].remaining_ttl)
                .unwrap();
            assert_eq!(lessor.renew(LeaseId(id)), Renewal::Checkpointed);
            lessor.checkpoint(LeaseId(id), 0).unwrap();
        }
        assert_eq!(lessor.renew(LeaseId(id)), Renewal::Renewed(600));
        lessor.remove(LeaseId(id));
    }
}

#[test]
fn checkpoints_need_a_long_lease_a_leader_and_an_interval() {
    for interval in [None, Some(Duration::from_secs(300))] {
        let lessor = Lessor::new(interval);
        lessor.promote(1, Duration::ZERO);
        lessor.grant(LeaseId(1), 300).unwrap();
        lessor.grant(LeaseId(2), 600).unwrap();
        let planned = lessor.leases.lock().checkpoints.len();
        assert_eq!(planned, usize::from(interval.is_some()));
        lessor.demote();
        assert_eq!(lessor.leases.lock().checkpoints.len(), 0);
        assert!(lessor.due_checkpoints(10).is_empty());
    }
}

#[test]
fn timers_of_removed_leases_do_not_accumulate() {
    let lessor = eager();
    for id in 1..=20_000 {
        lessor.grant(LeaseId(id), LEASE_TTL_SECS_MAX).unwrap();
        lessor.checkpoint(LeaseId(id), 0);
        lessor.remove(LeaseId(id));
    }
    let leases = lessor.leases.lock();
    assert!(leases.expiries.len() <= 2 * STALE_TIMERS_MAX);
    assert!(leases.checkpoints.len() <= 2 * STALE_TIMERS_MAX);
}
