//! Finds the process's memory limit, and its use of it.
//!
//! The limit is the smallest of the machine's memory, the limits of the process's cgroup and its
//! ancestors (cgroup v2 or v1), and half of `ulimit -d` and `-v`.

use std::path::{Path, PathBuf};

use ballast_storage::proc_file;
use rustix::process::{Resource, getrlimit};

const MIB: u64 = 1024 * 1024;
/// Assumed when no limit can be read.
const LIMIT_UNKNOWN: u64 = 1024 * MIB;
/// cgroup v1 reports "no limit" as a number near 2^63.
const NO_LIMIT: u64 = 1 << 60;
/// A little more than an idle connection takes with TLS, HTTP/2 and one watch.
pub(crate) const CONNECTION_BYTES: u64 = 64 * 1024;
/// The most that an empty socket costs in the kernel. A cgroup counts it, but `RssAnon` does not.
pub(crate) const EMPTY_SOCKET_BYTES: u64 = 4 * 1024;

/// What the kernel allows this process now. Both can be changed while it runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Bounds {
    pub(crate) limit: u64,
    /// cgroup v2's `memory.high`. Above it the kernel slows the process down, but never kills it.
    pub(crate) high: Option<u64>,
}

impl Bounds {
    pub(crate) fn read() -> Self {
        Self {
            limit: limit(),
            high: high_below(Path::new("/")),
        }
    }
}

/// The client connections that fit a quarter of the memory.
pub(crate) fn connections_planned(limit: u64) -> u64 {
    limit / 4 / CONNECTION_BYTES
}

/// The default of `--max-client-connections`.
pub(crate) fn connections_default(limit: u64) -> u64 {
    connections_planned(limit).max(2048)
}

/// Bytes that this process may use.
pub(crate) fn limit() -> u64 {
    let ulimits = [Resource::Data, Resource::As].into_iter();
    let ulimits = ulimits.filter_map(|resource| getrlimit(resource).current);
    // These count reserved address space, which is about twice the memory in use.
    let ulimits = ulimits.map(|bytes| bytes / 2);
    ulimits.fold(limit_below(Path::new("/")), u64::min)
}

/// A size from `/proc/self/status`. `RssAnon:` is the memory that the kernel cannot take back.
pub(crate) fn own_bytes(field: &str) -> Option<u64> {
    bytes_in(Path::new("/proc/self/status"), field)
}

/// The memory of another process that the kernel cannot take back.
pub(crate) fn anonymous_bytes(pid: u32) -> Option<u64> {
    bytes_in(Path::new(&format!("/proc/{pid}/status")), "RssAnon:")
}

fn bytes_in(file: &Path, field: &str) -> Option<u64> {
    let text = std::fs::read_to_string(file).ok()?;
    let kib = proc_file::number(&text, field)?;
    Some(kib * 1024)
}

fn limit_below(root: &Path) -> u64 {
    let machine = bytes_in(&root.join("proc/meminfo"), "MemTotal:");
    let group = cgroup_limit(root, "memory.max", Some("memory.limit_in_bytes"));
    let smallest = machine.into_iter().chain(group).min();
    smallest.unwrap_or(LIMIT_UNKNOWN)
}

fn high_below(root: &Path) -> Option<u64> {
    cgroup_limit(root, "memory.high", None)
}

/// The smallest limit from the process's cgroup up to the root. A container mounts its own cgroup
/// as the root, while `/proc/self/cgroup` may still show the host's path. Only the root is found
/// then, which is correct.
fn cgroup_limit(root: &Path, v2_file: &str, v1_file: Option<&str>) -> Option<u64> {
    let text = std::fs::read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
    let mount = root.join("sys/fs/cgroup");
    let mut smallest = None;
    for line in text.lines().chain(["0::/", "0:memory:/"]) {
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else {
            continue;
        };
        let (base, file) = if controllers.is_empty() {
            (mount.clone(), v2_file)
        } else if let Some(file) = v1_file
            && controllers.split(',').any(|name| name == "memory")
        {
            (mount.join("memory"), file)
        } else {
            continue;
        };
        let parts = path.split('/').filter(|part| !matches!(*part, "" | ".."));
        for folder in parts.collect::<PathBuf>().ancestors() {
            let limit = std::fs::read_to_string(base.join(folder).join(file))
                .ok()
                .and_then(|text| text.trim().parse::<u64>().ok())
                .filter(|limit| *limit < NO_LIMIT);
            smallest = [smallest, limit].into_iter().flatten().min();
        }
    }
    smallest
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Root(tempfile::TempDir);

    impl Root {
        fn new(files: &[(&str, &str)]) -> Self {
            let root = tempfile::tempdir().unwrap();
            for (path, text) in files {
                let path = root.path().join(path);
                std::fs::create_dir_all(path.parent().unwrap()).unwrap();
                std::fs::write(path, text).unwrap();
            }
            Self(root)
        }

        fn limit(&self) -> u64 {
            limit_below(self.0.path())
        }
    }

    const MACHINE: (&str, &str) = (
        "proc/meminfo",
        "MemTotal:       16384000 kB\nMemFree: 1 kB\n",
    );

    #[test]
    fn the_smallest_limit_of_all_ancestors_applies() {
        let v2 = ("proc/self/cgroup", "0::/pods/a\n");
        assert_eq!(Root::new(&[]).limit(), LIMIT_UNKNOWN);
        assert_eq!(Root::new(&[MACHINE]).limit(), 16_384_000 * 1024);
        let pod = Root::new(&[
            MACHINE,
            v2,
            ("sys/fs/cgroup/pods/a/memory.max", "max\n"),
            ("sys/fs/cgroup/pods/memory.max", "536870912\n"),
        ]);
        assert_eq!(pod.limit(), 512 * MIB);
        // In a container, the process's cgroup is the root of the mount.
        let inside = Root::new(&[MACHINE, v2, ("sys/fs/cgroup/memory.max", "1073741824\n")]);
        assert_eq!(inside.limit(), 1024 * MIB);
    }

    #[test]
    fn memory_high_is_found_and_does_not_lower_the_limit() {
        let service = Root::new(&[
            ("proc/self/cgroup", "0::/slice/a\n"),
            ("sys/fs/cgroup/slice/a/memory.max", "536870912\n"),
            ("sys/fs/cgroup/slice/a/memory.high", "max\n"),
            ("sys/fs/cgroup/slice/memory.high", "134217728\n"),
        ]);
        assert_eq!(high_below(service.0.path()), Some(128 * MIB));
        assert_eq!(service.limit(), 512 * MIB);
    }

    #[test]
    fn cgroup_v1_limits_are_read() {
        let files = |limit| {
            [
                MACHINE,
                (
                    "proc/self/cgroup",
                    "5:cpu,cpuacct:/x\n4:memory:/docker/abc\n1:name=systemd:/\n",
                ),
                (
                    "sys/fs/cgroup/memory/docker/abc/memory.limit_in_bytes",
                    limit,
                ),
            ]
        };
        assert_eq!(Root::new(&files("268435456\n")).limit(), 256 * MIB);
        assert_eq!(
            Root::new(&files("9223372036854771712\n")).limit(),
            16_384_000 * 1024
        );
    }
}
