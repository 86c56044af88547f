//! Plays the administrator of "On machines" in docs/server/migration.md, through a whole story.
//!
//! The administrator knows the manual and reads what the commands say, and knows nothing else.
//!
//! Not here: one run of a cut-over, and how its outcome is judged (`cutover.rs`).

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use ballast_api::etcdserverpb::{AlarmType, PutRequest};
use ballast_e2e::servers::store_server::free_port;
use ballast_e2e::wait::{Retry, wait_for};
use ballast_testkit::http;
use ballast_testkit::process::READY;
use rustix::process::Signal;
use serde_json::Value;

use super::clients::{APP, PREFIX, ROOT};
use super::cutover::{Obstacle, Outcome};
use super::settings::Settings;
use super::site::{LEARNER_NAME, Machine, PATIENCE, Run, Site, initial_cluster};
use super::store::{self, Store};
use super::story::{
    Configuration, Direction, Disturbance, Interruption, Learner, Mistake, Move, NoSpace,
    Rehearsal, Story, Tls, User,
};
use super::writers::Writers;

/// The quota of an etcd that gets full. One value of this size is still a valid request.
const SMALL_QUOTA_BYTES: usize = 1_500_000;
/// No story has enough obstacles and interruptions to need more cut-overs than this in one move.
const ATTEMPTS_MAX: usize = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    Completed,
    /// The administrator has stayed with the source of a move.
    GivenUp,
}

pub(super) async fn play(story: &Story, site: &Site<'_>) -> Result<Ending> {
    let mut store = found_etcd(site).await?;
    let writers = Writers::start(site).await?;
    writers.wait_for_puts().await?;
    if site.installation.no_space == Some(NoSpace::BeforeTheMove) {
        exceed_quota(site).await?;
    }

    let mut ending = Ending::Completed;
    for script in std::iter::once(story.move_in).chain(story.way_back) {
        let mut administrator = Administrator::new(site, &writers, store, script);
        let played = Box::pin(administrator.play()).await;
        ending = played.with_context(|| format!("moving {:?}", script.direction))?;
        store = match ending {
            Ending::Completed => administrator.target,
            Ending::GivenUp => administrator.source,
        };

        let judged = judge(site, &writers).await;
        judged.with_context(|| format!("in the store {}", store.name))?;
        if ending == Ending::GivenUp {
            break;
        }
    }

    store.stop();
    site.require_no_process().await?;
    Ok(ending)
}

/// Fails unless the store has the clients' earlier writes, accepts more, and has those too.
async fn judge(site: &Site<'_>, writers: &Writers) -> Result<()> {
    writers.compare(site).await?;
    writers.wait_for_puts().await?;
    writers.compare(site).await
}

async fn found_etcd<'a>(site: &'a Site<'a>) -> Result<Store<'a>> {
    let settings_of = |machine: &Machine| {
        let mut settings = site.settings(machine, "etcd");
        if site.installation.no_space.is_some() {
            settings.set("quota-backend-bytes", SMALL_QUOTA_BYTES.to_string());
        }
        settings
    };

    let mut etcd = Store::new(site, "etcd", site.etcd());
    for machine in &site.voters {
        etcd.configure(machine, &settings_of(machine))?;
    }
    etcd.start().await?;

    if site.installation.has_passwords {
        let root = site.root(&site.voters[0])?.without_login();
        root.enable_auth().await.context("enable authentication")?;
    }
    if site.installation.learner.is_some() {
        let settings = settings_of(&site.learner);
        etcd.add_learner(&site.learner, settings).await?;
    }
    Ok(etcd)
}

/// Sends a write that does not fit, to which etcd answers by raising its NOSPACE alarm.
async fn exceed_quota(site: &Site<'_>) -> Result<()> {
    site.diary.note("a client's write exceeds the quota");
    let client = site.application(&site.voters[0])?;
    let put = || async {
        let session = client.log_in().await?;
        let request = session.request(PutRequest {
            key: format!("{PREFIX}large").into(),
            value: vec![0; SMALL_QUOTA_BYTES].into(),
            ..Default::default()
        });
        match session.kv().put(request).await {
            Err(error) if error.message().contains("space exceeded") => Ok(Some(())),
            answer => bail!("the answer was {answer:?}"),
        }
    };
    wait_for("a write is refused for its size", PATIENCE, put).await
}

/// The administrator during one move.
pub(super) struct Administrator<'a> {
    pub(super) site: &'a Site<'a>,
    pub(super) writers: &'a Writers,
    pub(super) source: Store<'a>,
    /// The new store. It has no member until the move is decided.
    pub(super) target: Store<'a>,
    /// A mistake leaves the script when it is corrected, and an interruption when it has happened.
    pub(super) script: Move,
    /// All that a cut-over may still be refused for.
    pub(super) obstacles: Vec<Obstacle>,
    /// The members that the administrator names as stopped.
    pub(super) stopped: Vec<&'static str>,
    /// A command that did not know the server has spoken of `--wal-dir`.
    pub(super) drops_log_folder: bool,
}

/// A running mirror, and the port at which it shows its state.
struct Mirror<'a> {
    run: Run<'a>,
    port: u16,
}

impl<'a> Administrator<'a> {
    fn new(site: &'a Site<'a>, writers: &'a Writers, source: Store<'a>, script: Move) -> Self {
        let target = match script.direction {
            Direction::In => Store::new(site, "ballast", site.ballast()),
            Direction::Back => Store::new(site, "etcd-again", site.etcd()),
        };
        Self {
            site,
            writers,
            source,
            target,
            script,
            obstacles: Obstacle::all_of(site.installation, &script),
            stopped: Vec::new(),
            drops_log_folder: false,
        }
    }

    async fn play(&mut self) -> Result<Ending> {
        self.mirror().await?;

        for _ in 0..ATTEMPTS_MAX {
            if self.cut_over().await? != Outcome::Decided {
                if self.script.gives_up {
                    self.give_up().await?;
                    return Ok(Ending::GivenUp);
                }
                continue;
            }

            match self.script.interruption.take() {
                Some(Interruption::SecondThoughts) => {
                    self.return_to_source().await?;
                    continue;
                }
                Some(Interruption::Reboot) => {
                    self.source.start().await?;
                    self.let_clients_try_the_fence().await?;
                    self.source.stop();
                }
                _ => {}
            }
            self.start_target().await?;
            return Ok(Ending::Completed);
        }
        bail!("{ATTEMPTS_MAX} cut-overs have not made the move")
    }

    /// Runs the mirror until it is current, reads the plan, and stops the mirror.
    async fn mirror(&mut self) -> Result<()> {
        let mut mirror = self.start_mirror().await?;
        if let Some(Interruption::Mirror { after, by }) = self.script.interruption {
            self.script.interruption = None;

            // A mirror rightly fails if it cannot reach the source at its very start.
            if matches!(by, Disturbance::Restart(_)) {
                self.wait_until_current(&mut mirror).await?;
            }
            tokio::time::sleep(after).await;
            self.disturb(&mut mirror.run, by).await?;
            if by.signal().is_some() {
                drop(mirror);
                mirror = self.start_mirror().await?;
            }
        }
        self.wait_until_current(&mut mirror).await?;

        if self.script.is_careful {
            while self.read_plan().await? != Outcome::Approved {}
        }
        stop_mirror(mirror).await
    }

    async fn start_mirror(&self) -> Result<Mirror<'a>> {
        self.source.wait_for_quorum().await?;
        let mut words = match self.script.direction {
            Direction::In => {
                let data_dir = format!("--data-dir={}", self.copy_folder());
                vec!["mirror".to_owned(), "run".to_owned(), data_dir]
            }
            Direction::Back => self.words_for_member("back"),
        };
        words.extend(self.source_flags());

        let port = free_port();
        words.push(format!("--listen=127.0.0.1:{port}"));
        let run = self.run(&words)?;
        Ok(Mirror { run, port })
    }

    /// Waits until the mirror has been compared, and has all that the source has now.
    async fn wait_until_current(&self, mirror: &mut Mirror<'_>) -> Result<()> {
        let revision = self.source.wait_for_quorum().await?.revision;
        let url = format!("http://127.0.0.1:{}/state", mirror.port);
        let mut retry = Retry::new("the mirror is current", PATIENCE);
        loop {
            if let Some(status) = mirror.run.process.try_wait()? {
                bail!("the mirror has ended ({status}): {}", mirror.run.words());
            }

            let body = retry.record(http::get(&url).await).unwrap_or_default().1;
            let state: Value = serde_json::from_str(&body).unwrap_or_default();
            let is_compared =
                self.script.direction == Direction::Back || state["checks"].as_u64() > Some(0);
            let has_caught_up = state["revision"].as_i64() >= Some(revision);
            if state["phase"] == "Shadowing" && is_compared && has_caught_up {
                return Ok(());
            }
            retry.sleep().await?;
        }
    }

    /// Signals the command and waits for its end, or restarts a member of the source.
    pub(super) async fn disturb(&mut self, run: &mut Run<'_>, by: Disturbance) -> Result<()> {
        self.site.diary.note(&format!("interrupting: {by:?}"));
        if let Disturbance::Restart(index) = by {
            return self.source.restart_member(index).await;
        }
        if let Some(signal) = by.signal() {
            run.end_by(signal).await?;
        }
        Ok(())
    }

    /// Takes the time that a person takes to stop a fenced source, in which the clients go on.
    pub(super) async fn let_clients_try_the_fence(&self) -> Result<()> {
        if self.is_source_nearly_full() {
            exceed_quota(self.site).await?;
        }
        self.writers.wait_for_tried_deletions().await
    }

    pub(super) fn is_source_nearly_full(&self) -> bool {
        self.script.direction == Direction::In
            && self.site.installation.no_space == Some(NoSpace::UnderTheFence)
    }

    /// Stays with the source. Running the mirror again takes care of a fence that is left.
    async fn give_up(&mut self) -> Result<()> {
        self.site.diary.note("giving up");
        let mut mirror = self.start_mirror().await?;
        let look = || async { Ok((!self.source.is_fenced().await?).then_some(())) };
        wait_for("the mirror lifts the fence", PATIENCE, look).await?;
        self.wait_until_current(&mut mirror).await?;
        stop_mirror(mirror).await?;

        if self.script.direction == Direction::Back {
            return Ok(());
        }
        if self.site.installation.no_space.is_some() {
            self.source.disarm(&[AlarmType::Nospace]).await?;
        }

        // A second store must not come about if somebody starts Ballast on the copy. The server
        // gets ports of its own, because the source has the machine's.
        let mut settings = self.correct_settings(&self.site.voters[0]);
        for name in ["listen-client-urls", "listen-peer-urls"] {
            settings.set(name, format!("http://127.0.0.1:{}", free_port()));
        }
        let launch = self.target.install(&self.site.voters[0], &settings)?;
        let mut server = store::spawn(self.site, "undecided", &launch)?;
        let ended = server.wait_exit(PATIENCE).await;
        ensure!(
            ended.is_ok() && !server.log().contains(READY),
            "Ballast serves a copy that is not cut over"
        );
        Ok(())
    }

    /// Goes on with the source after the decision, and later begins the move again.
    async fn return_to_source(&mut self) -> Result<()> {
        self.source.start().await?;
        let alarms = [AlarmType::Corrupt, AlarmType::Nospace];
        self.source.disarm(&alarms).await?;
        self.writers.wait_for_puts().await?;
        self.repeat_stale_cutover().await?;

        fs::remove_dir_all(self.copy_folder())?;
        // The first cut-over may have left its copy's log in etcd's log folder.
        let has_log = |folder: &str| fs::read_dir(folder).is_ok_and(|files| files.count() > 0);
        let settings = self.first_settings();
        if self.script.rehearsal != Rehearsal::Nothing
            && settings.get("wal-dir").is_some_and(has_log)
        {
            self.obstacles.push(Obstacle::OldLog);
        }
        self.mirror().await
    }

    /// Starts the first new member, and adds the others with empty folders.
    async fn start_target(&mut self) -> Result<()> {
        let (first, others) = self.site.voters.split_first().expect("there is a voter");
        self.target.configure(first, &self.first_settings())?;
        self.target.start().await?;

        for machine in others {
            let settings = self.correct_settings(machine);
            let folders = ["data-dir", "wal-dir"].map(|name| settings.get(name));
            for folder in folders.into_iter().flatten().map(Path::new) {
                if folder.exists() {
                    fs::remove_dir_all(folder)?;
                }
            }
            self.target.add_learner(machine, settings).await?;
            self.target.promote(machine).await?;
        }
        Ok(())
    }

    pub(super) fn run(&self, words: &[String]) -> Result<Run<'a>> {
        let user = match self.site.installation.user {
            User::NobodyMovedByRoot if self.script.rehearsal == Rehearsal::Nothing => User::Nobody,
            User::NobodyMovedByRoot => User::Root,
            user => user,
        };
        self.site.run(words, user)
    }

    fn copy_folder(&self) -> String {
        self.site.path(&format!("m1-{}-data", self.target.name))
    }

    /// Ballast gets new folders. etcd gets its old settings, except for the copy and the quota.
    fn correct_settings(&self, machine: &Machine) -> Settings {
        let mut settings = match self.script.direction {
            Direction::In => self.site.settings(machine, "ballast"),
            Direction::Back => self.site.settings(machine, "etcd"),
        };
        if machine.name == self.site.voters[0].name {
            settings.set("data-dir", self.copy_folder());
            if self.drops_log_folder {
                settings.remove("wal-dir");
            }
        }
        settings
    }

    /// The settings of the first new member, with the mistake that is not corrected yet.
    pub(super) fn first_settings(&self) -> Settings {
        let site = self.site;
        let mut settings = self.correct_settings(&site.voters[0]);
        match self.script.mistake {
            Some(Mistake::RefusedSetting) => {
                let (name, value) = self.refused_setting();
                settings.set(name, value);
            }
            Some(Mistake::UnreadableKey) => {
                settings.set("key-file", site.path("pki/unreadable.key"));
            }
            Some(Mistake::CertificateWithoutName) => {
                settings.set("cert-file", site.path("pki/nameless.crt"));
                settings.set("key-file", site.path("pki/nameless.key"));
            }
            Some(Mistake::OtherDataFolder) => settings.set("data-dir", site.path("elsewhere")),
            Some(Mistake::EtcdsLogFolder) => settings.set("wal-dir", site.path("m1-etcd-log")),
            None => {}
        }
        settings
    }

    /// The name and the value of a setting with which the new server does not start.
    pub(super) fn refused_setting(&self) -> (&'static str, &'static str) {
        // Both servers pass over a variable or an option that they do not know.
        let is_flag = matches!(
            self.site.installation.configuration,
            Configuration::Flags | Configuration::Unit
        );
        match self.script.direction {
            Direction::In if is_flag => ("enable-v2", "true"),
            Direction::Back if is_flag => ("storage-engine", "redb"),
            _ => ("auto-compaction-mode", "daily"),
        }
    }

    /// A subcommand of `ballast mirror`, with the flags that describe the new member.
    pub(super) fn words_for_member(&self, subcommand: &str) -> Vec<String> {
        let first = &self.site.voters[0];
        let mut words = vec![
            "mirror".to_owned(),
            subcommand.to_owned(),
            format!("--data-dir={}", self.copy_folder()),
            format!("--name={}", first.name),
            format!("--initial-advertise-peer-urls={}", first.peer_url()),
            format!("--initial-cluster={}", initial_cluster([first])),
        ];
        if self.script.direction == Direction::Back && self.script.is_careful {
            words.push("--prove-with=etcd".to_owned());
        }
        words
    }

    pub(super) fn source_flags(&self) -> Vec<String> {
        let site = self.site;
        let mut urls: Vec<String> = site.voters.iter().map(Machine::client_url).collect();
        if self.script.direction == Direction::In && !self.stopped.contains(&LEARNER_NAME) {
            match site.installation.learner {
                Some(Learner::ListedFirst) => urls.insert(0, site.learner.client_url()),
                Some(Learner::ListedLast) => urls.push(site.learner.client_url()),
                Some(Learner::Forgotten) | None => {}
            }
        }

        let mut flags = vec![format!("--endpoints={}", urls.join(","))];
        if site.installation.tls != Tls::Off {
            flags.push(format!("--cacert={}", site.path("pki/ca.crt")));
        }
        if site.installation.tls == Tls::Mutual {
            flags.push(format!("--cert={}", site.path("pki/root.crt")));
            flags.push(format!("--key={}", site.path("pki/root.key")));
        }
        if site.installation.has_passwords {
            flags.push(format!("--user={}:{}", ROOT.name, ROOT.password));
        }
        flags
    }

    /// Writes the new server's settings down, and returns the flags that name it and its clients.
    pub(super) fn rehearsal_flags(&self) -> Result<Vec<String>> {
        if self.script.rehearsal == Rehearsal::Nothing {
            return Ok(Vec::new());
        }
        let site = self.site;
        let first = &site.voters[0];
        let launch = self.target.install(first, &self.first_settings())?;
        let mut flags = vec![launch.rehearsal_flag()];

        let unit_names_user = site.installation.configuration == Configuration::Unit;
        if site.installation.user == User::NobodyMovedByRoot && !unit_names_user {
            flags.push("--server-user=nobody".to_owned());
        }

        if self.script.rehearsal == Rehearsal::ServerAndClients {
            flags.push(format!("--client-endpoints={}", first.url_of_clients()));
            if site.installation.tls != Tls::Off || site.installation.has_passwords {
                let folder = site.credentials(APP);
                flags.push(format!("--client-credentials-dir={}", folder.display()));
            }
        }
        Ok(flags)
    }
}

async fn stop_mirror(mut mirror: Mirror<'_>) -> Result<()> {
    let status = mirror.run.end_by(Signal::INT).await?;
    ensure!(status.success(), "Ctrl-C ends the mirror with {status}");
    Ok(())
}
