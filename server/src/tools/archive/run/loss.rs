//! Tells the members when their store has gone back, and records a person's acceptance of that.
//!
//! A restored store leaves its lineage too, and may keep its cluster ID. To tell the two apart, the
//! archiver has the members remember each timeline that it writes. A disk that is set back still
//! names such a timeline, and a restored directory does not.
//!
//! Promises: the members know of a loss before the new lineage begins. The lineage with the lost
//! writes stays open until a person accepts the loss.

use std::time::Duration;

use anyhow::{Result, ensure};
use ballast_api::ballast::v1::{Loss, Losses, ReportLossRequest, ReportLossResponse, TimelineEnd};
use ballast_archive::catalogue::{Catalogue, Depth, load_timeline};
use ballast_archive::documents::Lineage;
use ballast_archive::records::Record;
use ballast_archive::timeline::Timeline;

use super::compare::position;
use super::looks::LATER_LOOK_INTERVAL;
use super::{Archiver, Tenure};
use crate::tools::archive::source::Source;

/// How often the members are asked while a loss waits for a person.
const ASK_INTERVAL: Duration = Duration::from_secs(2);

impl<S: Source> Archiver<'_, S> {
    /// Reports each open lineage that the store of `own` has left without a restore.
    pub(super) async fn report_losses(&self, catalogue: &Catalogue, own: &Lineage) -> Result<()> {
        let closed = catalogue.closed();
        let mut earlier = catalogue.heads(|timeline| {
            let lineage = &timeline.about.lineage;
            is_earlier(lineage, own) && !closed.contains(lineage)
        });
        if earlier.is_empty() {
            return Ok(());
        }

        // What came before the last lineage that the members remember has been judged already.
        let answer = self.tell(own, Losses::default()).await?;
        let remembered = answer.known.unwrap_or_default().timelines;
        match catalogue.last_lineage_among(&own.cluster_id, &remembered) {
            Some(last) => earlier.retain(|head| head.about.lineage >= last),
            None if answer.began_empty => {}
            None => return Ok(()),
        }

        let mut news = Losses::default();
        for head in earlier.into_iter().rev() {
            let compared = self.compare(head).await?;
            if compared.divergence.is_some() {
                news.losses.push(Loss {
                    seen_revision: compared.tip.position.revision,
                    archive: catalogue.uri.clone(),
                    timeline: head.name().to_string(),
                    own_end: own_end(catalogue, &head.about.lineage, &remembered),
                    ..Loss::default()
                });
            }
        }
        self.tell(own, news).await.map(drop)
    }

    async fn tell(&self, own: &Lineage, news: Losses) -> Result<ReportLossResponse> {
        let request = ReportLossRequest {
            cluster_id: u64::from_str_radix(&own.cluster_id, 16)?,
            news: Some(news),
        };
        self.source.report_loss(request).await
    }
}

impl<S: Source> Tenure<'_, S> {
    /// Has the members remember this timeline, and waits for a person to accept their losses.
    pub(super) async fn follow_losses(&self) -> ! {
        let mut recorded = Vec::new();
        loop {
            // A failure needs no report, because the log reports a failing bucket or store.
            let pause = match self.settle_losses(&mut recorded).await {
                Ok(true) => LATER_LOOK_INTERVAL,
                Ok(false) | Err(_) => ASK_INTERVAL,
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Returns whether every loss is accepted. This tenure is done with those in `recorded`.
    async fn settle_losses(&self, recorded: &mut Vec<Loss>) -> Result<bool> {
        let (archiver, own) = (self.archiver, &self.about.lineage);
        let answer = archiver.tell(own, Losses::default()).await?;
        let Some(known) = answer.known else {
            return Ok(true);
        };
        if !known.timelines.contains(&self.name().to_string()) {
            self.introduce().await?;
        }

        for loss in &known.losses {
            if loss.accepted && !recorded.contains(loss) {
                self.record_acceptance(loss).await?;
                recorded.push(loss.clone());
            }
        }
        Ok(known.losses.iter().all(|loss| loss.accepted))
    }

    /// Has the members remember this timeline, unless they were restored since the tenure began.
    async fn introduce(&self) -> Result<()> {
        let (archiver, own) = (self.archiver, &self.about.lineage);
        let listed = load_timeline(&archiver.archive.bucket, self.name(), Depth::Newest(1)).await?;
        let reached = self.uploaded.borrow().position;
        let fits = match listed.filter(|timeline| timeline.end().is_some()) {
            Some(timeline) => archiver.compare(&timeline).await?.divergence.is_none(),
            None => position(&archiver.follow_from_now().await.0).reaches(reached),
        };
        ensure!(fits, "the store has left the timeline");

        let news = Losses {
            timelines: vec![self.name().to_string()],
            ..Losses::default()
        };
        archiver.tell(own, news).await.map(drop)
    }

    /// Makes this lineage the successor of the one that holds the lost writes.
    async fn record_acceptance(&self, loss: &Loss) -> Result<()> {
        let (bucket, own) = (&self.archiver.archive.bucket, &self.about.lineage);
        let catalogue = Catalogue::load(bucket, Depth::Newest(1)).await?;
        let names = std::slice::from_ref(&loss.timeline);

        if let Some(replaced) = catalogue.last_lineage_among(&own.cluster_id, names)
            && is_earlier(&replaced, own)
            && !catalogue.predecessors(own).contains(&replaced)
        {
            let record = Record::Confirmed {
                successor: own.clone(),
                replaced,
            };
            catalogue.records.add(bucket, &record).await?;
            self.wants_survey.set(true);
            self.wake_upkeep.notify_one();
        }
        Ok(())
    }
}

/// The end of the last timeline that the members remember, of the lineage or else of those that it
/// has replaced. A disk may have been copied before the later timelines and lineages began.
fn own_end(catalogue: &Catalogue, lineage: &Lineage, remembered: &[String]) -> Option<TimelineEnd> {
    let end_if_remembered = |timeline: &Timeline| {
        let name = timeline.name().to_string();
        let end = timeline.end().filter(|_| remembered.contains(&name))?;
        Some(TimelineEnd {
            timeline: name,
            revision: end.position.revision,
            time_ms: end.time.as_millisecond(),
        })
    };

    let predecessors = catalogue.predecessors(lineage);
    let lineages = predecessors.iter().chain([lineage]);
    let timelines = lineages.flat_map(|each| catalogue.timelines_of(each));
    timelines.rev().find_map(end_if_remembered)
}

fn is_earlier(lineage: &Lineage, own: &Lineage) -> bool {
    lineage.cluster_id == own.cluster_id && lineage.generation < own.generation
}
