//! Provides the machines of one installation: ports, folders, certificates and programs.
//!
//! etcd and Ballast take turns on the same ports. All processes run in a folder of the
//! installation's user, and without this program's variables.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use anyhow::{Result, ensure};
use ballast_e2e::host::interrupt;
use ballast_e2e::host::pki::Pki;
use ballast_e2e::servers::store_server::{Program, free_port};
use ballast_e2e::wait::{Retry, wait_for};
use ballast_testkit::process::{ServerProcess, read_log};
use rustix::process::Signal;
use tempfile::TempDir;

use super::clients::{APP, Account, CLIENTS_NAME, Client, ROOT};
use super::diary::Diary;
use super::settings::Settings;
use super::story::{Installation, Tls, User};

/// Ends a wait that hangs. Nothing is proved by it, so it is long enough for a busy machine.
pub(super) const PATIENCE: Duration = Duration::from_mins(1);
pub(super) const LEARNER_NAME: &str = "newcomer";
/// The user ID and the group ID of `nobody`.
const NOBODY: u32 = 65_534;
/// The address that the servers advertise, and that the administrator uses.
const ADDRESS: &str = "127.0.0.1";

/// Copies of the programs that every user may run. The originals may lie in root's home folder.
pub(super) struct Programs(TempDir);

impl Programs {
    pub(super) fn provide(releases: impl Iterator<Item = &'static str>) -> Result<Self> {
        let programs = Self(public_folder("ballast-move-programs-")?);
        fs::copy(Program::under_test()?.path, programs.ballast())?;

        for release in releases.collect::<BTreeSet<_>>() {
            let etcd = match release {
                "3.7" => Program::etcd()?,
                earlier => Program::earlier_etcd(earlier)?,
            };
            fs::create_dir(programs.folder_of(release))?;
            fs::copy(etcd.path, programs.folder_of(release).join("etcd"))?;
        }
        Ok(programs)
    }

    fn ballast(&self) -> PathBuf {
        self.0.path().join("ballast")
    }

    fn folder_of(&self, release: &str) -> PathBuf {
        self.0.path().join(release)
    }
}

fn public_folder(prefix: &str) -> Result<TempDir> {
    let folder = TempDir::with_prefix(prefix)?;
    fs::set_permissions(folder.path(), Permissions::from_mode(0o755))?;
    Ok(folder)
}

#[derive(Clone, Debug)]
pub(super) struct Machine {
    pub(super) name: String,
    scheme: &'static str,
    client_port: u16,
    peer_port: u16,
}

impl Machine {
    fn new(name: String, tls: Tls) -> Self {
        Self {
            name,
            scheme: if tls == Tls::Off { "http" } else { "https" },
            client_port: free_port(),
            peer_port: free_port(),
        }
    }

    pub(super) fn client_url(&self) -> String {
        format!("{}://{ADDRESS}:{}", self.scheme, self.client_port)
    }

    /// The client URL under the name that only the clients use.
    pub(super) fn url_of_clients(&self) -> String {
        format!("{}://{CLIENTS_NAME}:{}", self.scheme, self.client_port)
    }

    pub(super) fn peer_url(&self) -> String {
        format!("{}://{ADDRESS}:{}", self.scheme, self.peer_port)
    }
}

/// The value of `--initial-cluster` that lists these machines.
pub(super) fn initial_cluster<'a>(machines: impl IntoIterator<Item = &'a Machine>) -> String {
    let entry = |machine: &Machine| format!("{}={}", machine.name, machine.peer_url());
    let entries: Vec<String> = machines.into_iter().map(entry).collect();
    entries.join(",")
}

pub(super) struct Site<'a> {
    pub(super) installation: &'a Installation,
    pub(super) diary: &'a Diary,
    pub(super) voters: Vec<Machine>,
    pub(super) learner: Machine,
    programs: &'a Programs,
    folder: TempDir,
}

impl<'a> Site<'a> {
    pub(super) fn new(
        installation: &'a Installation,
        programs: &'a Programs,
        diary: &'a Diary,
    ) -> Result<Self> {
        let voter = |number| Machine::new(format!("m{number}"), installation.tls);
        let site = Self {
            installation,
            diary,
            voters: (1..=installation.voters).map(voter).collect(),
            learner: Machine::new(LEARNER_NAME.to_owned(), installation.tls),
            programs,
            folder: public_folder("ballast-move-")?,
        };
        site.issue_certificates()?;
        site.write_credentials(ROOT)?;
        site.write_credentials(APP)?;

        // The unreadable key belongs to root. Root can read every file, so for root it is missing.
        if installation.user != User::Root {
            give_to_nobody(site.folder.path())?;
            fs::copy(site.path("pki/server.key"), site.path("pki/unreadable.key"))?;
        }
        Ok(site)
    }

    fn issue_certificates(&self) -> Result<()> {
        let pki = Pki::create(Path::new(&self.path("pki")))?;
        pki.server("server", &[ADDRESS, CLIENTS_NAME])?;
        pki.server("nameless", &[ADDRESS])?;
        pki.client(ROOT.name, ROOT.name, &[])?;
        pki.client(APP.name, APP.name, &[])
    }

    /// Fills a folder as `--credentials-dir` reads it, with only what this installation needs.
    fn write_credentials(&self, account: Account) -> Result<()> {
        let folder = self.credentials(account);
        fs::create_dir(&folder)?;

        if self.installation.tls != Tls::Off {
            fs::copy(self.path("pki/ca.crt"), folder.join("ca.crt"))?;
        }
        if self.installation.tls == Tls::Mutual {
            let issued = |extension| self.path(&format!("pki/{}.{extension}", account.name));
            fs::copy(issued("crt"), folder.join("tls.crt"))?;
            fs::copy(issued("key"), folder.join("tls.key"))?;
        }
        if self.installation.has_passwords {
            fs::write(folder.join("user"), account.name)?;
            fs::write(folder.join("password"), account.password)?;
        }
        Ok(())
    }

    pub(super) fn credentials(&self, account: Account) -> PathBuf {
        self.path(&format!("credentials-of-{}", account.name))
            .into()
    }

    /// A path in the installation's folder, as text for a flag.
    pub(super) fn path(&self, name: &str) -> String {
        self.folder.path().join(name).display().to_string()
    }

    pub(super) fn ballast(&self) -> PathBuf {
        self.programs.ballast()
    }

    pub(super) fn etcd(&self) -> PathBuf {
        let folder = self.programs.folder_of(self.installation.release);
        folder.join("etcd")
    }

    /// A machine's settings for etcd or Ballast. `owner` is a part of the names of the folders.
    pub(super) fn settings(&self, machine: &Machine, owner: &str) -> Settings {
        let name = &machine.name;
        let mut settings = Settings::default();
        settings.set("name", name);
        settings.set("data-dir", self.path(&format!("{name}-{owner}-data")));
        if self.installation.has_log_folder {
            settings.set("wal-dir", self.path(&format!("{name}-{owner}-log")));
        }
        settings.set("listen-client-urls", machine.client_url());
        settings.set("advertise-client-urls", machine.client_url());
        settings.set("listen-peer-urls", machine.peer_url());
        settings.set("initial-advertise-peer-urls", machine.peer_url());
        settings.set("initial-cluster", initial_cluster(&self.voters));

        // These only save time. The strict check makes each new member wait five seconds.
        settings.set("bcrypt-cost", "4");
        settings.set("strict-reconfig-check", "false");

        if self.installation.tls != Tls::Off {
            settings.set("cert-file", self.path("pki/server.crt"));
            settings.set("key-file", self.path("pki/server.key"));
            settings.set("peer-cert-file", self.path("pki/server.crt"));
            settings.set("peer-key-file", self.path("pki/server.key"));
            settings.set("peer-trusted-ca-file", self.path("pki/ca.crt"));
            settings.set("peer-client-cert-auth", "true");
        }
        if self.installation.tls == Tls::Mutual {
            settings.set("trusted-ca-file", self.path("pki/ca.crt"));
            settings.set("client-cert-auth", "true");
        }
        settings
    }

    /// A client with the scheme, the name and the credentials that the applications have.
    pub(super) fn application(&self, machine: &Machine) -> Result<Client> {
        Client::new(machine.url_of_clients(), &self.credentials(APP))
    }

    pub(super) fn root(&self, machine: &Machine) -> Result<Client> {
        Client::new(machine.client_url(), &self.credentials(ROOT))
    }

    /// A command of `user`, who has the installation's etcd on the PATH.
    pub(super) fn command(&self, program: &Path, user: User) -> Command {
        let etcd_folder = self.programs.folder_of(self.installation.release);
        let mut command = Command::new(program);
        command.env_clear().current_dir(self.folder.path());
        command.env("PATH", format!("{}:/usr/bin:/bin", etcd_folder.display()));
        if user != User::Root {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }

    /// Starts `ballast` with these words.
    pub(super) fn run(&self, words: &[String], user: User) -> Result<Run<'a>> {
        let line = words.join(" ");
        self.diary.note(&format!("{user:?}$ ballast {line}"));
        let log = self.diary.new_log(&words[..2].join("-"));
        let mut command = self.command(&self.ballast(), user);
        Ok(Run {
            process: ServerProcess::spawn_with_log(command.args(words), &log)?,
            log,
            diary: self.diary,
        })
    }

    /// Fails if a process goes on working in the installation's folder, such as the server of a
    /// rehearsal whose cut-over was killed. The caller has stopped all processes that it knows.
    pub(super) async fn require_no_process(&self) -> Result<()> {
        let look = || async {
            for process in fs::read_dir("/proc")?.flatten() {
                let folder = fs::read_link(process.path().join("cwd")).unwrap_or_default();
                ensure!(
                    !folder.starts_with(self.folder.path()),
                    "this still runs: {}",
                    read_log(&process.path().join("cmdline")).replace('\0', " ")
                );
            }
            Ok(Some(()))
        };
        wait_for("no process is left over", PATIENCE, look).await
    }
}

fn give_to_nobody(path: &Path) -> Result<()> {
    chown(path, Some(NOBODY), Some(NOBODY))?;
    if path.is_dir() {
        for entry in fs::read_dir(path)? {
            give_to_nobody(&entry?.path())?;
        }
    }
    Ok(())
}

/// A command of the administrator. When it is dropped, it is killed, and its words are noted.
pub(super) struct Run<'a> {
    pub(super) process: ServerProcess,
    log: PathBuf,
    diary: &'a Diary,
}

impl Run<'_> {
    /// All that the command has printed so far.
    pub(super) fn words(&self) -> String {
        read_log(&self.log)
    }

    /// Sends the signal, unless the command has ended, and waits for that end.
    pub(super) async fn end_by(&mut self, signal: Signal) -> Result<ExitStatus> {
        // What a shell starts in the background ignores SIGINT, and so does each descendant until
        // it installs a handler. At a terminal, no Ctrl-C would be lost in that way.
        let mut retry = Retry::new("the command heeds the signal", PATIENCE).without_backoff();
        while self.process.try_wait()?.is_none() {
            if !self.ignores(signal) {
                self.process.signal(signal)?;
                break;
            }
            retry.sleep().await?;
        }
        self.wait().await
    }

    fn ignores(&self, signal: Signal) -> bool {
        interrupt::is_ignored(self.process.id(), signal).unwrap_or(false)
    }

    pub(super) async fn wait(&mut self) -> Result<ExitStatus> {
        self.process.wait_exit(PATIENCE).await
    }
}

impl Drop for Run<'_> {
    fn drop(&mut self) {
        let end = match self.process.try_wait() {
            Ok(Some(status)) => format!("ended ({status})"),
            _ => "was still running".to_owned(),
        };
        let words = self.words();
        self.diary
            .note(&format!("the command {end}, and said:\n{words}"));
    }
}
