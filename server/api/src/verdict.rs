//! Reads the verdict that a data mismatch holds, for members, tools and the operator alike.
//!
//! Not here: reaching a verdict, which only members do, and its wording (`ballast_text::mismatch`).

use crate::MemberId;
use crate::ballast::v1::Mismatch;
use crate::ballast::v1::mismatch::Kind;

impl Mismatch {
    /// Whether the verdict is that this member's data is wrong.
    pub fn blames(&self, member: MemberId) -> bool {
        let wrong = self.wrong.as_ref();
        !self.undecided && wrong.is_some_and(|side| side.member_id == member.0)
    }

    /// Whether a majority has decided against the wrong side. A verdict that release 0.4.0 has
    /// stored rests on votes only where the content alone differs.
    pub fn is_outvoted(&self) -> bool {
        !self.undecided && (self.by_majority || self.kind() == Kind::Content)
    }
}
