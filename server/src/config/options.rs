//! The groups of options that `Config` hands to the services and the background jobs.

use std::time::Duration;

/// What gRPC itself adds to `--max-request-bytes` in etcd.
pub const GRPC_OVERHEAD_BYTES: usize = 512 * 1024;

/// What the flags say about watching.
#[derive(Clone, Copy, Debug)]
pub struct WatchConfig {
    /// `--watch-progress-notify-interval`; up to a tenth is added, so that streams do not tick together.
    pub progress_interval: Duration,
    /// Above this a response is cut for those who asked for fragments: `--max-request-bytes` and gRPC's overhead.
    pub fragment_bytes: usize,
    pub election_timeout: Duration,
}

/// Which checks run, and how often.
#[derive(Clone, Copy, Debug)]
pub struct CorruptionChecks {
    /// None: never.
    pub every: Option<Duration>,
    pub compactions_every: Option<Duration>,
    pub patience: Duration,
}

/// `--cors` and `--host-whitelist`: which pages of other sites a browser lets read answers, and under which names this server
/// may be asked without TLS.
#[derive(Clone, Debug)]
pub struct HttpAccess {
    origins: Vec<String>,
    hosts: Vec<String>,
}

impl HttpAccess {
    /// Of comma-separated texts; an empty one allows all, as `*` does.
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
        Self::allows(&self.hosts, host)
    }

    fn allows(list: &[String], item: &str) -> bool {
        list.is_empty() || list.iter().any(|allowed| allowed == "*" || allowed == item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_allows_what_it_names_and_an_empty_one_all() {
        let access = HttpAccess::new("http://a,http://b", "");
        assert!(access.allows_origin("http://b"));
        assert!(!access.allows_origin("http://c"));
        assert!(access.allows_host("anything"));
        assert!(HttpAccess::new("*", "*").allows_host("x"));
    }
}
