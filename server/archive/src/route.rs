//! Chooses the timeline, the base and the segments that a restore needs, from the listing alone.
//!
//! Promises: a point that cannot be reached is refused before anything is downloaded, with its
//! cause and the nearest points that can. Where two lineages fit, the user chooses.

use jiff::Timestamp;

use crate::catalogue::Catalogue;
use crate::documents::BaseDocument;
use crate::keys::Keys;
use crate::layout::{Name, SegmentName, Writer};
use crate::point::Point;
use crate::timeline::{Moment, Stretch, Timeline};
use crate::{Error, clock};

/// What the user asks for.
#[derive(Clone, Copy, Debug)]
pub struct Wish {
    pub point: Point,
    pub timeline: Option<Name>,
    pub writer: Option<Writer>,
}

/// A point with `latest` fixed, so that damage found later cannot move it.
#[derive(Clone, Copy, Debug)]
pub enum Goal {
    Time(Timestamp),
    Revision(i64),
    Moment(Moment),
}

impl Goal {
    /// `latest` has none until a timeline is chosen.
    pub fn of(point: Point) -> Option<Self> {
        match point {
            Point::Latest => None,
            Point::Time(time) => Some(Self::Time(time)),
            Point::Revision(revision) => Some(Self::Revision(revision)),
        }
    }

    pub(crate) fn is_within(self, Stretch { start, end }: Stretch) -> bool {
        match self {
            Self::Time(time) => (start.time..=clock::round_up(end.time)).contains(&time),
            Self::Revision(revision) => {
                (start.position.revision..=end.position.revision).contains(&revision)
            }
            Self::Moment(goal) => {
                goal.position.reaches(start.position) && end.position.reaches(goal.position)
            }
        }
    }

    fn is_after(self, moment: Moment) -> bool {
        match self {
            Self::Time(time) => time >= moment.time,
            Self::Revision(revision) => revision >= moment.position.revision,
            Self::Moment(goal) => goal.time >= moment.time,
        }
    }
}

/// A base, and all segments that follow from it.
#[derive(Clone, Debug)]
pub struct Route {
    pub base: BaseDocument,
    pub segments: Vec<SegmentName>,
}

impl Route {
    /// None unless the segments lead from `base` to `goal`.
    pub fn from_base(timeline: &Timeline, base: &BaseDocument, goal: Goal) -> Option<Self> {
        let mut segments = Vec::new();
        let stretch = timeline.follow(base, |segment| segments.push(*segment));
        let base = base.clone();
        goal.is_within(stretch).then_some(Self { base, segments })
    }

    /// The route from the newest base that `keys` can open.
    pub fn shortest(timeline: &Timeline, goal: Goal, keys: &Keys) -> Option<Self> {
        let bases = timeline.bases.iter().rev();
        let mut usable =
            bases.filter(|base| goal.is_after(Moment::of(base)) && keys.can_open(&base.keys));
        usable.find_map(|base| Self::from_base(timeline, base, goal))
    }
}

impl Catalogue {
    /// Returns the part of the archive that a wish concerns, and the goal in it.
    pub fn aim(&self, wish: Wish) -> Result<(Timeline, Goal), Error> {
        let named = wish.timeline.map(|name| {
            let missing = || self.question(&format!("has no timeline {name}"), &self.in_order());
            self.timeline(name).ok_or_else(missing)
        });
        let goal = Goal::of(wish.point);
        let mut timeline = match (named.transpose()?, goal) {
            (Some(named), _) => named,
            (None, None) => self.latest()?,
            (None, Some(goal)) => {
                let unreachable = || self.unreachable(goal, None, &Keys::default(), None);
                self.covering(goal)?.ok_or_else(unreachable)?
            }
        }
        .clone();
        let name = timeline.name();
        if let Some(writer) = wish.writer.filter(|writer| !timeline.keep_writer(*writer)) {
            let why = format!("writer {writer} wrote nothing to timeline {name}");
            return Err(Error::Refused(why));
        }
        let goal = goal.or_else(|| timeline.end().map(Goal::Moment));
        let goal = goal.ok_or_else(|| Error::Refused(format!("timeline {name} is empty")))?;
        Ok((timeline, goal))
    }

    /// Explains why no route leads to `goal`. `searched` is what is left of the chosen timeline,
    /// and `found` the damage that made it less.
    pub fn unreachable(
        &self,
        goal: Goal,
        searched: Option<&Timeline>,
        keys: &Keys,
        found: Option<&Error>,
    ) -> Error {
        let timelines = || {
            let all = self.timelines.iter();
            all.map(|listed| {
                searched
                    .filter(|own| own.name() == listed.name())
                    .unwrap_or(listed)
            })
        };
        let locked = searched.filter(|_| found.is_none()).and_then(|timeline| {
            let mut bases = timeline
                .bases
                .iter()
                .rev()
                .filter(|base| !keys.can_open(&base.keys));
            bases.find(|base| Route::from_base(timeline, base, goal).is_some())
        });
        if let Some(base) = locked {
            return self.locked(base, keys);
        }
        let mut stretches: Vec<_> = timelines()
            .flat_map(|timeline| {
                timeline
                    .stretches()
                    .into_iter()
                    .map(move |stretch| (timeline, stretch))
            })
            .collect();
        stretches.sort_by_key(|(_, stretch)| stretch.end.time);
        let before = stretches
            .iter()
            .rfind(|(_, stretch)| goal.is_after(stretch.end));
        let after = stretches
            .iter()
            .find(|(_, stretch)| !goal.is_after(stretch.start));
        let cause = match (found, before, after) {
            (Some(found), ..) => found.to_string(),
            (None, Some((timeline, stretch)), after) => timeline
                .hole_after(stretch.end)
                .unwrap_or_else(|| match after {
                    Some((next, _)) if next.name() != timeline.name() => {
                        format!("it lies in a gap ({})", next.about.reason)
                    }
                    Some(_) => {
                        "it lies between two base snapshots, without their segments".to_owned()
                    }
                    None => "it is after the archive's end".to_owned(),
                }),
            (None, None, Some(_)) => "it is before the archive's oldest base snapshot".to_owned(),
            (None, None, None) => "no base snapshot leads to it".to_owned(),
        };
        let point = match goal {
            Goal::Time(time) => Point::Time(time),
            Goal::Revision(revision) => Point::Revision(revision),
            Goal::Moment(_) => Point::Latest,
        };
        let causes = [vec![cause], self.problems()].concat().join("; ");
        let mut text = format!("cannot restore {} to {point}: {causes}.", self.uri);
        if let Some((_, stretch)) = before {
            let interval = stretch.interval();
            text += &nearest_point("before", interval.to, interval.to_revision);
        }
        if let Some((_, stretch)) = after {
            let interval = stretch.interval();
            text += &nearest_point("after", interval.from, interval.from_revision);
        }
        Error::Refused(text)
    }

    /// Names the key that a base needs.
    pub fn locked(&self, base: &BaseDocument, keys: &Keys) -> Error {
        let given = if keys.encrypts() {
            "it is encrypted to none of the given keys"
        } else {
            "it is encrypted, and no key was given"
        };
        let needed = base.keys.join(" or ");
        let timelines = self.timelines_of(&base.lineage);
        let opened = timelines.iter().rev().find_map(|timeline| {
            let base = timeline
                .bases
                .iter()
                .rfind(|base| keys.can_open(&base.keys))?;
            let is_last = timeline.bases.last()?.name == base.name;
            let last = timeline.follow(base, |_| ()).end;
            let end = if is_last { last } else { Moment::of(base) };
            Some(format!(
                ".\nThe newest point that opens without it: --timeline={} --at=revision:{} ({})",
                timeline.name(),
                end.position.revision,
                clock::round_up(end.time)
            ))
        });
        let opened = opened.unwrap_or_default();
        Error::Key {
            uri: format!("base {} of {}", base.name, self.uri),
            why: format!("{given}; --identity must hold the secret key of {needed}{opened}"),
        }
    }
}

/// The line that offers a point on one `side` of a goal that cannot be reached.
fn nearest_point(side: &str, time: Timestamp, revision: i64) -> String {
    format!("\nThe nearest point {side} it: --at={time} (revision {revision})")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{catalogue, name, segment, timeline};

    /// The revision of the base that a restore begins with.
    fn plan(catalogue: &Catalogue, point: Point) -> Result<i64, String> {
        let (keys, timeline, writer) = (Keys::default(), None, None);
        let aimed = catalogue.aim(Wish {
            point,
            timeline,
            writer,
        });
        let (timeline, goal) = aimed.map_err(|error| error.to_string())?;
        let route =
            Route::shortest(&timeline, goal, &keys).map(|route| route.base.position.revision);
        route.ok_or_else(|| {
            catalogue
                .unreachable(goal, Some(&timeline), &keys, None)
                .to_string()
        })
    }

    #[track_caller]
    fn refused(catalogue: &Catalogue, point: Point, parts: &[&str]) {
        let error = plan(catalogue, point).unwrap_err();
        assert!(parts.iter().all(|part| error.contains(part)), "{error}");
    }

    #[test]
    fn a_point_outside_the_archive_is_refused_with_the_nearest_ones() {
        let archive = catalogue([timeline(0, 100, &[10, 50]), timeline(200, 300, &[201])]);
        let at = |second| Point::Time(name(second).time);
        for (point, base) in [
            (at(49), 10),
            (Point::Revision(50), 50),
            (Point::Latest, 201),
        ] {
            assert_eq!(plan(&archive, point), Ok(base));
        }
        refused(
            &archive,
            at(9),
            &["before the archive's oldest", "(revision 10)"],
        );
        refused(
            &archive,
            at(150),
            &["gap", "(revision 100)", "(revision 201)"],
        );
        refused(
            &archive,
            Point::Revision(301),
            &["after the archive's end", "(revision 300)"],
        );
    }

    #[test]
    fn latest_never_stops_at_a_missing_segment_in_silence() {
        let mut broken = timeline(0, 100, &[10]);
        broken.forget(&segment(70, 75, 0).key(name(0)));
        let parts = ["missing", "revisions 71 to 75", "(revision 70)"];
        refused(&catalogue([broken]), Point::Latest, &parts);
    }

    #[test]
    fn a_base_that_the_keys_cannot_open_names_its_key() {
        let mut locked = timeline(0, 100, &[10]);
        locked.bases[0].keys = vec!["age1other".to_owned()];
        refused(
            &catalogue([locked]),
            Point::Latest,
            &["no key was given", "age1other"],
        );
    }
}
