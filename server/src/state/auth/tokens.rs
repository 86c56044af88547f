//! Makes simple tokens, and remembers each until it has been unused for its TTL.
//!
//! Only a token's SHA-256 is replicated and kept, so the log holds no usable credential. Tokens
//! live in memory, and apply never reads them, so members may expire them at different times.
//!
//! etcd: server/auth/simple_token.go.

use std::collections::HashMap;
use std::time::{Duration, Instant, SystemTime};

use rand::distr::{Alphanumeric, SampleString};
use sha2::{Digest, Sha256};

/// About 190 random bits.
const TOKEN_CHARS: usize = 32;
/// The bound on tokens. A sweep keeps half as many at most: those that were used last.
const TOKENS_MAX: usize = 100_000;

pub(crate) fn generate() -> String {
    Alphanumeric.sample_string(&mut rand::rng(), TOKEN_CHARS)
}

pub(crate) fn digest(token: &[u8]) -> String {
    hex::encode(Sha256::digest(token))
}

pub(crate) fn unix_millis(time: SystemTime) -> u64 {
    let since = time.duration_since(SystemTime::UNIX_EPOCH);
    since.unwrap_or_default().as_millis() as u64
}

#[derive(Debug)]
struct Login {
    user: String,
    used: Instant,
}

#[derive(Debug)]
pub(super) struct SimpleTokens {
    pub(super) ttl: Duration,
    by_digest: HashMap<String, Login>,
    /// Expired tokens are dropped when there are this many in all.
    sweep_at: usize,
}

impl Default for SimpleTokens {
    fn default() -> Self {
        Self {
            ttl: Duration::MAX,
            by_digest: HashMap::new(),
            sweep_at: 0,
        }
    }
}

impl SimpleTokens {
    pub(super) fn insert(&mut self, digest: &str, user: &str, now: Instant) {
        self.insert_aged(digest, user, now, Duration::ZERO);
    }

    /// Adds a token that was issued `age` ago.
    pub(super) fn insert_aged(&mut self, digest: &str, user: &str, now: Instant, age: Duration) {
        let Some(used) = now.checked_sub(age) else {
            return;
        };
        if self.by_digest.len() >= self.sweep_at {
            self.sweep(now);
        }
        let login = Login {
            user: user.to_owned(),
            used,
        };
        self.by_digest.insert(digest.to_owned(), login);
    }

    fn sweep(&mut self, now: Instant) {
        let all = &mut self.by_digest;
        all.retain(|_, login| now - login.used < self.ttl);
        if all.len() > TOKENS_MAX / 2 {
            let mut idle: Vec<_> = all.values().map(|login| now - login.used).collect();
            let (_, limit, _) = idle.select_nth_unstable(TOKENS_MAX / 2);
            all.retain(|_, login| now - login.used < *limit);
        }
        self.sweep_at = 2 * all.len();
    }

    /// Returns the user of a live token, and restarts its TTL.
    pub(super) fn touch(&mut self, digest: &str, now: Instant) -> Option<String> {
        let login = self.by_digest.get_mut(digest)?;
        (now - login.used < self.ttl).then(|| {
            login.used = now;
            login.user.clone()
        })
    }

    pub(super) fn remove_user(&mut self, user: &str) {
        self.by_digest.retain(|_, login| login.user != user);
    }

    pub(super) fn clear(&mut self) {
        self.by_digest = HashMap::new();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::clock;

    #[test]
    fn a_token_expires_once_it_has_been_unused_for_its_ttl() {
        let start = clock::now();
        let at = |secs| start + Duration::from_secs(secs);
        let mut tokens = SimpleTokens {
            ttl: Duration::from_secs(10),
            ..SimpleTokens::default()
        };
        tokens.insert("t", "ann", start);
        let alive = [9, 18, 28, 29].map(|secs| tokens.touch("t", at(secs)).is_some());
        assert_eq!(alive, [true, true, false, false]);
    }

    #[test]
    fn endless_logins_stay_bounded_and_do_not_evict_a_token_in_use() {
        let mut now = clock::now();
        let mut tokens = SimpleTokens::default();
        tokens.insert("busy", "ann", now);
        for login in 0..2 * TOKENS_MAX {
            now += Duration::from_micros(1);
            tokens.insert(&login.to_string(), "bob", now);
            assert!(tokens.touch("busy", now).is_some());
            assert!(tokens.by_digest.len() <= TOKENS_MAX);
        }
    }
}
