//! Renders the tables of all benchmarks, and compares two stores by medians, spreads and ratios.

use std::collections::BTreeMap;
use std::fmt::{self, Display};

use serde::{Deserialize, Serialize};

use crate::cost::{Cost, MIB};

/// Renders a Markdown table.
pub(crate) fn render<const N: usize>(
    header: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let mut text = format!("| {} |\n{}|\n", header.join(" | "), "|---".repeat(N));
    for row in rows {
        // A cell may quote an error.
        let cells = row.map(|cell| cell.replace('\n', " ").replace('|', "\\|"));
        text += &format!("| {} |\n", cells.join(" | "));
    }
    text
}

/// A cell of the column "rounds passed", from whether each attempt passed. A miss makes it bold.
pub(crate) fn rounds_passed(attempts: impl IntoIterator<Item = bool>) -> String {
    let attempts: Vec<bool> = attempts.into_iter().collect();
    let passed = attempts.iter().filter(|&&passed| passed).count();
    bold_if(
        passed < attempts.len(),
        format!("{passed} of {}", attempts.len()),
    )
}

pub(crate) fn bold_if(missed: bool, cell: String) -> String {
    if missed && !cell.is_empty() {
        format!("**{cell}**")
    } else {
        cell
    }
}

/// A measured quantity. Tables list them in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Metric {
    Throughput,
    /// The rate of background writes during the measurement.
    Writes,
    P50,
    P90,
    P99,
    P999,
    /// The p99.9 during an operation, less the p99.9 before it.
    TailRise,
    Max,
    Failed,
    /// CPU time per 1,000 requests.
    Cpu,
    CpuTotal,
    /// CPU time over the time that passed.
    CpuShare,
    /// The CPU time of one thread, and of its whole process, for each write.
    BusiestThread,
    AllThreads,
    /// Context switches for each write.
    Switches,
    /// Voluntary context switches each second.
    WakeUps,
    Rss,
    IdleRss,
    PeakRss,
    Anonymous,
    Written,
    /// What the whole disk received, for each request.
    DiskWrites,
    WriteRate,
    Seconds,
    /// The longest of several operations.
    Longest,
    /// The share of periodic operations that ended before the next was due.
    InTime,
    File,
    Defragmented,
    DataDirectory,
    /// The p99 of how long after its due time a request was sent.
    Lateness,
    /// The p99 latency during an operation, divided by the p99 before it.
    Rise,
}

impl Metric {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Metric::Throughput => "throughput",
            Metric::Writes => "background writes",
            Metric::P50 => "p50",
            Metric::P90 => "p90",
            Metric::P99 => "p99",
            Metric::P999 => "p99.9",
            Metric::TailRise => "rise of p99.9",
            Metric::Max => "max",
            Metric::Failed => "failed",
            Metric::Cpu | Metric::CpuTotal | Metric::CpuShare => "CPU",
            Metric::BusiestThread => "busiest thread",
            Metric::AllThreads => "all threads",
            Metric::Switches => "context switches",
            Metric::WakeUps => "wake-ups",
            Metric::Rss => "RSS",
            Metric::IdleRss => "idle RSS",
            Metric::PeakRss => "peak RSS",
            Metric::Anonymous => "anonymous memory",
            Metric::Written | Metric::WriteRate => "written",
            Metric::DiskWrites => "sent to the disk",
            Metric::DataDirectory => "data directory",
            Metric::Lateness => "p99 of lateness",
            Metric::Seconds => "time",
            Metric::Longest => "longest",
            Metric::InTime => "ended in time",
            Metric::File => "file",
            Metric::Defragmented => "file, defragmented",
            Metric::Rise => "p99 over quiet p99",
        }
    }

    pub(crate) fn unit(self) -> &'static str {
        match self {
            Metric::Throughput | Metric::Writes | Metric::WakeUps => "/s",
            Metric::P50
            | Metric::P90
            | Metric::P99
            | Metric::P999
            | Metric::TailRise
            | Metric::Max
            | Metric::Lateness => "ms",
            Metric::Failed => "requests",
            Metric::CpuShare => "% of a core",
            Metric::Switches => "per write",
            Metric::WriteRate => "MiB/s",
            Metric::Cpu => "s per 1,000 requests",
            Metric::CpuTotal => "s in total",
            Metric::Rss
            | Metric::IdleRss
            | Metric::PeakRss
            | Metric::Anonymous
            | Metric::File
            | Metric::Defragmented
            | Metric::DataDirectory => "MiB",
            Metric::Written | Metric::DiskWrites => "KiB/op",
            Metric::Seconds | Metric::Longest => "s",
            Metric::InTime => "%",
            Metric::BusiestThread | Metric::AllThreads => "microseconds per write",
            Metric::Rise => "x",
        }
    }
}

/// The named results of one row on one server. A row such as `kube` has several.
pub(crate) type Results = Vec<(&'static str, Samples)>;

/// The values of one workload on one server in one round.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Samples(Vec<(Metric, f64)>);

impl Samples {
    pub(crate) fn set(&mut self, metric: Metric, value: f64) {
        self.0.push((metric, value));
    }

    pub(crate) fn of(metric: Metric, value: f64) -> Self {
        Self(vec![(metric, value)])
    }

    pub(crate) fn get(&self, metric: Metric) -> Option<f64> {
        let found = self.0.iter().find(|(measured, _)| *measured == metric);
        found.map(|(_, value)| *value)
    }

    /// Adds the CPU time and disk writes between two readings, and the memory at the second.
    pub(crate) fn set_costs(
        &mut self,
        before: Cost,
        after: Cost,
        requests: u64,
        per_thousand: bool,
    ) {
        let cpu = after.cpu.saturating_sub(before.cpu).as_secs_f64();
        let thousands = requests as f64 / 1_000.0;
        if per_thousand {
            self.set(Metric::Cpu, cpu / thousands);
        } else {
            self.set(Metric::CpuTotal, cpu);
        }
        self.set(Metric::Rss, after.rss as f64 / MIB);
        let written = after.written.saturating_sub(before.written) as f64 / 1_024.0;
        // Omitted for read workloads, where only background work writes a few bytes.
        if written > requests as f64 / 100.0 {
            self.set(Metric::Written, written / requests as f64);
        }
    }
}

impl Display for Samples {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (metric, value)) in self.0.iter().enumerate() {
            let comma = if at == 0 { "" } else { ", " };
            write!(
                f,
                "{comma}{} {} {}",
                metric.name(),
                figure(*value),
                metric.unit()
            )?;
        }
        Ok(())
    }
}

/// The results of one row: for each round, etcd's and Ballast's.
#[derive(Default)]
pub(crate) struct Table {
    pub rounds: Vec<[Results; 2]>,
    /// The two stores ran at the same time, so a ratio is taken within each round.
    pub together: bool,
}

impl Table {
    /// Renders one line for each metric of each workload. `baseline` names the first store.
    pub(crate) fn markdown(&self, baseline: &str) -> String {
        let mut rows = Vec::new();
        for (workload, metrics) in self.by_workload() {
            for (metric, values) in metrics {
                let [etcd, ballast] = values.each_ref().map(|values| Spread::of(values));
                let ratios = match values {
                    [theirs, ours] if self.together && theirs.len() == ours.len() => {
                        let ratios = ours.iter().zip(theirs).map(|(ours, theirs)| ours / theirs);
                        Spread::of(&ratios.collect::<Vec<_>>())
                    }
                    _ => ballast.divided_by(&etcd),
                };
                rows.push([
                    workload.to_owned(),
                    format!("{} ({})", metric.name(), metric.unit()),
                    etcd.cell(figure),
                    ballast.cell(figure),
                    ratios.cell(ratio),
                ]);
            }
        }
        render(["workload", "metric", baseline, "Ballast", "ratio"], rows)
    }

    /// etcd's values and Ballast's of one metric.
    pub(crate) fn spreads(&self, workload: &str, metric: Metric) -> [Spread; 2] {
        let found = self.by_workload().into_iter().find(|it| it.0 == workload);
        let values = found.and_then(|(_, mut metrics)| metrics.remove(&metric));
        values.unwrap_or_default().map(|values| Spread::of(&values))
    }

    /// Groups the values by workload, in the order in which the workloads ran.
    fn by_workload(&self) -> Vec<(&'static str, ValuesByMetric)> {
        let mut workloads: Vec<(&str, ValuesByMetric)> = Vec::new();
        for (side, results) in self
            .rounds
            .iter()
            .flat_map(|round| round.iter().enumerate())
        {
            for (name, samples) in results {
                let known = workloads.iter().position(|(other, _)| other == name);
                let index = known.unwrap_or_else(|| {
                    workloads.push((name, BTreeMap::new()));
                    workloads.len() - 1
                });
                for &(metric, value) in &samples.0 {
                    workloads[index].1.entry(metric).or_default()[side].push(value);
                }
            }
        }
        workloads
    }
}

/// For each metric, etcd's values and Ballast's.
type ValuesByMetric = BTreeMap<Metric, [Vec<f64>; 2]>;

/// Median, minimum and maximum; NaN if there are no values.
pub(crate) struct Spread {
    pub median: f64,
    pub min: f64,
    pub max: f64,
}

impl Spread {
    pub(crate) fn of(values: &[f64]) -> Self {
        let mut sorted = values.to_vec();
        sorted.sort_by(f64::total_cmp);
        let median = match sorted.len() {
            0 => f64::NAN,
            n if n % 2 == 1 => sorted[n / 2],
            n => f64::midpoint(sorted[n / 2 - 1], sorted[n / 2]),
        };
        let ends = |at: Option<&f64>| at.copied().unwrap_or(f64::NAN);
        Self {
            median,
            min: ends(sorted.first()),
            max: ends(sorted.last()),
        }
    }

    /// The ratio of the medians, and the lowest and highest ratio of any two values.
    pub(crate) fn divided_by(&self, other: &Self) -> Self {
        Self {
            median: self.median / other.median,
            min: self.min / other.max,
            max: self.max / other.min,
        }
    }

    /// Renders `median (min - max)`, or only the median if the values print alike.
    pub(crate) fn cell(&self, format: fn(f64) -> String) -> String {
        if !self.median.is_finite() {
            return String::new();
        }
        let [median, min, max] = [self.median, self.min, self.max].map(format);
        if min == max {
            median
        } else {
            format!("{median} ({min} - {max})")
        }
    }
}

pub(crate) fn ratio(value: f64) -> String {
    if value < 0.005 {
        "<0.01".to_owned()
    } else {
        format!("{value:.2}")
    }
}

/// Formats a value with about three significant digits, or whole with thousands separators.
pub(crate) fn figure(value: f64) -> String {
    match value.abs() {
        v if v >= 1_000.0 => {
            let digits = format!("{value:.0}");
            let mut text = String::new();
            for (at, digit) in digits.chars().enumerate() {
                if at > 0 && (digits.len() - at) % 3 == 0 {
                    text.push(',');
                }
                text.push(digit);
            }
            text
        }
        v if v >= 100.0 => format!("{value:.0}"),
        v if v >= 10.0 => format!("{value:.1}"),
        v if v >= 1.0 => format!("{value:.2}"),
        _ => format!("{value:.3}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_shows_medians_and_ratios_with_their_spread() {
        let put = |value| vec![("put", Samples::of(Metric::Throughput, value))];
        let rounds = [[1_000.0, 3_000.0], [2_000.0, 1_000.0], [1_500.0, 2_100.0]];
        let rounds = rounds.map(|round| round.map(put)).to_vec();
        let text = Table {
            rounds,
            together: false,
        }
        .markdown("etcd");
        let cells = "| 1,500 (1,000 - 2,000) | 2,100 (1,000 - 3,000) | 1.40 (0.50 - 3.00) |\n";
        assert!(text.ends_with(cells), "{text}");
    }

    #[test]
    fn stores_that_ran_together_are_compared_within_each_round() {
        let put = |value| vec![("put", Samples::of(Metric::Cpu, value))];
        let rounds = [[1.0, 1.1], [2.0, 1.8], [4.0, 4.0]];
        let rounds = rounds.map(|round| round.map(put)).to_vec();
        let text = Table {
            rounds,
            together: true,
        }
        .markdown("other");
        assert!(text.ends_with("| 1.00 (0.90 - 1.10) |\n"), "{text}");
    }

    #[test]
    fn a_single_value_has_no_spread_and_no_ratio() {
        let rounds = vec![[vec![], vec![("put", Samples::of(Metric::Cpu, 0.1))]]];
        let text = Table {
            rounds,
            together: false,
        }
        .markdown("etcd");
        let line = "| put | CPU (s per 1,000 requests) |  | 0.100 |  |\n";
        assert!(text.ends_with(line), "{text}");
    }

    #[test]
    fn an_error_stays_in_its_cell() {
        let row = [rounds_passed([true, false]), "a | b\nc".to_owned()];
        assert_eq!(
            render(["passed", "why"], [row]),
            "| passed | why |\n|---|---|\n| **1 of 2** | a \\| b c |\n"
        );
    }

    #[test]
    fn figures_have_three_digits() {
        assert_eq!(figure(1_234_567.8), "1,234,568");
        assert_eq!(figure(123.4), "123");
        assert_eq!(figure(12.34), "12.3");
        assert_eq!(figure(0.0123), "0.012");
    }
}
