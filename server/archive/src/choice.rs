//! Describes the histories among which the user must choose, with the flag for each.

use std::fmt;

use jiff::Timestamp;

use crate::catalogue::Catalogue;
use crate::layout::Name;
use crate::timeline::{Moment, Timeline};
use crate::{Error, clock};

#[derive(Debug)]
pub struct Choice {
    question: String,
    pub candidates: Vec<Candidate>,
}

#[derive(Debug)]
pub struct Candidate {
    pub timeline: Name,
    /// Such as "12 keys". The listing does not tell, so a restore fills it in.
    pub contents: Option<String>,
    cluster_id: String,
    from: Timestamp,
    end: Moment,
    reason: String,
}

impl fmt::Display for Choice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. Add one of:", self.question)?;
        for it in &self.candidates {
            let contents = it.contents.as_ref().map(|text| format!("{text}; "));
            write!(
                f,
                "\n  --timeline={}    {}{} to {}, up to revision {} of cluster {} ({})",
                it.timeline,
                contents.unwrap_or_default(),
                clock::round_up(it.from),
                clock::round_up(it.end.time),
                it.end.position.revision,
                it.cluster_id,
                it.reason,
            )?;
        }
        Ok(())
    }
}

impl Catalogue {
    pub fn choice(&self, why: &str, timelines: &[&Timeline]) -> Error {
        self.question(&format!("needs a choice, because {why}"), timelines)
    }

    pub(crate) fn question(&self, question: &str, timelines: &[&Timeline]) -> Error {
        let candidate = |it: &&Timeline| {
            Some(Candidate {
                timeline: it.name(),
                contents: None,
                cluster_id: it.about.lineage.cluster_id.clone(),
                from: it.bases.first().map_or(it.name(), |base| base.name).time,
                end: it.end()?,
                reason: it.about.reason.clone(),
            })
        };
        Error::Choice(Choice {
            question: format!("{} {question}", self.uri),
            candidates: timelines.iter().filter_map(candidate).collect(),
        })
    }
}
