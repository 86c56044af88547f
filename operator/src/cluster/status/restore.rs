//! Records in the status what a store was restored from, once the store has answered.

use crate::clock;
use crate::cluster::view::View;
use crate::crd::{RestoreStatus, StoreClusterStatus};

pub(super) fn record(status: &mut StoreClusterStatus, view: &View) {
    if status.restore.is_none() && view.group.is_some() {
        status.restore = restored(view);
    }
}

fn restored(view: &View) -> Option<RestoreStatus> {
    let (restore, time) = (view.desired.restore.as_ref()?, clock::at(view.now));
    if restore.archive.is_some() {
        // With `ifExists` there may have been nothing to restore.
        let point = view.volumes().find_map(|v| v.restored_point.as_deref())?;
        return Some(RestoreStatus {
            backup_name: point.uri.clone(),
            backup_revision: point.revision,
            time,
            point: Some(point.clone()),
        });
    }
    let of_source = || {
        let backup = view.backups.restore_source.as_ref()?;
        backup.status.as_ref()?.revision
    };
    let revision = view.volumes().find_map(|volume| volume.restored_revision);
    Some(RestoreStatus {
        backup_name: restore.source_name().unwrap_or_default(),
        backup_revision: revision.or_else(of_source).unwrap_or_default(),
        time,
        point: None,
    })
}
