//! Turns what the members find slow into reasons, for the Slow condition and for the plugin.

use ballast_api::ballast::v1::slowness::Cause;
pub use ballast_text::slow::Finding;

use super::MemberReport;
use crate::crd::conditions::reason;

/// The findings of these members, each given with its name. Disks come first.
pub fn findings<'a>(reports: impl Iterator<Item = (&'a str, &'a MemberReport)>) -> Vec<Finding> {
    Finding::all(reports.map(|(name, report)| (name, &report.slow[..])))
}

pub fn reason(finding: &Finding) -> &'static str {
    match finding.cause {
        Cause::Disk => reason::SLOW_DISK,
        Cause::Link => reason::SLOW_LINK,
        Cause::NameLookup => reason::SLOW_NAME_LOOKUP,
    }
}
