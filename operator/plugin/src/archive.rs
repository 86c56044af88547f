//! Describes a store's archive, for `status` and `backups`.

use std::net::SocketAddr;
use std::process::Stdio;

use anyhow::{Result, bail, ensure};
use ballast_archive::report::State;
use ballast_operator_core::clock;
use ballast_operator_core::cluster::archive_status::{REFRESH_SECS, update};
use ballast_operator_core::cluster::desired::names::METRICS_PORT;
use ballast_operator_core::crd::conditions::{self, ARCHIVING, BACKUP_VERIFIED};
use ballast_operator_core::crd::{ArchiveProof, ArchiveStatus, ProofOutcome};
use ballast_operator_core::store::{GrpcStoreClient, StoreClient};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::forward::{self, CONNECT_TIMEOUT, LOOPBACK};
use super::output::{Row, relative};
use super::session::{Session, Store};

/// What a store's archive can restore.
pub(super) struct Archive {
    pub status: Option<ArchiveStatus>,
    /// The archiver has just reported it. The operator's record may be five minutes old.
    is_current: bool,
}

impl Archive {
    pub(super) async fn of(session: &Session<'_>, store: &Store) -> Self {
        let mut status = store.status.archive.clone();
        let state = match &status {
            Some(recorded) => ask(session, store).await.filter(|s| s.uri == recorded.uri),
            None => None,
        };
        if let Some((status, state)) = status.as_mut().zip(state.as_ref()) {
            update(status, state, false);
        }
        let is_current = state.is_some_and(|state| state.restorable_to.is_some());
        Self { status, is_current }
    }

    /// Fails if `time` is in a gap, or after the end of an archive that no longer `advances`.
    pub(super) fn ensure_has(&self, time: jiff::Timestamp, advances: bool) -> Result<()> {
        let second = time.as_second();
        for gap in self.status.iter().flat_map(|archive| &archive.gaps) {
            let (from, to) = (gap.from.0, gap.to.0);
            ensure!(
                second <= from.as_second() || second >= to.as_second(),
                "{time} is in a gap of the archive, which has nothing between {from} and {to}"
            );
        }
        if let Some(Time(newest)) = self.status.as_ref().and_then(|a| a.restorable_to.as_ref()) {
            let unrecorded = if self.is_current { 0 } else { REFRESH_SECS };
            ensure!(
                advances || second <= newest.as_second() + unrecorded,
                "{time} is after the archive's newest point, {newest}; give --at latest"
            );
        }
        Ok(())
    }

    pub(super) fn rows(&self, store: &Store) -> Vec<Row> {
        let reason =
            |type_| conditions::get(&store.status.conditions, type_).map(|c| c.reason.clone());
        let archive = self.status.clone().unwrap_or_default();
        let point = |time: &Time| format!("{} ({})", time.0, relative(time));
        let remark = if self.is_current {
            ""
        } else {
            ", as the operator last recorded"
        };
        let newest = archive.restorable_to.as_ref().map(|to| point(to) + remark);
        let mut rows = vec![
            ("Archiving:", reason(ARCHIVING)),
            ("Archive:", self.status.as_ref().map(|a| a.uri.clone())),
            ("Timeline:", archive.timeline),
            ("Oldest point:", archive.restorable_from.as_ref().map(point)),
            ("Newest point:", newest),
        ];
        let gaps = archive.gaps.iter();
        rows.extend(gaps.map(|gap| ("Gap:", Some(format!("{} to {}", gap.from.0, gap.to.0)))));
        rows.push(("Proofs:", reason(BACKUP_VERIFIED)));
        rows.push((
            "Archive proof:",
            archive.last_proof.as_ref().map(describe_proof),
        ));
        rows
    }
}

/// Fails if `time` is in an archive that the store has left, and not in its present one.
pub(super) fn ensure_not_in_former(store: &Store, time: jiff::Timestamp) -> Result<()> {
    let Time(time) = clock::at(time.as_second());
    let is_in_present = store.status.archive.as_ref().is_some_and(|archive| {
        let is_in_gap = (archive.gaps.iter()).any(|gap| gap.from.0 < time && time < gap.to.0);
        !is_in_gap && (archive.restorable_from.as_ref()).is_some_and(|oldest| oldest.0 <= time)
    });

    let mut all = store.status.former_archives.iter();
    match all.rfind(|former| (former.from.0..=former.until.0).contains(&time)) {
        Some(former) if !is_in_present => bail!(
            "at {time}, {} had another archive: give --from {}. If that bucket or its key differ \
             from the store's present ones, add --endpoint, --credentials-secret or \
             --identity-secret",
            store.name,
            former.uri
        ),
        _ => Ok(()),
    }
}

/// The folder with the archives of every StoreCluster of a name. Each ends in `<UID>/archive`.
pub(super) fn of_all_namesakes(archive: &str) -> &str {
    archive.rsplitn(3, '/').last().unwrap_or(archive)
}

async fn ask(session: &Session<'_>, store: &Store) -> Option<State> {
    let pod = format!("{}-archive", store.name);
    let mut kubectl = forward::command(session, &pod, 0, METRICS_PORT);
    let started = forward::start(kubectl.stderr(Stdio::null()), CONNECT_TIMEOUT).await;
    let (_kubectl, port) = started.ok()?;
    let address = SocketAddr::from((LOOPBACK, port));
    GrpcStoreClient::default()
        .archiver_state(address)
        .await
        .ok()
}

pub(super) fn describe_proof(proof: &ArchiveProof) -> String {
    let (when, cause) = (
        relative(&proof.time),
        proof.message.as_deref().unwrap_or_default(),
    );
    match proof.outcome {
        ProofOutcome::Passed => format!(
            "passed {when}: restored revision {} in {}s",
            proof.revision, proof.restore_seconds
        ),
        ProofOutcome::Failed => format!("FAILED {when}: {cause}"),
        ProofOutcome::CouldNotRun => format!("could not run {when}: {cause}"),
    }
}
