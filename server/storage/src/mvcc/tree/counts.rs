//! The sums that the tree keeps for each subtree.

use std::ops::{AddAssign, SubAssign};

/// Distinguishes live entries from those kept only as history, and measures them.
pub trait Live {
    fn is_live(&self) -> bool;

    /// Whether a compaction may find garbage in this entry.
    fn has_history(&self) -> bool {
        !self.is_live()
    }

    /// Called on every write, so it must not visit each record.
    fn size(&self) -> Size {
        Size::default()
    }
}

/// The records of one entry.
#[derive(Clone, Copy, Debug, Default)]
pub struct Size {
    pub records: u32,
    pub bytes: u64,
    /// The bytes of the current record; 0 if the entry is not live.
    pub live_bytes: u64,
}

/// Sums over a set of entries. The fields of [`Size`] are inline, which saves its padding.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub all: u32,
    pub live: u32,
    pub with_history: u32,
    pub records: u32,
    pub bytes: u64,
    pub live_bytes: u64,
}

pub(crate) fn count_of<V: Live>(value: &V) -> Counts {
    let size = value.size();
    Counts {
        all: 1,
        live: u32::from(value.is_live()),
        with_history: u32::from(value.has_history()),
        records: size.records,
        bytes: size.bytes,
        live_bytes: size.live_bytes,
    }
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        self.all += other.all;
        self.live += other.live;
        self.with_history += other.with_history;
        self.records += other.records;
        self.bytes += other.bytes;
        self.live_bytes += other.live_bytes;
    }
}

impl SubAssign for Counts {
    fn sub_assign(&mut self, other: Self) {
        self.all -= other.all;
        self.live -= other.live;
        self.with_history -= other.with_history;
        self.records -= other.records;
        self.bytes -= other.bytes;
        self.live_bytes -= other.live_bytes;
    }
}
