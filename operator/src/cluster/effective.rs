//! Computes the settings that are actually applied, from the spec and the store's past. Pure.
//!
//! A value in the spec that would harm the store is not applied. The member keeps its current
//! value, and a finding reports the difference.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde_json::json;

use super::build::inputs::PodInputs;
use super::build::pod::STORE_CONTAINER;
use super::desired::Desired;
use super::plan::has_headroom;
use super::version::FLOOR;
use super::view::{Presence, Transport, View, Volume};
use super::wait::Reason;
use crate::crd::{AuthMode, CompactionMode, CompactionSpec, StoreClusterStatus};
use crate::pod_state;
use crate::quantity::{self, human};

/// Smallest quota the store can start with.
const QUOTA_MIN_BYTES: i64 = 1 << 20;
/// Share of the volume for a database whose quota does not fit. The rest is for the log and for
/// defragmentation.
const QUOTA_SHARE_PERCENT: i64 = 60;

/// The desired state with values that are safe to apply now. `running` is any member's pod.
pub fn resolve(view: &View, running: Option<&Pod>) -> Desired {
    let mut desired = Desired::clone(&view.desired);
    let running = Running {
        pod: running,
        status: &view.last_status,
    };
    deletion(&mut desired, view);
    image(&mut desired, view);
    storage(&mut desired, view);
    storage_class(&mut desired, view);
    archived_size(&mut desired, view);
    quota(&mut desired, view, &running);
    keep_quota_above_data(&mut desired, view, &running);
    compaction(&mut desired, &running);
    close_by_default(&mut desired, view, &running);
    keep_auth_in_force(&mut desired, view);
    keep_tls_under_auth(&mut desired, view);
    desired
}

/// Where the current values are found: in the status or, until that has recorded them, in a pod.
struct Running<'a> {
    status: &'a StoreClusterStatus,
    pod: Option<&'a Pod>,
}

impl Running<'_> {
    fn flag(&self, flag: &str) -> Option<&str> {
        pod_state::argument(self.pod?, STORE_CONTAINER, flag)
    }

    /// The quota that all members last ran or, if that is not recorded, the largest that one runs.
    fn quota(&self) -> Option<i64> {
        let stable = PodInputs::stable(self.status).map(|stable| stable.quota_bytes);
        stable.or_else(|| {
            let members = self.status.members.iter().map(|member| &member.sizes);
            let reported = members.chain([&self.status.sizes]).flatten();
            let flag = self.flag("--quota-backend-bytes");
            (reported.map(|sizes| sizes.quota))
                .chain(flag.and_then(|bytes| bytes.parse().ok()))
                .max()
        })
    }
}

/// A `Delete` is a person's if the store is new, or has had another policy since the default
/// changed. Without a status the claims tell, because an older store may have been handed back.
fn deletion(desired: &mut Desired, view: &View) {
    let conditions = &view.last_status.conditions;
    let is_new = conditions.is_empty() && !view.all_volumes().any(is_of_older_store);
    desired.deletion = desired.deletion.after(conditions).confirmed_if(is_new);
}

fn is_of_older_store(volume: &Volume) -> bool {
    // Only a claim that a user has prepared records no transport.
    volume.marks.transport.is_some() && !volume.marks.has_known_policy && !volume.retired
}

/// A store that the operator manages does not go back to a release below the floor.
fn image(desired: &mut Desired, view: &View) {
    if let Some(release) = view.refused_release()
        && let Some(stable) = PodInputs::stable(&view.last_status)
    {
        desired.findings.push(Reason::InvalidSpec.because(format!(
            "the spec asks for release {release}, and the operator manages only {FLOOR} or later; \
             keeping {}",
            stable.image
        )));
        desired.image = stable.image;
    }
}

/// Enables authentication without `spec.auth`, where no client can have relied on an open store.
fn close_by_default(desired: &mut Desired, view: &View, running: &Running<'_>) {
    let is_remembered = view.last_status.closed_by_default
        || (view.volumes()).any(|volume| volume.marks.is_closed_by_default);
    let begins_closed =
        desired.auth.is_undecided() && running.pod.is_none() && is_founded_empty(view);

    let auth = &mut desired.auth;
    auth.is_closed_by_default =
        (is_remembered || begins_closed) && auth.mode != Some(AuthMode::Disabled);
    auth.is_implied = auth.is_closed_by_default && auth.mode.is_none();
    if !auth.is_implied {
        return;
    }
    auth.mode = Some(AuthMode::Enabled);

    // A store that is restored from the archive alone must be closed too.
    if let Some(archive) = desired
        .backup
        .as_mut()
        .and_then(|backup| backup.archive.as_mut())
    {
        archive.portable_spec["auth"] = json!({ "mode": AuthMode::Enabled });
    }
}

/// Whether the store has yet to start, and will start without data. A claim that a user has
/// prepared may hold any.
fn is_founded_empty(view: &View) -> bool {
    let desired = &view.desired;
    let found_no_archive =
        |volume: &Volume| volume.restored_revision.is_some() && volume.restored_point.is_none();
    let restores_nothing = (desired.restore.as_ref())
        .is_none_or(|restore| restore.is_optional() && view.volumes().any(found_no_archive));

    // The operator records a size on the claims that it creates. If an earlier StoreCluster had
    // admitted clients to one, that claim would also have a cluster ID.
    let is_the_operators = |volume: &Volume| !volume.inherited || volume.marks.size.is_some();

    !view.has_run()
        && restores_nothing
        && desired.mirror.is_none()
        && view.volumes().all(is_the_operators)
}

/// Leaves out the settings that would get around authentication.
fn keep_auth_in_force(desired: &mut Desired, view: &View) {
    if !desired.auth.is_enabled() {
        return;
    }

    let undoes_auth =
        |flag: &String, _: &mut String| flag.trim_prefix("experimental-") == "unsafe-ignore-auth";
    for (flag, _) in desired.options.extract_if(.., undoes_auth) {
        let why = format!("options: {flag} would undo spec.auth and is ignored");
        desired.findings.push(Reason::InvalidSpec.because(why));
    }

    // The API server refuses this beside `spec.auth`, but knows nothing of the default.
    if desired.auth.is_implied && view.has_run() && desired.tls.allow_plaintext == Some(true) {
        desired.tls.allow_plaintext = Some(false);
        desired.findings.push(Reason::InvalidSpec.because(
            "authentication would lock out clients without a certificate: set spec.auth.mode to \
             Disabled first; still refusing plain text",
        ));
    }
}

/// Members know the operator and the clients only by their certificates.
fn keep_tls_under_auth(desired: &mut Desired, view: &View) {
    let mut transports = view.volumes().filter_map(|volume| volume.marks.transport);
    let is_enabled = (view.last_status.auth.as_ref()).is_some_and(|auth| auth.enabled);

    if desired.tls.enabled == Some(false)
        && transports.any(Transport::has_tls)
        && (is_enabled || view.has_awaiting_volume())
    {
        desired.tls.enabled = Some(true);
        desired.findings.push(Reason::InvalidSpec.because(
            "without TLS, authentication would lock out the operator and the clients: set \
             spec.auth.mode to Disabled first; keeping TLS",
        ));
    }
}

/// Volumes are replaced by smaller ones only if the data fits.
fn storage(desired: &mut Desired, view: &View) {
    let Some(current) = view.volumes().filter_map(|volume| volume.marks.size).max() else {
        return;
    };
    let data = view
        .last_status
        .sizes
        .as_ref()
        .map_or(0, |sizes| sizes.db_size);
    let share = desired
        .quota_percent
        .map_or(QUOTA_SHARE_PERCENT, |n| n.min(QUOTA_SHARE_PERCENT));
    if desired.storage_bytes >= current || data < desired.storage_bytes / 100 * share {
        return;
    }
    desired.findings.push(Reason::InvalidSpec.because(format!(
        "storage.size {} is too small for a database of {}; keeping {}",
        human(desired.storage_bytes),
        human(data),
        human(current)
    )));
    desired.storage_bytes = current;
    desired.storage.size = Quantity(current.to_string());
}

/// A restore from the archive takes the size that it records, and must have room for the data.
fn archived_size(desired: &mut Desired, view: &View) {
    let archive = desired.backup.as_mut().and_then(|it| it.archive.as_mut());
    if let Some((archive, bytes)) = archive.zip(view.last_status.grown_volume_bytes) {
        archive.portable_spec["storage"]["size"] = quantity::exact(bytes).0.into();
    }
}

/// A member may be removed before its successor has a volume, so a new class must exist.
fn storage_class(desired: &mut Desired, view: &View) {
    let class = &mut desired.storage.storage_class_name;
    let Some(missing) = class.take_if(|_| view.class_is_missing) else {
        return;
    };
    let mut bound = view.volumes().filter(|volume| !volume.pending);
    *class = bound.find_map(|volume| volume.class.clone());
    desired.findings.push(Reason::InvalidSpec.because(format!(
        "StorageClass {missing} does not exist, so the members keep their volumes: \
         see `kubectl get storageclass`"
    )));
}

/// A full disk stops a member, so the quota stays below the capacity of the smallest volume.
fn quota(desired: &mut Desired, view: &View, running: &Running<'_>) {
    let claims = || {
        view.volumes()
            .filter(|volume| volume.presence != Presence::Foreign)
    };
    let requested = claims()
        .map(|v| v.requested)
        .min()
        .unwrap_or(desired.storage_bytes);
    let volume = claims()
        .filter_map(|v| v.capacity)
        .fold(requested, i64::min);
    if let Some(percent) = desired.quota_percent {
        desired.quota_bytes = (volume / 100 * percent).max(QUOTA_MIN_BYTES);
        return;
    }
    let fits = |quota: &i64| (QUOTA_MIN_BYTES..volume).contains(quota);
    let wanted = desired.quota_bytes;
    if fits(&wanted) {
        return;
    }
    let share = (volume / 100 * QUOTA_SHARE_PERCENT).max(QUOTA_MIN_BYTES);
    let kept = running.quota().filter(fits).unwrap_or(share);
    let grown = requested.max(desired.storage_bytes);
    if desired.quota_is_default && wanted >= grown {
        desired.quota_bytes = kept.max(share);
        return;
    }
    desired.quota_bytes = kept;
    let message = |why: &str| format!("quota {} {why}; using {}", human(wanted), human(kept));
    desired.findings.push(if wanted < QUOTA_MIN_BYTES {
        Reason::InvalidSpec.because(message("must be at least 1 MiB"))
    } else if wanted >= grown {
        Reason::InvalidSpec.because(message(&format!(
            "must be smaller than the volume of {}",
            human(grown)
        )))
    } else {
        Reason::VolumeResizing.because(message("does not fit until the volume is resized"))
    });
}

/// The first member with a quota below its data would raise NOSPACE for the whole store.
fn keep_quota_above_data(desired: &mut Desired, view: &View, running: &Running<'_>) {
    let wanted = desired.quota_bytes;
    let Some(kept) = running.quota().filter(|kept| *kept > wanted) else {
        return;
    };

    let Some(sizes) = &running.status.sizes else {
        // A single member is updated even if it has never answered, and so never told its size.
        if !view.is_replicated() {
            desired.quota_bytes = kept;
        }
        return;
    };
    if has_headroom(wanted, sizes.db_size_in_use) {
        return;
    }

    desired.quota_bytes = kept;
    desired.findings.push(Reason::InvalidSpec.because(format!(
        "quota {} is too small: the data in use would fill over 90% of it; keeping {}",
        human(wanted),
        human(kept)
    )));
}

fn compaction(desired: &mut Desired, running: &Running<'_>) {
    let Some(wanted) = desired.compaction.take_if(|wanted| !is_valid(wanted)) else {
        return;
    };
    desired.findings.push(Reason::InvalidSpec.because(format!(
        "compaction.retention {:?} is invalid in mode {:?} and is ignored",
        wanted.retention, wanted.mode
    )));
    if let Some(stable) = PodInputs::stable(running.status) {
        desired.compaction = stable.compaction;
        return;
    }
    let mode = [CompactionMode::Periodic, CompactionMode::Revision]
        .into_iter()
        .find(|mode| running.flag("--auto-compaction-mode") == Some(mode.as_flag()));
    let retention = running
        .flag("--auto-compaction-retention")
        .map(str::to_owned);
    desired.compaction = mode
        .zip(retention)
        .map(|(mode, retention)| CompactionSpec { mode, retention })
        .filter(is_valid);
}

fn is_valid(compaction: &CompactionSpec) -> bool {
    let retention = &compaction.retention;
    retention.parse::<u64>().is_ok()
        || (compaction.mode == CompactionMode::Periodic && quantity::seconds(retention).is_some())
}
