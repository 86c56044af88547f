//! Describes a plan and its outcome, as text and for programs.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use serde_json::{Value, json};

use super::apply::Outcome;
use super::object::Id;
use super::plan::{Left, Plan};
use crate::output::{Output, note, table};

/// The plan's table names this many objects of each kind.
const NAMES_SHOWN: usize = 3;
const TAKEN: &str = "another object has this name now, and is left as it is";
const STATUS: &str = "Status is not restored. A controller that keeps external IDs or progress \
                      there may do its work again; --skip leaves objects out.";

/// Reasons by the names of objects.
type Reasons = BTreeMap<String, String>;

/// What a plan says, in a form that outlives it.
pub(super) struct Report {
    heading: String,
    create: Vec<Id>,
    back: usize,
    existing: usize,
    rebuilt: BTreeMap<String, usize>,
    lost: Reasons,
    remarks: Vec<String>,
    data: Value,
}

impl Report {
    /// `data` says where the objects come from and go to, as `heading` does.
    pub(super) fn new(heading: String, data: Value, plan: &Plan, unreadable: Reasons) -> Self {
        let missing = plan.steps().filter(|step| !step.is_back);
        let mut report = Self {
            heading,
            create: missing.map(|step| step.object.id.clone()).collect(),
            back: plan.steps().filter(|step| step.is_back).count(),
            existing: 0,
            rebuilt: BTreeMap::new(),
            lost: unreadable,
            remarks: plan.remarks.clone(),
            data,
        };
        for (id, left) in &plan.left {
            match left {
                Left::Exists => report.existing += 1,
                Left::Rebuilt => *report.rebuilt.entry(id.kind.clone()).or_default() += 1,
                Left::Taken => drop(report.lost.insert(id.to_string(), TAKEN.to_owned())),
                Left::Later(why) | Left::Lost(why) => {
                    report.lost.insert(id.to_string(), why.clone());
                }
            }
        }
        report
    }

    pub(super) fn question(&self) -> String {
        match self.create.len() {
            0 => "Complete the objects that are back?".to_owned(),
            count => format!("Create {}?", objects(count)),
        }
    }

    pub(super) fn plan(&self) -> Output {
        let mut parts = vec![self.heading.clone()];
        let mut kinds: Vec<(&str, Vec<&str>)> = Vec::new();
        for id in &self.create {
            match kinds.iter_mut().find(|(kind, _)| *kind == id.kind) {
                Some((_, names)) => names.push(&id.name),
                None => kinds.push((&id.kind, vec![&id.name])),
            }
        }
        let rows = kinds.iter().map(|(kind, names)| {
            let mut shown = names[..names.len().min(NAMES_SHOWN)].join(", ");
            if names.len() > NAMES_SHOWN {
                shown += ", ...";
            }
            [(*kind).to_owned(), names.len().to_string(), shown]
        });
        parts.push(if kinds.is_empty() {
            "There is nothing to create.".to_owned()
        } else {
            table(["CREATE", "COUNT", "NAMES"], rows)
        });
        let rebuilt = self.rebuilt.iter().map(|(kind, n)| format!("{kind} ({n})"));
        let rebuilt = rebuilt.collect::<Vec<_>>().join(", ");
        let mut lines = Vec::new();
        if self.back > 0 {
            lines.push(format!("Back from an earlier run: {}.", objects(self.back)));
        }
        if self.existing > 0 {
            lines.push(format!("Never deleted: {}.", objects(self.existing)));
        }
        if !rebuilt.is_empty() {
            lines.push(format!("Left to controllers: {rebuilt}."));
        }
        lines.extend(self.remarks.iter().cloned());
        lines.push(STATUS.to_owned());
        parts.extend(section("Will not come back:", &self.lost));
        parts.push(lines.join("\n"));
        Output::new(parts.join("\n\n"), self.data("create", &self.create))
    }

    /// The result, or an error that names what another run must do.
    pub(super) fn finish(mut self, outcome: Outcome, again: &str) -> Result<Output> {
        let taken = outcome.taken.iter();
        let taken: Reasons = taken.map(|id| (id.to_string(), TAKEN.to_owned())).collect();
        let mut lines = outcome.remarks.clone();
        lines.extend(section("Created by someone else meanwhile:", &taken));
        let created = objects(outcome.created.len());
        let failed = outcome.failed.into_iter();
        let failed = failed.map(|(id, why)| (id.to_string(), why)).collect();
        if let Some(failed) = section("These are missing or incomplete:", &failed) {
            for line in lines.iter().chain([&failed]) {
                note(line);
            }
            bail!("created {created}, but not all; remove the causes above and {again}");
        }
        self.lost.extend(taken);
        self.remarks.extend(outcome.remarks);
        lines.push(match self.lost.len() {
            0 => format!("Created {created}."),
            lost => format!("Created {created}; {lost} did not come back."),
        });
        let data = self.data("created", &outcome.created);
        Ok(Output::new(lines.join("\n"), data))
    }

    fn data(&self, name: &str, ids: &[Id]) -> Value {
        let mut data = self.data.clone();
        data[name] = ids.iter().map(Id::to_string).collect();
        data["alreadyBack"] = json!(self.back);
        data["neverDeleted"] = json!(self.existing);
        data["leftToControllers"] = json!(self.rebuilt);
        data["notComingBack"] = json!(self.lost);
        data["remarks"] = json!(self.remarks);
        data
    }
}

fn objects(count: usize) -> String {
    format!("{count} object{}", if count == 1 { "" } else { "s" })
}

/// Lists names under their reasons, if there are any.
pub(super) fn section(title: &str, reasons: &Reasons) -> Option<String> {
    let mut names = BTreeMap::<&str, String>::new();
    for (name, reason) in reasons {
        *names.entry(reason).or_default() += &format!("\n  {name}");
    }
    let groups = names
        .iter()
        .map(|(why, names)| format!("{names}\n      {why}"));
    (!reasons.is_empty()).then(|| format!("{title}{}", groups.collect::<String>()))
}
