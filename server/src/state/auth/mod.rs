//! Holds this member's copy of users, roles and simple tokens.
//!
//!     accounts.rs   users and roles, and the commands that change them
//!     check.rs      what a request needs, and whether a user has it
//!     principal.rs  whom a request runs as
//!     key_set.rs    a user's permissions, merged
//!     tokens.rs     simple tokens       jwt.rs  signed tokens       password.rs  bcrypt
//!
//! Promises: only apply changes users and roles. While authentication is disabled, a request costs
//! one atomic load.
//! Not here: finding the user of a request (`request/authorize.rs`).
//!
//! etcd: server/auth.

mod accounts;
mod check;
pub(crate) mod jwt;
mod key_set;
pub(crate) mod password;
mod principal;
pub(crate) mod tokens;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ballast_api::error::Error;
use ballast_api::etcdserverpb as pb;
use ballast_storage::mvcc::WriteTxn;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tokio::sync::watch;

use crate::command::{AuthCommand, Command};
use crate::runtime::clock;
use crate::state::lease::Lessor;
use crate::telemetry::metrics::AUTH_REVISION;
pub(crate) use accounts::{Accounts, FIRST_REVISION, ROOT};
pub(crate) use check::{Access, Need};
pub(crate) use principal::{Principal, TokenUser};
use tokens::SimpleTokens;

/// The auth revision and the switch in one number, which every change of either raises.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Epoch(u64);

impl Epoch {
    pub fn is_enabled(self) -> bool {
        self.0 & 1 == 1
    }

    pub fn revision(self) -> u64 {
        self.0 >> 1
    }
}

/// Users, roles and simple tokens.
#[derive(Debug)]
pub struct AuthStore {
    accounts: RwLock<Accounts>,
    /// Locked after `accounts`, so that tokens and the auth revision change together.
    tokens: Mutex<SimpleTokens>,
    epoch: AtomicU64,
    changes: watch::Sender<()>,
}

impl AuthStore {
    pub fn new(accounts: Accounts) -> Self {
        let store = Self {
            accounts: RwLock::new(accounts),
            tokens: Mutex::default(),
            epoch: AtomicU64::default(),
            changes: watch::Sender::default(),
        };
        store.publish(&store.accounts());
        store
    }

    fn publish(&self, accounts: &Accounts) {
        let epoch = accounts.revision() << 1 | u64::from(accounts.is_enabled());
        if self.epoch.swap(epoch, Ordering::AcqRel) != epoch {
            self.changes.send_replace(());
        }
        AUTH_REVISION.set(accounts.revision() as i64);
    }

    pub fn epoch(&self) -> Epoch {
        Epoch(self.epoch.load(Ordering::Acquire))
    }

    /// Signals each later change of the epoch.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// The guard holds up the apply of auth commands.
    pub fn accounts(&self) -> RwLockReadGuard<'_, Accounts> {
        self.accounts.read()
    }

    /// Checks a committed command against the user in its header.
    pub fn check_entry(
        &self,
        header: Option<&pb::RequestHeader>,
        command: Command<'_>,
        lessor: &Lessor,
    ) -> Result<(), Error> {
        if !self.epoch().is_enabled() {
            return Ok(());
        }
        let user = Principal::from_header(header);
        self.accounts().check(&user, Need::of(command), lessor)
    }

    /// Applies a command that passed [`Self::check_entry`].
    pub fn apply(&self, txn: &mut WriteTxn<'_>, command: AuthCommand<'_>) -> Result<(), Error> {
        let mut accounts = self.accounts.write();
        accounts.apply(txn, command)?;
        let mut tokens = self.tokens.lock();
        match command {
            AuthCommand::Authenticate(login) => {
                // If the members' clocks differ by more than the TTL, this one asks the issuer.
                let millis = tokens::unix_millis(clock::wall());
                let age = Duration::from_millis(millis.saturating_sub(login.issued_unix_millis));
                tokens.insert_aged(&login.simple_token, &login.name, clock::now(), age);
            }
            AuthCommand::Disable => tokens.clear(),
            AuthCommand::UserDelete(request) => tokens.remove_user(&request.name),
            AuthCommand::UserChangePassword(request) => tokens.remove_user(&request.name),
            _ => {}
        }
        self.publish(&accounts);
        Ok(())
    }

    pub fn set_token_ttl(&self, ttl: Duration) {
        self.tokens.lock().ttl = ttl;
    }

    /// Returns the user of a simple token, and restarts the token's TTL.
    pub fn use_token(&self, digest: &str) -> Option<TokenUser> {
        let accounts = self.accounts();
        Some(TokenUser {
            name: self.tokens.lock().touch(digest, clock::now())?,
            revision: accounts.revision(),
        })
    }

    /// Adds a token that did not come through the log. Returns false if it was verified at an older
    /// auth revision, because it may have been revoked since.
    pub fn adopt_token(&self, digest: &str, user: &TokenUser) -> bool {
        let accounts = self.accounts();
        let is_current = user.revision >= accounts.revision();
        if is_current {
            self.tokens.lock().insert(digest, &user.name, clock::now());
        }
        is_current
    }
}
