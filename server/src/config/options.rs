//! The groups of options that `Config` hands to the services and the background jobs.

use std::time::Duration;

/// etcd's allowance for gRPC overhead on top of `--max-request-bytes`.
pub const GRPC_OVERHEAD_BYTES: usize = 512 * 1024;

/// The settings of the Watch service.
#[derive(Clone, Copy, Debug)]
pub struct WatchConfig {
    /// `--watch-progress-notify-interval`; up to a tenth is added, so that streams do not tick
    /// together.
    pub progress_interval: Duration,
    /// Larger responses are split for watchers that asked for fragments. It is
    /// `--max-request-bytes` plus the gRPC overhead.
    pub fragment_bytes: usize,
    pub election_timeout: Duration,
}

/// The bounds on client connections.
#[derive(Clone, Copy, Debug)]
pub struct ClientLimits {
    pub connections_max: usize,
    pub receive_timeout: Duration,
}

/// Whether the process locks its memory against swapping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemoryLock {
    Off,
    /// The member does not start unless the kernel permits it.
    Required,
    /// A retired variable or option asked for it, and those never stop a start.
    IfPermitted,
}

/// Which corruption checks run, and how often.
#[derive(Clone, Copy, Debug)]
pub struct CorruptionChecks {
    /// Whether a member whose data is found to be wrong stops serving keys, or only warns.
    pub stops_on_mismatch: bool,
    /// The interval of the periodic check. None disables it.
    pub periodic_interval: Option<Duration>,
    /// The interval of `CompactHashCheck`. None disables it.
    pub compaction_interval: Option<Duration>,
    /// How long to wait for a member's hash.
    pub timeout: Duration,
}

/// The origins (`--cors`) and, without TLS, the host names (`--host-whitelist`) that HTTP requests
/// may have.
#[derive(Clone, Debug)]
pub struct HttpAccess {
    origins: Vec<String>,
    hosts: Vec<String>,
}

impl HttpAccess {
    /// Takes comma-separated lists. An empty list allows no origin, but every host.
    pub fn new(origins: &str, hosts: &str) -> Self {
        let list = |text: &str| -> Vec<String> {
            text.split(',')
                .map(str::trim)
                .filter(|item| !item.is_empty())
                .map(str::to_owned)
                .collect()
        };
        Self {
            origins: list(origins),
            hosts: list(hosts),
        }
    }

    pub fn allows_origin(&self, origin: &str) -> bool {
        Self::allows(&self.origins, origin)
    }

    pub fn allows_host(&self, host: &str) -> bool {
        self.hosts.is_empty() || Self::allows(&self.hosts, host)
    }

    fn allows(list: &[String], item: &str) -> bool {
        list.iter().any(|allowed| allowed == "*" || allowed == item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_allows_what_it_names_and_an_empty_one_every_host_but_no_origin() {
        let access = HttpAccess::new("http://a,http://b", "");
        assert!(access.allows_origin("http://b"));
        assert!(!access.allows_origin("http://c"));
        assert!(access.allows_host("anything"));
        assert!(HttpAccess::new("*", "*").allows_host("x"));
        assert!(!HttpAccess::new("", "").allows_origin("http://a"));
    }
}
