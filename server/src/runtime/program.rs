//! Tells under which name the program was started. Some images link it as `etcd` and `etcdutl`.

use std::ffi::OsString;
use std::path::PathBuf;

/// The name without its directory. It is empty if the caller gave none.
pub(crate) fn name() -> OsString {
    let path = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    path.file_name().unwrap_or_default().to_owned()
}
