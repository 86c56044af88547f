//! Finds out whether a store runs, or asks for, a release below the floor.
//!
//! What a member reports counts first, then what the status has recorded of it, and last the tag of
//! its image, which may be any text. A member of which nothing is known is not older.
//!
//! What the operator does about an older store is in the planner.

use ballast_text::release::is_below_floor;

use super::{Slot, View};
use crate::cluster::version::image_tag;
use crate::crd::StoreClusterStatus;

impl View {
    /// The lowest release below the floor that a member's pod runs, even one that is stopping.
    pub fn older_release(&self) -> Option<&str> {
        let slots = self.slots.values();
        slots.filter_map(|slot| self.older_release_of(slot)).min()
    }

    fn older_release_of<'a>(&'a self, slot: &'a Slot) -> Option<&'a str> {
        let image = &slot.pod.as_ref()?.image;
        if let Some(report) = slot.report() {
            return is_below_floor(&report.release).then_some(&report.release);
        }

        let recorded = self.recorded_release(slot);
        let release = recorded.or_else(|| image_tag(image))?;
        (is_below_floor(release) && !self.has_run_newer_release(image)).then_some(release)
    }

    /// The tag of the spec's image, if it names a release below the floor.
    pub fn refused_release(&self) -> Option<&str> {
        let image = &self.desired.image;
        image_tag(image).filter(|tag| is_below_floor(tag) && !self.has_run_newer_release(image))
    }

    /// The release that the slot's member last reported. None unless the status has also recorded
    /// the image of its pod, which may otherwise have been replaced since.
    pub fn recorded_release(&self, slot: &Slot) -> Option<&str> {
        let status = &self.last_status;
        if status.image.as_ref() != Some(&slot.pod.as_ref()?.image) {
            return None;
        }

        let name = self.name(slot);
        let member = status.members.iter().find(|member| member.name == name)?;
        member.release.as_deref()
    }

    /// Whether members have shown that this image is not below the floor, whatever its tag says.
    fn has_run_newer_release(&self, image: &str) -> bool {
        let shows_it = |slot: &Slot| {
            let reported = slot.report().map(|report| report.release.as_str());
            let release = reported.or_else(|| self.recorded_release(slot));
            slot.pod.as_ref().is_some_and(|pod| pod.image == image)
                && release.is_some_and(|release| !is_below_floor(release))
        };

        // `View::new` has dropped the stable inputs of an older release.
        stable_image(&self.last_status) == Some(image) || self.slots.values().any(shows_it)
    }
}

/// Whether the status shows that the members last ran a release below the floor.
pub fn has_run_older_release(status: &StoreClusterStatus) -> bool {
    if recorded_releases(status).next().is_some() {
        return recorded_releases(status).any(is_below_floor);
    }

    // Older operators recorded no release for a member of 0.1.0.
    let tag = stable_image(status).and_then(image_tag);
    tag.is_some_and(is_below_floor)
}

/// The image that all members last ran.
fn stable_image(status: &StoreClusterStatus) -> Option<&str> {
    status.stable_inputs.as_ref()?["image"].as_str()
}

fn recorded_releases(status: &StoreClusterStatus) -> impl Iterator<Item = &str> {
    (status.members.iter()).filter_map(|member| member.release.as_deref())
}
