//! Rehearses the server that will run on a copy, and readies the copy's folders for it.
//!
//! A server that starts is not enough: it must also open the copy and no other data, and be where
//! the source's clients will look for it (`addresses.rs`).
//!
//! Promises: a rehearsal leaves every folder and its owner as they were.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use ballast_api::etcdserverpb::Member;
use ballast_storage::{dirs, space};
use rustix::process::geteuid;

use super::addresses::{self, SourceUrls};
use super::links::{self, NewMember};
use super::{Report, log_folder, survey};
use crate::client::{Connection, Endpoints};
use crate::config::data_dir::{self, DIR_MODE};
use crate::config::flags;
use crate::tools::migrate::rehearsal::{self, Clients, Server, Settings, User};
use crate::tools::offline::target::Target;
use crate::transport::net::url::Url;

/// The first segments of the new member's log need this much room, in Ballast or in etcd.
pub(super) const LOG_BYTES: u64 = 128 << 20;

/// A folder above one that is created for another user must let that user pass.
const PARENT_MODE: u32 = 0o755;

/// What a cut-over knows about the server that will replace the source.
#[derive(Clone, Debug)]
pub(crate) enum Successor {
    /// The user has not said how it is started.
    Unknown {
        skips_rehearsal: bool,
    },
    Known(Box<NewServer>),
    /// The caller rehearses it and readies its folders, as `ballast move` does.
    OfCaller,
}

#[derive(Clone, Debug)]
pub(crate) struct NewServer {
    pub(crate) server: Server,
    pub(crate) settings: Settings,
    /// The clients' credentials, and their URLs if the user has given any.
    pub(crate) clients: Endpoints,
    /// Whether `clients` has the URLs of the source, from which the new ones are derived.
    pub(crate) has_source_urls: bool,
    /// In an emergency the server is not tried, but its folders are still readied.
    pub(crate) skips_rehearsal: bool,
}

/// The copy that a successor is to run on, and the store that it replaces.
#[derive(Clone, Copy)]
pub(super) struct Handover<'a> {
    pub(super) target: &'a Target,
    pub(super) report: &'a Report,
    pub(super) endpoints: &'a Endpoints,
}

impl Successor {
    /// Fails unless the server would replace the source. Returns what a plan says about that.
    pub(super) async fn rehearse(
        &self,
        handover: Handover<'_>,
        source: &Connection,
    ) -> Result<Option<String>> {
        let new = match self {
            Self::OfCaller => return Ok(None),
            Self::Unknown { .. } => return Ok(Some(not_rehearsed(handover))),
            Self::Known(new) => new,
        };

        // A server on the wrong folders would serve the wrong data, so no emergency skips this.
        new.require_copy(handover)?;
        if new.skips_rehearsal {
            return Ok(Some("none, because of --skip-rehearsal".to_owned()));
        }
        let outcome = new.rehearse(handover, source).await;
        outcome.map(Some).context("the rehearsal has failed")
    }

    /// Fails if the new member could not connect to its future peers. Returns what a plan says
    /// about that. etcd needs no such check.
    pub(super) async fn check_links(
        &self,
        handover: Handover<'_>,
        source: &Connection,
    ) -> Result<Option<String>> {
        let (server, is_skipped) = match self {
            Self::OfCaller => return Ok(None),
            Self::Unknown { skips_rehearsal } => (None, *skips_rehearsal),
            Self::Known(new) => (Some(&new.server), new.skips_rehearsal),
        };
        let Some(member) = own_member(handover.target).filter(|_| !handover.report.way_back) else {
            return Ok(None);
        };
        if is_skipped {
            return Ok(Some("not checked, because of --skip-rehearsal".to_owned()));
        }

        let new = NewMember {
            name: &member.name,
            peer_urls: &member.peer_ur_ls,
            server,
        };
        let checked = Box::pin(links::check(new, source, handover.endpoints)).await;
        checked.map(Some).map_err(|why| {
            anyhow!("{why:#}. If that link will not be needed, add --skip-rehearsal")
        })
    }

    /// Fails if the operator could not ask the new store for its status, and so would never send
    /// clients to it. The operator has no password, and is known only by its certificate.
    pub(super) async fn require_operator_access(&self, source: &Connection) -> Result<()> {
        let Self::Known(new) = self else {
            return Ok(());
        };
        let listeners = new.settings.urls(flags::LISTEN_CLIENT_URLS)?;
        ensure!(
            listeners.iter().any(Url::is_secure) || !source.auth_status().await?.enabled,
            "the source has authentication enabled, and the operator cannot log in to a store \
             without TLS: set spec.tls to {{mode: Enabled, plaintext: Allowed}}, which also serves \
             clients in plain text"
        );
        Ok(())
    }

    /// Gives the copy to the server's user, and puts etcd's log where the server will look for it.
    /// It can be repeated, and leaves a copy that a mirror can go on with.
    pub(super) fn equip(&self, handover: Handover<'_>) -> Result<()> {
        let data_dir = &handover.target.data_dir;
        let new = match self {
            Self::OfCaller => return Ok(()),
            Self::Unknown { .. } => None,
            Self::Known(new) => Some(new),
        };

        // A cut-over that root runs adds files of root's, even to a copy that another user made.
        let user = match new.and_then(|new| new.server.user.clone()) {
            Some(user) => user,
            None => User::owner_of(data_dir)?,
        };
        if let Some(wal_dir) = self.wal_dir() {
            make_folder(&wal_dir)?;
            if handover.report.way_back {
                log_folder::fill(&wal_dir, data_dir, handover.report)?;
            }
            user.take_over(&wal_dir)?;
        }
        user.take_over(data_dir)
    }

    /// Fails if the server is known, and would not open the copy.
    pub(super) fn require_copy(&self, handover: Handover<'_>) -> Result<()> {
        match self {
            Self::Known(new) => new.require_copy(handover),
            Self::Unknown { .. } | Self::OfCaller => Ok(()),
        }
    }

    /// Fails if the server would not find the log of the decided way back in `data_dir`. The
    /// command that decided may not have known the server.
    pub(super) fn require_log_of(&self, data_dir: &Path) -> Result<()> {
        let own_log = data_dir.join("member/wal");
        match self.wal_dir() {
            Some(wal_dir) if without_links(&wal_dir) != without_links(&own_log) => bail!(
                "the copy is cut over with its log in {}, not in the server's --wal-dir {}: start \
                 etcd without that flag, or move the log there",
                own_log.display(),
                wal_dir.display()
            ),
            _ => Ok(()),
        }
    }

    /// The folder of the server's log, if that is outside its folder `member`.
    pub(super) fn wal_dir(&self) -> Option<PathBuf> {
        match self {
            Self::Known(new) => new.wal_dir(),
            Self::Unknown { .. } | Self::OfCaller => None,
        }
    }
}

/// The member that the copy is for.
fn own_member(target: &Target) -> Option<&Member> {
    let mut members = target.members.iter();
    members.find(|member| member.id == target.member_id.0)
}

fn not_rehearsed(handover: Handover<'_>) -> String {
    let dir = handover.target.data_dir.display();
    format!(
        "none, so nothing shows that the new server accepts its flags, can read its certificates, \
         can write to its folders, or serves the old clients. Give it with --server-command or \
         --server-file. It must have --data-dir={dir}, and must not have the old --wal-dir"
    )
}

impl NewServer {
    fn wal_dir(&self) -> Option<PathBuf> {
        let default = self.settings.data_dir().join("member/wal");
        let given = self.settings.wal_dir();

        // The default may be a link to the given folder, which is then still another place.
        let parent = without_links(default.parent()?);
        given.filter(|dir| *dir != default && without_links(dir) != parent.join("wal"))
    }

    /// Fails unless the server would open the copy, as the member that the copy is for.
    fn require_copy(&self, handover: Handover<'_>) -> Result<()> {
        let Handover { target, report, .. } = handover;
        let data_dir = self.settings.data_dir();
        ensure!(
            without_links(&data_dir) == without_links(&target.data_dir),
            "the server's data directory is {}, but the copy is in {}: change the server's \
             --data-dir, or move the copy there",
            data_dir.display(),
            target.data_dir.display()
        );
        self.require_member(target)?;

        let Some(wal_dir) = self.wal_dir() else {
            return Ok(());
        };
        ensure!(
            data_dir::is_free(&wal_dir) || log_folder::is_of(&wal_dir, report),
            "the server's --wal-dir {} holds another store's log, which does not fit the copy. \
             Give the server another --wal-dir, or move that log aside if its store has stopped",
            wal_dir.display()
        );
        let nearest = wal_dir.ancestors().find(|folder| folder.exists());
        Ok(space::check(nearest.unwrap_or(&wal_dir), LOG_BYTES)?)
    }

    /// A member's peer URLs are in its data. With others in its settings it would start, but no
    /// second member could ever reach it.
    fn require_member(&self, target: &Target) -> Result<()> {
        let Some(member) = own_member(target) else {
            return Ok(());
        };

        if let Some(name) = self.settings.get(flags::NAME.name) {
            ensure!(
                name == member.name,
                "the server's name is {name}, but this command has --name={}",
                member.name
            );
        }

        let flag = flags::INITIAL_ADVERTISE_PEER_URLS;
        let recorded = member.peer_ur_ls.join(",");
        if let Some(advertised) = self.settings.get(flag.name) {
            ensure!(
                Url::parse_list(advertised) == Url::parse_list(&recorded),
                "the server's peer URLs are {advertised}, but this command has --{}={recorded}",
                flag.name
            );
        }
        Ok(())
    }

    async fn rehearse(&self, handover: Handover<'_>, source: &Connection) -> Result<String> {
        let data_dir = &handover.target.data_dir;
        let source_urls = SourceUrls::of(&survey::members(source).await?);
        addresses::require_free_ports(&self.settings, &source_urls, handover.endpoints)?;

        let mut endpoints = self.clients.clone();
        if self.has_source_urls {
            endpoints.urls =
                addresses::client_urls(&self.settings, &source_urls, &self.clients).await?;
        }
        let clients = Clients {
            endpoints,
            has_auth: source.auth_status().await?.enabled,
        };

        // Root gives the copy to the server's user only during the cut-over. Until then that user
        // may not be able to enter it, and so the scratch folder lies elsewhere.
        let mut server = self.server.clone();
        let mut scratch_parent = data_dir.clone();
        if server.user.is_some() && geteuid().is_root() {
            server.provided_folders.push(self.settings.data_dir());
            server.provided_folders.extend(self.wal_dir());
            scratch_parent = public_temp_dir();
        }

        let outcome = rehearsal::rehearse(&server, &clients, &scratch_parent).await?;
        let kind = if handover.report.way_back {
            "etcd"
        } else {
            "Ballast"
        };
        ensure!(
            outcome.program.is_ballast != handover.report.way_back,
            "the copy is for {kind}, but {} is {}",
            self.server.program.display(),
            outcome.program
        );
        Ok(outcome.to_string())
    }
}

/// Resolves the links in as much of `path` as exists.
fn without_links(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let resolved = path.ancestors().find_map(|head| {
        let tail = path.strip_prefix(head).ok()?;
        Some(head.canonicalize().ok()?.join(tail))
    });
    resolved.unwrap_or(path)
}

fn make_folder(folder: &Path) -> Result<()> {
    let parents = folder.ancestors().skip(1);
    let missing: Vec<_> = parents.take_while(|parent| !parent.exists()).collect();
    dirs::make(folder, DIR_MODE)?;

    // The mode is set afterwards, because root's umask would narrow it.
    for parent in missing {
        fs::set_permissions(parent, Permissions::from_mode(PARENT_MODE))
            .with_context(|| format!("set the mode of {}", parent.display()))?;
    }
    Ok(())
}

/// A folder for temporary files that every user can reach. Root may have one of its own.
fn public_temp_dir() -> PathBuf {
    let is_passable = |folder: &Path| folder.metadata().is_ok_and(|found| found.mode() & 1 != 0);
    let preferred = std::env::temp_dir();
    if preferred.ancestors().all(is_passable) {
        preferred
    } else {
        PathBuf::from("/tmp")
    }
}
