//! Looks up the user that a server runs as, becomes that user, and gives folders to it.

use std::ffi::CString;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::Path;

use anyhow::{Context as _, Result, anyhow};
use nix::unistd::{self, Gid, Group, Uid};
use serde::{Deserialize, Serialize};

/// The identity of a process, by which the kernel decides what it may open.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct User {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// The supplementary groups.
    pub(crate) groups: Vec<u32>,
}

impl User {
    /// Looks up `USER` or `USER:GROUP`, where each is a name or a number.
    pub(crate) fn find(text: &str) -> Result<Self> {
        let (user, group) = match text.split_once(':') {
            Some((user, group)) => (user, Some(group)),
            None => (text, None),
        };
        let number = user.parse().ok();
        let account = match number {
            Some(uid) => unistd::User::from_uid(Uid::from_raw(uid)),
            None => unistd::User::from_name(user),
        };
        let given_gid = group.map(find_group).transpose()?;

        // A number needs no account, as in a container.
        let Some(account) = account.ok().flatten() else {
            let uid = number.ok_or_else(|| anyhow!("this machine has no user {user:?}"))?;
            return Ok(Self {
                uid,
                gid: given_gid.unwrap_or(uid),
                groups: Vec::new(),
            });
        };

        let gid = given_gid.unwrap_or(account.gid.as_raw());
        let groups = unistd::getgrouplist(&CString::new(account.name)?, Gid::from_raw(gid))
            .with_context(|| format!("list the groups of {user}"))?;
        Ok(Self {
            uid: account.uid.as_raw(),
            gid,
            groups: groups.into_iter().map(Gid::as_raw).collect(),
        })
    }

    pub(crate) fn owner_of(path: &Path) -> Result<Self> {
        let found = fs::metadata(path).with_context(|| format!("open {}", path.display()))?;
        Ok(Self {
            uid: found.uid(),
            gid: found.gid(),
            groups: Vec::new(),
        })
    }

    /// Makes this process the user's, for good. Only root can become somebody else.
    pub(super) fn assume(&self) -> Result<()> {
        let uid = Uid::from_raw(self.uid);
        if !is_root() && Uid::effective() == uid {
            return Ok(());
        }

        // The user comes last, because it may no longer change its groups.
        let groups: Vec<_> = self.groups.iter().copied().map(Gid::from_raw).collect();
        unistd::setgroups(&groups)
            .and_then(|()| unistd::setgid(Gid::from_raw(self.gid)))
            .and_then(|()| unistd::setuid(uid))
            .with_context(|| {
                let name = name_of(self.uid);
                format!("the server runs as {name}, so run this command as that user or as root")
            })
    }

    /// Makes the user the owner of `path` and of all in it, if this process is root's. A link in
    /// the folder is not followed.
    pub(crate) fn take_over(&self, path: &Path) -> Result<()> {
        if !is_root() {
            return Ok(());
        }

        let failed = |path: &Path| format!("give {} to {}", path.display(), name_of(self.uid));
        let mut pending = vec![fs::canonicalize(path).with_context(|| failed(path))?];
        while let Some(path) = pending.pop() {
            let found = path.symlink_metadata().with_context(|| failed(&path))?;
            if found.uid() != self.uid {
                lchown(&path, Some(self.uid), Some(self.gid)).with_context(|| failed(&path))?;
            }
            if found.is_dir() {
                for entry in fs::read_dir(&path).with_context(|| failed(&path))? {
                    pending.push(entry?.path());
                }
            }
        }
        Ok(())
    }
}

pub(super) fn find_group(group: &str) -> Result<u32> {
    if let Ok(gid) = group.parse() {
        return Ok(gid);
    }
    let found = Group::from_name(group).ok().flatten();
    let found = found.ok_or_else(|| anyhow!("this machine has no group {group:?}"))?;
    Ok(found.gid.as_raw())
}

/// The name of the account, or the number if there is none.
pub(super) fn name_of(uid: u32) -> String {
    let account = unistd::User::from_uid(Uid::from_raw(uid)).ok().flatten();
    account.map_or_else(|| format!("user {uid}"), |account| account.name)
}

fn is_root() -> bool {
    Uid::effective().is_root()
}
