//! A store whose members answer what the test has set, and accept every change.
//!
//! Certificates are really verified. The server's membership rules are modelled in `tests/sim`.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard};

use async_trait::async_trait;
use ballast_api::ballast::v1::{Loss, Mismatch, Slowness};
use ballast_api::{ClusterId, MemberId};
use ballast_archive::report;
use ballast_operator::clock;
use ballast_operator::cluster::desired::names::PEER_PORT;
use ballast_operator::store::accounts::{AccountChange, Accounts, ROOT};
use ballast_operator::store::{
    Admission, Alarm, AlarmType, Change, Group, History, Member, MemberReport, MirrorState,
    Progress, Scheme, StoreClient, StoreError, Target, Usage,
};
use ballast_operator::tls::{self, Credentials};

use super::auth_service;
use crate::mismatch::with_mismatches;

/// The release of the members, unless a test sets another.
const RELEASE: &str = "0.6.0";

/// What all members report.
#[derive(Clone, Debug)]
pub(crate) struct StoreReport {
    pub(crate) cluster_id: ClusterId,
    pub(crate) db_size: i64,
    pub(crate) db_size_in_use: i64,
    pub(crate) no_space_members: Vec<MemberId>,
}

impl StoreReport {
    pub(crate) fn of_member(&self, id: MemberId, leader: Option<MemberId>) -> MemberReport {
        MemberReport {
            cluster_id: self.cluster_id,
            id,
            leader,
            learner: false,
            term: 0,
            applied: 10,
            revision: 7,
            version: "3.7.3".to_owned(),
            db_size: self.db_size,
            db_size_in_use: self.db_size_in_use,
            quota: 1 << 30,
            release: RELEASE.to_owned(),
            defragmenting: false,
            disk_full: false,
            disk_free: None,
            log_growth: None,
            data_bytes: None,
            data_limit: None,
            history: None,
            certificate: None,
            trust: None,
            index_memory: None,
            slow: Vec::new(),
            mismatches: Vec::new(),
            stopped: false,
            losses: Vec::new(),
            admission: Some(Admission::All),
        }
    }

    pub(crate) fn of_group(&self, members: Vec<Member>, leader: Option<MemberId>) -> Group {
        let alarms = self.no_space_members.iter().map(|id| Alarm {
            member: Some(*id),
            kind: AlarmType::Nospace,
        });
        Group {
            cluster_id: self.cluster_id,
            leader,
            members,
            alarms: alarms.collect(),
            revision: Some(7),
        }
    }
}

#[derive(Default)]
pub(crate) struct State {
    report: Option<StoreReport>,
    calls: Vec<&'static str>,
    last_id: u64,
    /// Empty until the first member is asked.
    pub(crate) members: Vec<Member>,
    pub(crate) leader: Option<MemberId>,
    /// The files that the member of each host has loaded.
    pub(crate) loaded: BTreeMap<String, Credentials>,
    /// With None, the archiver does not answer.
    pub(crate) archiver: Option<report::State>,
    /// With None, the pod of a move does not answer.
    pub(crate) mirror: Option<MirrorState>,
    pub(crate) history: Option<History>,
    pub(crate) release: Option<String>,
    pub(crate) usage: Usage,
    /// In place of 1 GiB.
    pub(crate) quota: Option<i64>,
    pub(crate) index_memory: Option<(i64, i64)>,
    /// What each member finds slow.
    pub(crate) slow: BTreeMap<MemberId, Vec<Slowness>>,
    /// Both ends report each of these.
    pub(crate) mismatches: Vec<Mismatch>,
    /// Members with wrong data go on serving.
    pub(crate) only_warns: bool,
    /// What a linearizable read reaches, in place of the members' own revision.
    pub(crate) revision: Option<i64>,
    pub(crate) losses: Vec<Loss>,
    pub(crate) accounts: Accounts,
    /// The `--await-role` of the member of each host.
    pub(crate) awaited_roles: BTreeMap<String, Option<String>>,
}

#[derive(Default)]
pub(crate) struct FakeStore {
    state: Mutex<State>,
    /// Defragmentations block while a test holds this lock.
    pub(crate) busy: tokio::sync::Mutex<()>,
}

impl FakeStore {
    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// With None, no member answers.
    pub(crate) fn set_report(&self, report: Option<StoreReport>) {
        self.state().report = report;
    }

    pub(crate) fn calls(&self) -> Vec<&'static str> {
        std::mem::take(&mut self.state().calls)
    }
}

/// Whether each side would accept the other's certificate.
pub(crate) fn handshake(
    client: &Credentials,
    name: &str,
    member: &Credentials,
    host: &str,
) -> anyhow::Result<()> {
    // Signatures are slow to verify in a debug build, and most passes change no certificate.
    static ACCEPTED: Mutex<BTreeSet<u64>> = Mutex::new(BTreeSet::new());
    let key = BuildHasherDefault::<DefaultHasher>::default().hash_one((client, name, member, host));
    if ACCEPTED.lock().unwrap().contains(&key) {
        return Ok(());
    }
    let now = clock::now().0.as_second();
    let seen_by = |judge: &Credentials, other: &Credentials| Credentials {
        trust: judge.trust.clone(),
        ..other.clone()
    };
    tls::verify(&seen_by(member, client), Some(name), &[], now)?;
    tls::verify(
        &seen_by(client, member),
        Some(tls::MEMBER_NAME),
        &[host.to_owned()],
        now,
    )?;
    ACCEPTED.lock().unwrap().insert(key);
    Ok(())
}

impl State {
    fn admission(&self, host: &str) -> Admission {
        match self.awaited_roles.get(host) {
            Some(Some(role)) if !self.accounts.roles.contains_key(role) => Admission::Closed,
            _ if self.accounts.enabled => Admission::ByPermission,
            _ => Admission::All,
        }
    }

    fn require_root(&self, target: &Target) -> Result<(), StoreError> {
        let (own, host) = (target.credentials.as_ref().unwrap(), &target.host);
        handshake(own, ROOT, &self.loaded[host], host)
            .map_err(|error| StoreError::Unreachable(error.to_string()))
    }

    fn add(&mut self, peer_url: String, learner: bool) {
        self.last_id += 1;
        self.members.push(Member {
            id: MemberId(self.last_id),
            peer_url,
            learner,
        });
    }

    fn member(&mut self, id: MemberId) -> &mut Member {
        self.members
            .iter_mut()
            .find(|member| member.id == id)
            .unwrap()
    }
}

#[async_trait]
impl StoreClient for FakeStore {
    async fn status(&self, target: &Target) -> Result<MemberReport, StoreError> {
        let refused = || StoreError::Unreachable("connection refused".to_owned());
        let mut state = self.state();
        let report = state.report.clone().ok_or_else(refused)?;
        if state.members.is_empty() {
            let scheme = match target.credentials {
                Some(_) => Scheme::Https,
                None => Scheme::Http,
            };
            state.add(scheme.url(&target.host, PEER_PORT), false);
            state.leader = Some(MemberId(state.last_id));
        }
        let loaded = state.loaded.get(&target.host);
        if let Some(own) = &target.credentials {
            handshake(
                own,
                tls::OPERATOR_NAME,
                loaded.ok_or_else(refused)?,
                &target.host,
            )
            .map_err(|error| StoreError::Unreachable(error.to_string()))?;
        }
        let member = state
            .members
            .iter()
            .find(|m| m.peer_url.contains(&target.host))
            .ok_or_else(refused)?;
        let report = with_mismatches(report.of_member(member.id, state.leader), &state.mismatches);
        Ok(MemberReport {
            stopped: report.stopped && !state.only_warns,
            learner: member.learner,
            losses: state.losses.clone(),
            admission: Some(state.admission(&target.host)),
            index_memory: state.index_memory,
            slow: state.slow.get(&member.id).cloned().unwrap_or_default(),
            release: state.release.as_deref().unwrap_or(RELEASE).to_owned(),
            history: state.history.clone(),
            quota: state.quota.unwrap_or(report.quota),
            certificate: loaded.map(|files| tls::digest(&files.certificate)),
            trust: loaded.map(|files| tls::digest(&files.trust)),
            ..report
        })
    }

    async fn progress(&self, _: SocketAddr) -> Result<Progress, StoreError> {
        Err(StoreError::Unreachable("connection refused".to_owned()))
    }

    async fn usage(&self, _: &Target) -> Result<Usage, StoreError> {
        Ok(self.state().usage.clone())
    }

    async fn archiver_state(&self, _: SocketAddr) -> Result<report::State, StoreError> {
        let refused = || StoreError::Unreachable("connection refused".to_owned());
        self.state().archiver.clone().ok_or_else(refused)
    }

    async fn mirror_state(&self, _: SocketAddr) -> Result<MirrorState, StoreError> {
        let refused = || StoreError::Unreachable("connection refused".to_owned());
        self.state().mirror.clone().ok_or_else(refused)
    }

    async fn group(&self, _: &Target) -> Result<Group, StoreError> {
        let state = self.state();
        let report = state.report.as_ref().unwrap();
        let mut group = report.of_group(state.members.clone(), state.leader);
        group.revision = state.revision.or(group.revision);
        Ok(group)
    }

    async fn change(&self, _: &Target, change: Change) -> Result<(), StoreError> {
        let mut state = self.state();
        match change {
            Change::AddLearner { peer_url } => state.add(peer_url, true),
            Change::Promote(id) => state.member(id).learner = false,
            Change::Remove(id) => state.members.retain(|member| member.id != id),
            Change::SetPeerUrl { id, peer_url } => state.member(id).peer_url = peer_url,
            Change::MoveLeader(id) => state.leader = Some(id),
            Change::ReportLoss { seen_revision, .. } => state.losses.push(Loss {
                seen_revision,
                ..Loss::default()
            }),
            Change::AcceptLoss => state.losses.clear(),
            Change::Compact(_) => state.calls.push("compact"),
            Change::Disarm(alarm) => {
                state.calls.push("disarm");
                state
                    .report
                    .as_mut()
                    .unwrap()
                    .no_space_members
                    .retain(|id| Some(*id) != alarm.member);
            }
        }
        Ok(())
    }

    async fn accounts(&self, target: &Target) -> Result<Accounts, StoreError> {
        let state = self.state();
        state.require_root(target)?;
        Ok(state.accounts.clone())
    }

    async fn change_account(
        &self,
        target: &Target,
        change: AccountChange,
    ) -> Result<(), StoreError> {
        let mut state = self.state();
        state.require_root(target)?;
        state.calls.push("change an account");
        let refused = StoreError::Refused(change.describe());
        auth_service::apply(&mut state.accounts, change).ok_or(refused)
    }

    async fn defragment(&self, _: &Target) -> Result<(), StoreError> {
        self.state().calls.push("defragment");
        drop(self.busy.lock().await);
        if let Some(report) = self.state().report.as_mut() {
            report.db_size = report.db_size_in_use;
        }
        Ok(())
    }
}
