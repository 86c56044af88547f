//! Describes the timelines among which the user must choose, with the flag for each.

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
        for candidate in &self.candidates {
            let contents = candidate.contents.as_ref().map(|text| format!("{text}; "));
            write!(
                f,
                "\n  --timeline={}    {}{} to {}, up to revision {} of cluster {} ({})",
                candidate.timeline,
                contents.unwrap_or_default(),
                clock::round_up(candidate.from),
                clock::round_up(candidate.end.time),
                candidate.end.position.revision,
                candidate.cluster_id,
                candidate.reason,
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
        let candidate = |timeline: &&Timeline| {
            Some(Candidate {
                timeline: timeline.name(),
                contents: None,
                cluster_id: timeline.about.lineage.cluster_id.clone(),
                from: timeline
                    .bases
                    .first()
                    .map_or(timeline.name(), |base| base.name)
                    .time,
                end: timeline.end()?,
                reason: timeline.about.reason.clone(),
            })
        };
        Error::Choice(Choice {
            question: format!("{} {question}", self.uri),
            candidates: timelines.iter().filter_map(candidate).collect(),
        })
    }
}
