//! Starts, grows and stops the members of one store, which is etcd or Ballast.
//!
//! A member is always killed, because the last members of an etcd take seconds to stop.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use ballast_api::etcdserverpb as pb;
use ballast_e2e::wait::wait_for;
use ballast_testkit::process::{READY, ServerProcess};

use super::clients::Session;
use super::settings::{Launch, Settings};
use super::site::{Machine, PATIENCE, Site, initial_cluster};

pub(super) struct Store<'a> {
    site: &'a Site<'a>,
    /// Tells this store from the others of the run, in the diary and in the names of files.
    pub(super) name: &'static str,
    program: PathBuf,
    members: Vec<Member>,
}

struct Member {
    machine: Machine,
    launch: Launch,
    process: Option<ServerProcess>,
}

impl<'a> Store<'a> {
    /// A store that has no members yet.
    pub(super) fn new(site: &'a Site<'a>, name: &'static str, program: PathBuf) -> Self {
        Self {
            site,
            name,
            program,
            members: Vec::new(),
        }
    }

    /// Writes a member's settings down, in the installation's way.
    pub(super) fn install(&self, machine: &Machine, settings: &Settings) -> Result<Launch> {
        let installation = self.site.installation;
        let stem = self.site.path(&format!("{}-{}", machine.name, self.name));
        let way = installation.configuration;
        settings.install(way, &self.program, installation.user, &stem)
    }

    /// Gives the store a member, which is not started yet.
    pub(super) fn configure(&mut self, machine: &Machine, settings: &Settings) -> Result<()> {
        self.members.push(Member {
            machine: machine.clone(),
            launch: self.install(machine, settings)?,
            process: None,
        });
        Ok(())
    }

    /// Starts the members that do not run, and waits until all are ready.
    pub(super) async fn start(&mut self) -> Result<()> {
        let stopped = |member: &&mut Member| member.process.is_none();
        for member in self.members.iter_mut().filter(stopped) {
            let name = format!("{}-{}", member.machine.name, self.name);
            member.process = Some(spawn(self.site, &name, &member.launch)?);
        }

        for member in &mut self.members {
            let process = member.process.as_mut().expect("it was started above");
            let ready = process.wait_for_log(READY).await;
            let name = &member.machine.name;
            ready.with_context(|| format!("{name} of {} does not get ready", self.name))?;
        }
        Ok(())
    }

    pub(super) fn stop(&mut self) {
        self.site.diary.note(&format!("stopping {}", self.name));
        for member in &mut self.members {
            member.process = None;
        }
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.members.iter().all(|member| member.process.is_none())
    }

    pub(super) async fn restart_member(&mut self, index: usize) -> Result<()> {
        let member = &mut self.members[index];
        let name = &member.machine.name;
        self.site.diary.note(&format!("killing {name}"));
        member.process = None;
        self.start().await
    }

    /// Stops a member for good. The others still list it.
    pub(super) fn retire(&mut self, name: &str) {
        self.site.diary.note(&format!("stopping {name} for good"));
        self.members.retain(|member| member.machine.name != name);
    }

    /// Adds a machine as a learner, and starts it.
    pub(super) async fn add_learner(
        &mut self,
        machine: &Machine,
        mut settings: Settings,
    ) -> Result<()> {
        let peer_url = machine.peer_url();
        let add = async |root: Session| Ok(root.add_learner(&peer_url).await?);
        self.as_root("the learner is added", add).await?;

        let present = self.members.iter().map(|member| &member.machine);
        settings.set("initial-cluster", initial_cluster(present.chain([machine])));
        settings.set("initial-cluster-state", "existing");
        self.configure(machine, &settings)?;
        self.start().await
    }

    pub(super) async fn promote(&self, machine: &Machine) -> Result<()> {
        let promote = async |root: Session| {
            // A request that timed out may have promoted the member all the same.
            let member = root.add_learner(&machine.peer_url()).await?;
            if member.is_learner {
                root.promote(member.id).await?;
            }
            Ok(())
        };
        self.as_root("the learner is promoted", promote).await
    }

    /// Waits until every voter serves a linearizable read, and returns the last one's header.
    pub(super) async fn wait_for_quorum(&self) -> Result<pb::ResponseHeader> {
        let read_all = || async {
            let mut header = None;
            for machine in &self.site.voters {
                header = Some(self.site.root(machine)?.log_in().await?.header().await?);
            }
            Ok(header)
        };
        wait_for("each voter serves reads", PATIENCE, read_all).await
    }

    /// Whether the store has an alarm of a cut-over. Such an alarm names no real member.
    pub(super) async fn is_fenced(&self) -> Result<bool> {
        let look = async |root: Session| {
            let members = root.members().await?;
            let is_member = |id| members.iter().any(|member| member.id == id);
            let alarms = root.alarms().await?;
            Ok(alarms.iter().any(|alarm| !is_member(alarm.member_id)))
        };
        self.as_root("the list of alarms", look).await
    }

    pub(super) async fn disarm(&self, kinds: &[pb::AlarmType]) -> Result<()> {
        self.site.diary.note(&format!("disarming {kinds:?}"));
        let disarm = async |root: Session| {
            for alarm in root.alarms().await? {
                if kinds.contains(&alarm.alarm()) {
                    root.disarm(&alarm).await?;
                }
            }
            Ok(())
        };
        self.as_root("the alarms are disarmed", disarm).await
    }

    /// Repeats `work` on the first machine until it succeeds.
    async fn as_root<T>(&self, what: &str, work: impl AsyncFn(Session) -> Result<T>) -> Result<T> {
        let client = self.site.root(&self.site.voters[0])?;
        let attempt = || async { work(client.log_in().await?).await.map(Some) };
        wait_for(what, PATIENCE, attempt).await
    }
}

pub(super) fn spawn(site: &Site<'_>, name: &str, launch: &Launch) -> Result<ServerProcess> {
    let line = launch.command_line();
    site.diary.note(&format!("starting {name}: {line}"));

    let mut command = site.command(Path::new(&launch.program), site.installation.user);
    command.args(&launch.flags).envs(&launch.variables);
    ServerProcess::spawn_with_log(&mut command, &site.diary.new_log(name))
}
