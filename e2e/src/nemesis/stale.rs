//! Checks serializable reads, which porcupine does not cover.

use ballast_testkit::oracles::Kv;
use ballast_testkit::oracles::reference::{Reference, within};

use super::record::{Kind, Op};

/// Checks that each serializable read matches the store at the revision in its header.
pub fn serializable(ops: &[Op], reference: &Reference) -> Vec<String> {
    let mut violations = Vec::new();
    for op in ops.iter().filter(|op| op.known && op.kind == Kind::Stale) {
        let Some(state) = reference.at(op.revision) else {
            violations.push(format!(
                "a serializable read of revision {}, the head is {}",
                op.revision,
                reference.head()
            ));
            continue;
        };
        let expected: Vec<&Kv> = state
            .values()
            .filter(|kv| within(&kv.key, &op.key, &op.end))
            .collect();
        if expected != op.kvs.iter().collect::<Vec<_>>() {
            violations.push(format!(
                "a serializable read on member {} at revision {}: {:?}, expected {expected:?}",
                op.member, op.revision, op.kvs
            ));
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use ballast_testkit::oracles::Event;

    use super::*;

    #[test]
    fn a_read_that_contradicts_its_revision_is_a_violation() {
        let mut reference = Reference::default();
        let first = Event::put("k/1", "1", 2, None);
        reference.add(2, std::slice::from_ref(&first));
        reference.add(3, &[Event::put("k/1", "2", 3, Some(&first))]);
        let mut op = Op::new(0, 0, Kind::Stale, "k/1");
        op.known = true;
        op.revision = 2;
        op.kvs = vec![first.kv];
        assert!(serializable(std::slice::from_ref(&op), &reference).is_empty());
        op.revision = 3;
        assert_eq!(serializable(std::slice::from_ref(&op), &reference).len(), 1);
        op.revision = 4;
        assert_eq!(serializable(&[op], &reference).len(), 1);
    }
}
