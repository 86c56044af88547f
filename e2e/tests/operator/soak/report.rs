//! Writes the month's report into the cache, and beside it the logs that explain a failure.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::host::paths;
use ballast_e2e::kubernetes::operator;
use ballast_e2e::markdown::wrap;
use ballast_e2e::progress::say;

use super::journal::day;
use super::verdict::Check;
use super::{DAY_SECS, Phase, Soak, WAIT_FACTOR};

/// On one line, and fit for a table.
fn cell(found: &Result<String>) -> String {
    let text = found
        .as_ref()
        .map_or_else(|it| format!("**FAILED**: {it:#}"), Clone::clone);
    text.replace('\n', " ").replace('|', "\\|")
}

fn alerts(phase: &Phase) -> String {
    match &phase.alerts {
        Ok(alerts) if alerts.is_empty() => "none".to_owned(),
        Ok(alerts) => alerts.join(", "),
        Err(_) => "unknown".to_owned(),
    }
}

pub(super) fn summary(phase: &Phase) -> String {
    let (name, outcome) = (phase.name(), cell(&phase.outcome));
    format!("{name} is over, alerts: {}. {outcome}", alerts(phase))
}

fn overview(soak: &Soak<'_>, phases: &[Phase], checks: &[Check]) -> Result<String> {
    let failed = checks.iter().filter(|(_, found)| found.is_err()).count();
    let facts = soak.journal.facts();
    let mut page = format!(
        "# Soak: {}\n\n",
        if failed == 0 { "passed" } else { "FAILED" }
    );
    page += &wrap(&format!(
        "{failed} of {} checks failed. {:.1} days of {DAY_SECS} s passed, with {} \
         defragmentations. The alerts' waits and windows were divided by {WAIT_FACTOR}; their ages \
         count in those days. The load average on {} cores was {:.1}, and at most {:.1}.",
        checks.len(),
        phases.last().map_or(0.0, |last| last.to) / DAY_SECS as f64,
        facts.defragmentations.len(),
        std::thread::available_parallelism()?,
        facts.load.iter().sum::<f64>() / facts.load.len() as f64,
        facts.load.iter().copied().fold(0.0, f64::max),
    ));
    page += "\n\n| check | found |\n|---|---|\n";
    for (check, found) in checks {
        page += &format!("| {check} | {} |\n", cell(found));
    }
    page += "\n## Events\n\n| day | event | seconds | alerts | outcome |\n|---|---|---|---|---|\n";
    for phase in phases {
        let (day, name, seconds) = (day(phase.from), phase.name(), phase.to - phase.from);
        let (alerts, outcome) = (alerts(phase), cell(&phase.outcome));
        page += &format!("| {day:.1} | {name} | {seconds:.0} | {alerts} | {outcome} |\n");
    }
    Ok(page)
}

/// The cluster's state is deleted with it. A log that cannot be had leaves its error.
fn save_logs(soak: &Soak<'_>, folder: &Path) -> Result<()> {
    fs::create_dir_all(folder)?;
    let operator = format!(
        "logs -n {} deployment/ballast-operator",
        operator::NAMESPACE
    );
    for (name, line) in [
        ("operator", operator.as_str()),
        (
            "store",
            "logs -l ballast.dev/cluster=store --prefix --tail=-1 --ignore-errors",
        ),
        ("tenant", "logs deployment/tenant-apiserver"),
        ("writer", "logs writer"),
        ("events", "get events --sort-by=.metadata.creationTimestamp"),
        ("objects", "get stc,stb,pods,pvc -o yaml"),
    ] {
        let log = soak.store.world.kubectl(line, "");
        let log = log.unwrap_or_else(|error| format!("{error:#}"));
        fs::write(folder.join(format!("{name}.log")), log)?;
    }
    Ok(())
}

/// Fails if a check has.
pub(super) fn publish(soak: &Soak<'_>, phases: &[Phase], checks: &[Check]) -> Result<()> {
    let (overview, cache) = (overview(soak, phases, checks)?, paths::cache()?);
    say(&overview);
    let journal = soak.journal.facts().lines.join("\n");
    let path = cache.join("soak.md");
    fs::write(
        &path,
        format!("{overview}\n## Journal\n\n```text\n{journal}\n```\n"),
    )
    .with_context(|| path.display().to_string())?;
    say(&format!("The report is in {}.", path.display()));

    let failed = checks.iter().filter(|(_, found)| found.is_err());
    let failed: Vec<&str> = failed.map(|(check, _)| *check).collect();
    if !failed.is_empty() {
        save_logs(soak, &cache.join("logs/soak"))?;
    }
    ensure!(
        failed.is_empty(),
        "these do not hold: {}",
        failed.join("; ")
    );
    Ok(())
}
