//! Runs `e2e/go/writer` in a pod that mounts the store's client Secret, and reads its findings.

use std::fmt;

use anyhow::{Result, ensure};
use ballast_e2e::suites::is_long;
use serde::Deserialize;

use super::store::Store;
use super::world::{list, text, until};

/// A gap between acknowledged writes must be shorter than this in the long run, which has the
/// machine to itself.
pub(crate) const GAP_SECONDS_MAX: f64 = 2.5;
/// The bound of the other runs, which share two cores with a second suite.
const LOADED_GAP_SECONDS_MAX: f64 = 15.0;

const POD: &str = r"
apiVersion: v1
kind: Pod
metadata: {name: writer}
spec:
  restartPolicy: Never
  containers:
    - name: writer
      image: ballast.dev/e2e/writer:1
      imagePullPolicy: Never
      resources: {requests: {cpu: 50m}}
      args: [/store]
      volumeMounts: [{name: store, mountPath: /store}]
  volumes: [{name: store, secret: {secretName: store-client}}]
";

pub(crate) struct Writer<'a>(&'a Store<'a>);

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Report {
    acknowledged: u64,
    failed: u64,
    #[serde(default)]
    gap_seconds: Vec<f64>,
    last_error: String,
    watches: u64,
    refused_watches: u64,
}

impl<'a> Writer<'a> {
    pub(crate) fn start(store: &'a Store<'a>) -> Result<Self> {
        store.apply(POD)?;
        let writer = Self(store);
        writer.report()?;
        Ok(writer)
    }

    /// What happened since the last report. It waits for further writes, so that no gap is open.
    /// Fails if a watch reached a learner, of which every repair and scale-up has one.
    pub(crate) fn report(&self) -> Result<Report> {
        let mut total = Report::default();
        let mut at_first = None;
        until("writes are acknowledged", || {
            let part: Report =
                serde_json::from_value(self.0.get("pods/writer:8080/proxy/report")?)?;
            total.acknowledged += part.acknowledged;
            total.failed += part.failed;
            total.watches += part.watches;
            total.refused_watches += part.refused_watches;
            total.gap_seconds.extend(part.gap_seconds);
            if part.failed > 0 {
                total.last_error = part.last_error;
            }
            ensure!(
                total.acknowledged > *at_first.get_or_insert(total.acknowledged)
                    && part.failed == 0
                    && total.watches > 0,
                "{total}"
            );
            Ok(())
        })?;
        ensure!(
            total.refused_watches == 0,
            "the published endpoints led {} watches to a learner",
            total.refused_watches
        );
        Ok(total)
    }

    /// Checks that every endpoint has every acknowledged write, all from one cluster.
    pub(crate) fn verify(&self) -> Result<()> {
        let status = self.0.status()?;
        let verdict = until("the writer reads from all endpoints", || {
            let verdict = self.0.get("pods/writer:8080/proxy/verify")?;
            ensure!(verdict["endpoints"] == list(&status["endpoints"]).len());
            Ok(verdict)
        })?;
        let lost = list(&verdict["lost"]);
        ensure!(
            lost.is_empty(),
            "{} writes are lost, such as {}",
            lost.len(),
            lost[0]
        );
        let id = u64::from_str_radix(text(&status["clusterID"]), 16)?;
        ensure!(
            list(&verdict["clusterIds"]) == [id],
            "the cluster ID is {id}: {verdict}"
        );
        self.0.say(&format!(
            "all {} acknowledged writes are on {} endpoints",
            verdict["checked"], verdict["endpoints"]
        ));
        Ok(())
    }
}

impl Report {
    /// Only the long run bounds the number of gaps: a loaded machine causes short ones by itself.
    pub(crate) fn is_within_bound(&self, gaps_max: usize) -> bool {
        let all_below = |bound| self.gap_seconds.iter().all(|gap| *gap < bound);
        if is_long() {
            self.gap_seconds.len() <= gaps_max && all_below(GAP_SECONDS_MAX)
        } else {
            all_below(LOADED_GAP_SECONDS_MAX)
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:>6} writes, gaps {:.2?} s",
            self.acknowledged, self.gap_seconds
        )?;
        if self.failed > 0 {
            write!(f, ", {} failed ({:.90})", self.failed, self.last_error)?;
        }
        Ok(())
    }
}
