//! Reads from the log of a stopped member whether its write block has held to the end.
//!
//! The only member of a store can accept writes until the moment at which the kubelet stops it, so
//! no question to the running member can show that it has accepted none.

use anyhow::Result;
use ballast_api::etcdserverpb::alarm_request::AlarmAction;
use ballast_api::etcdserverpb::{AlarmType, InternalRaftRequest};
use ballast_storage::wal::dump;
use prost::Message as _;

use super::Store;
use super::machine::Machine;
use crate::consensus::raft::entry::command_of;
use crate::tools::migrate::etcd_wal::{Logged, Tail};
use crate::tools::migrate::mirror::Seal;

/// Whether no entry after the seal could have opened the write block. A log that cannot be read
/// proves nothing.
pub(super) fn has_write_block_held(machine: &Machine, seal: &Seal) -> bool {
    has_opening_entry(machine, seal).is_ok_and(|found| !found)
}

fn has_opening_entry(machine: &Machine, seal: &Seal) -> Result<bool> {
    let log = machine.member_dir().join("wal");
    let mut found = false;
    match machine.record.to.other() {
        Store::Etcd => Tail::read(&log, seal.index)?.replay(|_, logged| {
            if let Logged::V3(command) = logged {
                found |= may_open(&InternalRaftRequest::decode(command)?, seal);
            }
            Ok(())
        })?,
        Store::Ballast => dump::entries(&log, &mut |entry| {
            if entry.position.index > seal.index {
                found |= command_of(&entry)?.is_some_and(|command| may_open(&command.0, seal));
            }
            anyhow::Ok(())
        })?,
    }
    Ok(found)
}

/// Whether the command disarms the write block. On etcd 3.5 a block without its guard, as an
/// earlier release has raised it, is also opened by a change to any NOSPACE alarm.
fn may_open(command: &InternalRaftRequest, seal: &Seal) -> bool {
    command.alarm.is_some_and(|request| {
        let action = request.action();
        let disarms_block = action == AlarmAction::Deactivate && request.member_id == seal.alarm_id;
        let changes_nospace = action != AlarmAction::Get && request.alarm() == AlarmType::Nospace;
        disarms_block || (changes_nospace && !seal.has_guard)
    })
}
