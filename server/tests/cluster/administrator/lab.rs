//! What the histories run on in this test: real processes on loopback.
//!
//! The simulation has the same names in its own `lab.rs`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use ballast_testkit::client::Client;
pub(super) use ballast_testkit::http::get;
use ballast_testkit::ports::free_port;
use ballast_testkit::server::MemberConfig;

use crate::binary::ballast;
pub(super) use crate::harness::{run_tool, tool};

pub(super) type Server = ballast_testkit::server::Server<PathBuf>;

pub(super) const OTHER_ENGINE: &str = "--storage-engine=sled";
/// Whether `doctor` and `rebuild` can reach the members.
pub(super) const HAS_ONLINE_TOOLS: bool = true;

pub(super) fn server(name: &str) -> Server {
    let program = PathBuf::from(ballast().get_program());
    let mut server = Server::prepare_at(&program, &[], MemberConfig::on_loopback(name)).unwrap();
    server.clear_environment();
    server
}

/// A further `host:port` on the member's machine.
pub(super) fn free_address(_: &Server) -> String {
    format!("127.0.0.1:{}", free_port())
}

pub(super) fn client(server: &Server, timeout: Duration) -> Client {
    Client::with_timeout(&server.endpoint(), timeout).unwrap()
}

/// A member may apply an entry before it has written it. But a real one writes within microseconds,
/// and what it has written outlasts a kill.
pub(super) fn wait_for_disk(_: &Server) -> impl Future<Output = ()> {
    std::future::ready(())
}

pub(super) fn save_snapshot(server: &Server, file: &Path) {
    let (url, file) = (format!("http://{}", server.endpoint()), file.to_str());
    run_tool(&["snapshot", "save", "--endpoints", &url, file.unwrap()]);
}
