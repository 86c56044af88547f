//! Hashes and verifies passwords with bcrypt, away from apply and from the request threads.
//!
//! Promises: hashing uses at most half of the cores. A login waits for its turn as long as its
//! client does, in a bounded queue. A new password does not wait behind that queue.

use std::sync::Arc;

use ballast_api::error::Error;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use tokio::sync::Semaphore;
use tonic::Status;

use crate::runtime::tasks;

/// bcrypt ignores the rest of a longer password.
const PASSWORD_BYTES_MAX: usize = 72;
/// Logins that wait or run. One core needs about ten minutes for them at the default cost.
const LOGINS_MAX: usize = 10_000;

#[derive(Debug)]
pub struct Passwords {
    cost: u32,
    cores: Arc<Semaphore>,
    /// Places in the queue of logins.
    places: Semaphore,
    /// The logins at the front of the queue, which alone compete for `cores`.
    turns: Semaphore,
}

impl Passwords {
    pub fn new(cost: u32) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let cores = cores.div_ceil(2);
        Self {
            cost,
            cores: Arc::new(Semaphore::new(cores)),
            places: Semaphore::new(LOGINS_MAX),
            turns: Semaphore::new(cores),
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
        let place = self.places.try_acquire();
        let _place = place.map_err(|_| Error::RequestTooManyRequests)?;
        let _turn = self.turns.acquire().await.map_err(|_| Error::Stopped)?;
        let password: Vec<u8> = password.bytes().take(PASSWORD_BYTES_MAX).collect();
        let verify = move || bcrypt::verify(password, str::from_utf8(&hash).ok()?).ok();
        Ok(self.run(verify).await? == Some(true))
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let core = Arc::clone(&self.cores).acquire_owned().await;
        let core = core.map_err(|_| Error::Stopped)?;
        // The permit moves into the work, which goes on if the client disconnects.
        let done = tasks::blocking(move || {
            let _core = core;
            work()
        });
        done.await.map_err(|_| Error::Stopped)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::poll;
    use tokio::task::unconstrained;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn logins_wait_without_a_timeout_in_a_bounded_queue_that_a_new_password_passes() {
        let passwords = Passwords::new(4);
        let hash = Bytes::from(bcrypt::hash("p", 4).unwrap());
        let login = || Box::pin(unconstrained(passwords.matches("p", hash.clone())));
        let cores = passwords.cores.available_permits();
        let busy = passwords.cores.acquire_many(cores as u32).await.unwrap();
        let mut waiting: Vec<_> = (0..LOGINS_MAX).map(|_| login()).collect();
        for _ in 0..2 {
            for login in &mut waiting {
                assert!(poll!(login).is_pending());
            }
            tokio::time::advance(Duration::from_hours(1)).await;
        }
        let refusal = login().await.unwrap_err();
        assert_eq!(refusal.message(), Error::RequestTooManyRequests.text());
        // A client that gives up frees its place.
        waiting.pop();
        assert!(poll!(login()).is_pending());

        drop(busy);
        for login in waiting.drain(..cores) {
            assert!(login.await.unwrap());
        }
        passwords.hash("new".to_owned()).await.unwrap();
    }
}
