//! Tells the program when a call waits for the disk, where the caller cannot know that.
//!
//! Most reads find their data in memory, and most values are dropped without deleting a file.

use std::sync::OnceLock;

/// Must call its argument, which does the waiting.
type Wrapper = fn(&mut dyn FnMut());

static WRAPPER: OnceLock<Wrapper> = OnceLock::new();

/// Sets the wrapper for all stores of this process. Later calls are ignored.
pub fn wrap_with(wrapper: Wrapper) {
    WRAPPER.get_or_init(|| wrapper);
}

pub(crate) fn run<T>(work: impl FnOnce() -> T) -> T {
    let Some(wrapper) = WRAPPER.get() else {
        return work();
    };
    let (mut work, mut result) = (Some(work), None);
    wrapper(&mut || result = work.take().map(|work| work()));
    result.expect("the wrapper calls its argument once")
}
