//! Decides whether a store carried a run, and whether the run shows anything at all.

use serde::{Deserialize, Serialize};

use crate::table::{figure, rounds_passed};

/// The p99 at which etcd warns of a slow request, in milliseconds.
pub(super) const P99_MAX: f64 = 100.0;
pub(super) const SLOWEST_MAX: f64 = 1_000.0;
/// Beyond these the generator may have been the bottleneck.
const GENERATOR_CPU_MAX: f64 = 80.0;
const LATENESS_MAX: f64 = 5.0;

/// The figures by which a run is judged. Times are in milliseconds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Verdict {
    /// The p99 of writes, of reads, and of events.
    pub(super) p99: [f64; 3],
    pub(super) slowest: f64,
    /// Failed requests, wrong events, and a store that fell behind.
    pub(super) faults: Vec<String>,
    pub(super) compaction_overran: bool,
    /// In percent of a core.
    pub(super) generator_cpu: f64,
    /// The p99 of how late the generator sent.
    pub(super) lateness: f64,
    /// In a ladder, the void runs of the same step before this one.
    #[serde(default)]
    pub(super) earlier: Vec<Verdict>,
}

impl Verdict {
    pub(super) fn worst_p99(&self) -> f64 {
        self.p99.into_iter().fold(0.0, f64::max)
    }

    /// Why the run shows nothing, if that is so.
    pub(super) fn void(&self) -> Option<String> {
        if self.generator_cpu > GENERATOR_CPU_MAX {
            return Some(format!(
                "the generator used {:.0}% of a core",
                self.generator_cpu
            ));
        }
        (self.lateness > LATENESS_MAX).then(|| {
            format!(
                "the generator sent {} ms late at p99",
                figure(self.lateness)
            )
        })
    }

    /// The conditions that the store missed, with this bound on p99.
    pub(super) fn misses(&self, p99_max: f64) -> Vec<String> {
        let mut misses = self.faults.clone();
        for (what, p99) in ["writes", "reads", "events"].into_iter().zip(self.p99) {
            if p99 > p99_max {
                misses.push(format!("p99 of {what}"));
            }
        }
        if self.slowest > SLOWEST_MAX {
            misses.push("slowest request".to_owned());
        }
        if self.compaction_overran {
            misses.push("the compaction did not end in time".to_owned());
        }
        misses
    }

    pub(super) fn passes(&self, p99_max: f64) -> bool {
        self.void().is_none() && self.misses(p99_max).is_empty()
    }
}

/// The cells "rounds passed" and "missed" for all attempts of one store. Each miss is named once.
pub(super) fn tally<'a>(attempts: impl Iterator<Item = &'a Verdict> + Clone) -> [String; 2] {
    let mut missed = Vec::new();
    for verdict in attempts.clone() {
        let misses = match verdict.void() {
            // No table has the figures of a void run.
            Some(_) => vec![format!(
                "void, with a p99 of {} ms",
                figure(verdict.worst_p99())
            )],
            None => verdict.misses(P99_MAX),
        };
        for miss in misses.into_iter().chain(verdict.faults.clone()) {
            if !missed.contains(&miss) {
                missed.push(miss);
            }
        }
    }
    [
        rounds_passed(attempts.map(|verdict| verdict.passes(P99_MAX))),
        missed.join("; "),
    ]
}

impl std::fmt::Display for Verdict {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let misses = self.misses(P99_MAX).join("; ");
        match self.void() {
            Some(reason) if misses.is_empty() => write!(f, "is void: {reason}"),
            Some(reason) => write!(f, "is void: {reason}; {misses}"),
            None if misses.is_empty() => f.write_str("passes"),
            None => write!(f, "fails: {misses}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at_every_bound_but(change: fn(&mut Verdict)) -> Verdict {
        let mut verdict = Verdict {
            p99: [100.0; 3],
            slowest: 1_000.0,
            generator_cpu: 80.0,
            lateness: 5.0,
            ..Verdict::default()
        };
        change(&mut verdict);
        verdict
    }

    #[test]
    fn a_run_at_every_bound_passes_but_not_a_stricter_one() {
        let verdict = at_every_bound_but(|_| ());
        assert!(verdict.passes(P99_MAX) && !verdict.passes(25.0));
    }

    #[test]
    fn each_condition_fails_a_run_by_itself() {
        let changes: [fn(&mut Verdict); 6] = [
            |verdict| verdict.p99[0] += 1.0,
            |verdict| verdict.p99[1] += 1.0,
            |verdict| verdict.p99[2] += 1.0,
            |verdict| verdict.slowest += 1.0,
            |verdict| verdict.faults.push("an event is missing".to_owned()),
            |verdict| verdict.compaction_overran = true,
        ];
        for verdict in changes.map(at_every_bound_but) {
            assert_eq!(verdict.misses(P99_MAX).len(), 1, "{verdict:?}");
            assert!(verdict.to_string().starts_with("fails: "), "{verdict}");
        }
    }

    #[test]
    fn failed_and_void_runs_count_as_attempts() {
        let changes: [fn(&mut Verdict); 4] = [
            |_| (),
            |verdict| verdict.p99[0] += 1.0,
            |verdict| verdict.p99[0] += 2.0,
            |verdict| verdict.lateness += 1.0,
        ];
        assert_eq!(
            tally(changes.map(at_every_bound_but).iter()),
            ["**1 of 4**", "p99 of writes; void, with a p99 of 100 ms"]
        );
    }

    #[test]
    fn a_busy_or_late_generator_voids_a_run() {
        let changes: [fn(&mut Verdict); 2] = [
            |verdict| verdict.generator_cpu += 1.0,
            |verdict| verdict.lateness += 1.0,
        ];
        for verdict in changes.map(at_every_bound_but) {
            assert!(
                verdict.void().is_some() && !verdict.passes(P99_MAX),
                "{verdict:?}"
            );
        }
    }
}
