//! Hashes and verifies passwords with bcrypt, away from apply and from the request threads.
//!
//! Promises: logins use at most half of the cores, and wait for one only up to a timeout.

use std::sync::Arc;
use std::time::Duration;

use ballast_api::error::Error;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use tokio::sync::Semaphore;
use tonic::Status;

use crate::tasks;

/// bcrypt ignores the rest of a longer password.
const PASSWORD_BYTES_MAX: usize = 72;

#[derive(Debug)]
pub struct Passwords {
    cost: u32,
    cores: Arc<Semaphore>,
    wait_max: Duration,
}

impl Passwords {
    pub fn new(cost: u32, wait_max: Duration) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            cost,
            cores: Arc::new(Semaphore::new(cores.div_ceil(2))),
            wait_max,
        }
    }

    /// Returns the hash in base64, as commands carry it.
    pub async fn hash(&self, password: String) -> Result<String, Status> {
        if password.len() > PASSWORD_BYTES_MAX {
            return Err(Status::unknown("bcrypt: password length exceeds 72 bytes"));
        }
        let cost = self.cost;
        let hash = self.run(move || bcrypt::hash_with_result(password, cost));
        let hash = hash
            .await?
            .map_err(|error| Status::internal(format!("bcrypt: {error}")))?;
        Ok(STANDARD.encode(hash.format_for_version(bcrypt::Version::TwoA)))
    }

    /// No password matches a malformed hash.
    pub async fn matches(&self, password: &str, hash: Bytes) -> Result<bool, Status> {
        let password: Vec<u8> = password.bytes().take(PASSWORD_BYTES_MAX).collect();
        let verify = move || bcrypt::verify(password, str::from_utf8(&hash).ok()?).ok();
        Ok(self.run(verify).await? == Some(true))
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let core = tokio::time::timeout(self.wait_max, Arc::clone(&self.cores).acquire_owned());
        let core = core.await.map_err(|_| Error::RequestTooManyRequests)?;
        // The permit moves into the work, which goes on if the client disconnects.
        let done = tasks::blocking(move || {
            let _core = core;
            work()
        });
        done.await.map_err(|_| Error::Stopped)
    }
}
