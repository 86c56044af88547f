//! Moves the keys of one prefix from a running store to a snapshot file, and back into one.

mod restore;
mod save;

use ballast_api::etcdserverpb::RangeRequest;

pub(crate) use restore::restore;
pub(crate) use save::{FIRST_PAGE_KEYS, read_page, save};

/// A read of all keys with a prefix that is not empty.
pub(crate) fn range_of(prefix: &str) -> RangeRequest {
    let mut end = prefix.as_bytes().to_vec();
    // UTF-8 has no byte 0xff, so this cannot overflow.
    *end.last_mut()
        .expect("the flag's parser refuses an empty prefix") += 1;
    RangeRequest {
        key: prefix.to_owned().into(),
        range_end: end.into(),
        ..RangeRequest::default()
    }
}
