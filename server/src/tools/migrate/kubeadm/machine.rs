//! Checks a kubeadm machine for a move, and keeps the move's record on it.

use std::fs::{self, File, TryLockError};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb::Member;
use ballast_storage::dirs;
use ballast_text::mirror::DECIDED_PREFIX;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::api::{Api, ImageFields};
use super::manifest::Manifest;
use super::{Request, Store, etcd_flags, in_time};
use crate::client::{Endpoints, Options};
use crate::config::data_dir::DIR_MODE;
use crate::config::flags::env_name;
use crate::config::quota_bytes_of;
use crate::tools::migrate::mirror::survey::{self, Survey};
use crate::tools::migrate::mirror::{Monitor, Seal, write_block};
use crate::tools::migrate::rehearsal::User;
use crate::tools::offline::staging;
use crate::transport::net::url::Url;
use crate::transport::tls::Tls;
use crate::transport::tls::options::TlsOptions;

/// The static pod of this machine's member, whichever store it runs.
pub(super) const MANIFEST: &str = "/etc/kubernetes/manifests/etcd.yaml";
pub(super) const WAY_BACK_POD: &str = "/etc/kubernetes/manifests/ballast-way-back.yaml";
/// The directory for etcd that the pod of the way back keeps current.
pub(super) const ETCD_FOLDER: &str = "/var/lib/etcd-standby";
/// The folder of the record. It also holds the manifest with etcd's image, as `etcd.yaml`, which
/// the script `packaging/kubeadm/ballast` reads.
pub(super) const STATE: &str = "/etc/kubernetes/ballast-move";
/// The place for a manifest that was changed during the cut-over. `move finish` leaves it.
const CHANGED_MANIFEST: &str = "/etc/kubernetes/etcd.yaml.changed";
/// The member ID in the alarm that says that the move is decided.
pub(super) const DECIDED: u64 = DECIDED_PREFIX << 32;
/// The time between two tries to lock the old data. It is short because writers are waiting.
const LOCK_INTERVAL: Duration = Duration::from_millis(5);

/// The plan of a move, and how far this machine has got. A later release may have to complete the
/// move, so the fields' names are a format.
#[derive(Debug, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "the fields are a format")]
pub(super) struct Record {
    pub(super) to: Store,
    /// The name of this machine's member, in both stores.
    pub(super) name: String,
    /// The data directory by its path on this machine, which the pod may know by another.
    pub(super) data_dir: PathBuf,
    /// The old store's cluster ID. The new store has the same URLs, so only this tells them apart.
    pub(super) cluster_id: u64,
    /// The old store's members, in the order of their names.
    pub(super) members: Vec<Peer>,
    /// The manifest that the old member runs.
    pub(super) old: Manifest,
    /// The new member's manifest, whose list of members is set only when it is written.
    pub(super) new: Manifest,
    /// How kubeadm's configuration names the old image and the new one.
    pub(super) old_image_fields: ImageFields,
    pub(super) new_image_fields: ImageFields,
    /// The user has prepared this machine with `--skip-rehearsal`.
    #[serde(default)]
    pub(super) skips_rehearsal: bool,
    /// The move can no longer be given up.
    pub(super) is_decided: bool,
    /// The state of the old store that the copy equals. Only the first machine has it, from the
    /// decision on.
    pub(super) seal: Option<Seal>,
    /// The first machine's member was still at the seal after all others had stopped, so the copy
    /// has every write.
    pub(super) is_confirmed: bool,
    /// This machine has played its whole part.
    pub(super) is_done: bool,
}

/// A member of the old store.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Peer {
    pub(super) id: u64,
    pub(super) name: String,
    pub(super) client_url: String,
    pub(super) raft_url: String,
}

/// This control-plane machine, as its record describes it.
pub(super) struct Machine {
    pub(super) record: Record,
}

impl Peer {
    /// Fails unless every member is a voter that has started.
    pub(super) fn all_of(members: Vec<Member>) -> Result<Vec<Self>> {
        members.into_iter().map(Self::of).collect()
    }

    fn of(member: Member) -> Result<Self> {
        // A member publishes its client URLs when it first starts.
        let id = member.id;
        let urls = member.client_ur_ls.first().zip(member.peer_ur_ls.first());
        let (client_url, peer_url) = urls.filter(|_| !member.is_learner).with_context(|| {
            format!("member {id:x} is still joining: wait for it, or remove it with etcdctl")
        })?;
        Ok(Self {
            id,
            client_url: client_url.clone(),
            raft_url: peer_url.clone(),
            name: member.name,
        })
    }

    /// The ID of the lease that this member's machine keeps alive while it waits for a move to that
    /// store. Unlike a key, a lease leaves no trace in the store.
    pub(super) fn lease(&self, to: Store) -> i64 {
        // The highest bit is clear, so that the ID is not negative. The lowest is the direction, so
        // that a machine which waits for the opposite move does not count as ready.
        let member_bits = self.id >> 2 << 1;
        let direction_bit = u64::from(to == Store::Etcd);
        (member_bits | direction_bit).cast_signed()
    }
}

impl Machine {
    /// Reads the record of the last move that was planned here, if there is one.
    pub(super) fn load() -> Result<Option<Self>> {
        let path = Path::new(STATE).join("record.json");
        if !path.exists() {
            return Ok(None);
        }

        let failed = || format!("read {}", path.display());
        let json = fs::read(&path).with_context(failed)?;
        let record = serde_json::from_slice(&json).with_context(failed)?;
        Ok(Some(Self { record }))
    }

    pub(super) fn save(&self) -> Result<()> {
        let json = serde_json::to_string_pretty(&self.record)?;
        staging::write(&Path::new(STATE).join("record.json"), &json)
    }

    /// Plans a move from today's manifest and members. Nothing is written.
    pub(super) async fn plan(request: &Request, earlier: Option<&Record>) -> Result<Self> {
        let to = request.to;
        let old = Manifest::read(Path::new(MANIFEST))?;
        old.require_plain_settings()
            .with_context(|| format!("a move cannot read {MANIFEST}"))?;
        let name = old.required("name")?;
        let data_dir = movable_data_dir(&old, to)?;
        let api = Api::open()?;
        let old_image_fields = api.image_fields().await?;

        let mut new = NewPod::choose(request, &old, earlier)?;
        new.manifest.set_uid(&api.pod_uid(&name).await?);
        check_new_store(to, &new.manifest, &data_dir)?;

        // The members come from the store. A manifest lists only those of the day it was written.
        let own_endpoint =
            ClientFiles::of(&old)?.endpoints([&*old.required("advertise-client-urls")?])?;
        let own_member = own_endpoint.connect_from(0).await?;
        let status = own_member.status().await?;
        let cluster_id = status.header.unwrap_or_default().cluster_id;
        let members = survey::members(&own_member).await?;
        let named_members = survey::named(&members);
        let record = Record {
            to,
            members: Peer::all_of(members)?,
            name,
            data_dir,
            cluster_id,
            old,
            new: new.manifest,
            old_image_fields,
            new_image_fields: new.image_fields,
            skips_rehearsal: request.skips_rehearsal,
            is_decided: false,
            seal: None,
            is_confirmed: false,
            is_done: false,
        };
        ensure!(
            record.members.iter().any(|peer| peer.name == record.name),
            "the store has no member {}",
            record.name
        );
        let machine = Self { record };

        // Every member must answer now, or its silence would later be taken for its stop.
        let all_endpoints = machine.all_endpoints()?;
        Survey::take(&all_endpoints)
            .await
            .cover(&named_members, &[])?;
        Ok(machine)
    }

    /// Fills [`STATE`] in place of the `earlier` plan. The record comes last, so that the script
    /// finds its file whenever there is a move to resume.
    pub(super) fn save_plan(&self, earlier: Option<&Record>) -> Result<()> {
        // A copy is of use only to the same unfinished move, whose mirror then resumes.
        let is_same_move = earlier.is_some_and(|earlier| {
            !earlier.is_done
                && earlier.to == self.record.to
                && earlier.cluster_id == self.record.cluster_id
        });
        if !is_same_move {
            staging::remove(&self.work_dir())?;
        }

        dirs::make(Path::new(STATE), DIR_MODE)?;
        let etcd_manifest = match self.record.to {
            Store::Ballast => &self.record.old,
            Store::Etcd => &self.record.new,
        };
        etcd_manifest.write(&Path::new(STATE).join("etcd.yaml"))?;
        self.save()
    }

    /// Whether a cut-over may have begun, so that the record must be neither replaced nor deleted.
    pub(super) async fn is_under_way(&self) -> Result<bool> {
        let old_cluster_id = self.record.cluster_id;
        let endpoints = self.all_endpoints()?;
        let survey = Survey::take(&endpoints).await;

        // A cut-over that the record does not show yet shows in the old store, which then has a
        // write block or has lost its quorum.
        let has_quorum = survey.quorum(|id| id == old_cluster_id).await.is_some();
        let shows_cut_over = shows_write_block(&survey) || !has_quorum;

        // Before its decision a move leaves this machine's member alone. Another store in its place
        // has another cause, such as a restore after the move was given up.
        let is_replaced = survey.answers().any(|answer| {
            answer.url.as_str() == self.own().client_url && answer.cluster_id != old_cluster_id
        });

        Ok(self.record.is_decided || (shows_cut_over && !is_replaced))
    }

    /// Whether a cut-over has blocked the old store's writes.
    pub(super) async fn is_blocked(&self) -> Result<bool> {
        let endpoints = self.all_endpoints()?;
        Ok(shows_write_block(&Survey::take(&endpoints).await))
    }

    /// This machine's member of the old store.
    pub(super) fn own(&self) -> &Peer {
        let mut members = self.record.members.iter();
        let own = members.find(|peer| peer.name == self.record.name);
        own.expect("a record is saved only if it lists its own member")
    }

    /// The member of the machine that mirrors the store and decides the move.
    pub(super) fn first(&self) -> &Peer {
        &self.record.members[0]
    }

    pub(super) fn is_first(&self) -> bool {
        self.first() == self.own()
    }

    /// The client URLs of these members, which lead to the new store once their machines run it.
    pub(super) fn endpoints<'a>(
        &self,
        peers: impl IntoIterator<Item = &'a Peer>,
    ) -> Result<Endpoints> {
        let urls = peers.into_iter().map(|peer| peer.client_url.as_str());
        ClientFiles::of(&self.record.old)?.endpoints(urls)
    }

    pub(super) fn own_endpoint(&self) -> Result<Endpoints> {
        self.endpoints([self.own()])
    }

    pub(super) fn all_endpoints(&self) -> Result<Endpoints> {
        self.endpoints(&self.record.members)
    }

    pub(super) fn member_dir(&self) -> PathBuf {
        self.record.data_dir.join("member")
    }

    /// The folder of the first machine's copy. It is on the data's own disk, so that a rename puts
    /// the copy in place.
    pub(super) fn work_dir(&self) -> PathBuf {
        self.record.data_dir.join("move")
    }

    /// Whether the folder `member` is still the old store's.
    pub(super) fn holds_old_data(&self) -> bool {
        self.record.to.other().owns(&self.member_dir())
    }

    /// Gives a folder with the old store's data the name under which it stays.
    pub(super) fn keep_old_data(&self, folder: &Path) -> Result<()> {
        let kept = self
            .record
            .data_dir
            .join(self.record.to.other().kept_name());
        staging::rename(folder, &staging::unused(&kept))
    }

    /// The new store's quota. As in etcd, 0 means the default and a negative number no limit.
    pub(super) fn quota_bytes(&self) -> u64 {
        let given = self.record.new.setting("quota-backend-bytes");
        quota_bytes_of(given.as_deref())
    }

    /// The user to whom the new member's data must belong. A move cannot see the user that an image
    /// names, so the data directory's owner stands in if the manifest names none.
    pub(super) fn owner(&self) -> Result<User> {
        let named = self.record.new.user();
        named.map_or_else(|| User::owner_of(&self.record.data_dir), Ok)
    }

    /// Whether the member's manifest is another than the one from which the move was planned.
    pub(super) fn has_manifest_changed(&self) -> bool {
        !Manifest::read(Path::new(MANIFEST)).is_ok_and(|live| live == self.record.old)
    }

    /// Keeps a copy of a manifest that was changed too late for the move, which replaces it.
    pub(super) fn keep_changed_manifest(&self, monitor: &Monitor) -> Result<()> {
        if let Ok(live) = Manifest::read(Path::new(MANIFEST))
            && live != self.record.old
            && live.image() != self.record.new.image()
        {
            let kept = staging::unused(Path::new(CHANGED_MANIFEST));
            live.write(&kept)?;
            monitor.say(&format!(
                "warning: {MANIFEST} has changed during the cut-over, and the new member lacks \
                 that change: make it again afterwards, from {}",
                kept.display()
            ));
        }
        Ok(())
    }

    /// Writes the new store's manifest, unless an earlier run has. `members` are `name=URL`.
    pub(super) fn start_new_member(&self, members: &[String]) -> Result<()> {
        let path = Path::new(MANIFEST);
        let mut new = self.record.new.clone();
        if Manifest::read(path).is_ok_and(|live| live.image() == new.image()) {
            return Ok(());
        }

        // The first machine founds the new cluster, which is the default, and the others join it.
        let cluster_state = (!self.is_first()).then_some("existing");
        new.set("initial-cluster", Some(&members.join(",")));
        new.set("initial-cluster-state", cluster_state);
        new.write(path)
    }

    /// Returns when the old member has ended, with the lock that keeps it from starting again.
    pub(super) async fn lock_old_data(&self) -> Result<File> {
        // Each store locks one of its files for as long as it runs.
        let path = self.member_dir().join(match self.record.to.other() {
            Store::Etcd => "snap/db",
            Store::Ballast => "lock",
        });
        let failed = || format!("lock {}", path.display());
        let file = File::open(&path).with_context(failed)?;

        // The lock is shared, so that an import or an export of the old data can take it too.
        let lock = async {
            loop {
                match file.try_lock_shared() {
                    Err(TryLockError::WouldBlock) => tokio::time::sleep(LOCK_INTERVAL).await,
                    locked => return locked.with_context(failed),
                }
            }
        };
        in_time("the kubelet has not stopped the old member", lock).await??;
        Ok(file)
    }
}

fn shows_write_block(survey: &Survey<'_>) -> bool {
    let mut answers = survey.answers();
    answers.any(|answer| write_block::alarms_in(answer.status).count() > 0)
}

/// The old member's data directory on this machine. Fails unless that one folder has all of the
/// member's data, because a move replaces nothing else.
fn movable_data_dir(manifest: &Manifest, to: Store) -> Result<PathBuf> {
    const OTHER_WAY: &str = "move this store with `ballast mirror`";
    for name in ["wal-dir", "config-file"] {
        ensure!(
            manifest.setting(name).is_none(),
            "{MANIFEST} sets --{name} or {}: {OTHER_WAY}",
            env_name(name)
        );
    }

    let inside = PathBuf::from(manifest.required("data-dir")?);
    let dir = manifest.host_path(&inside).with_context(|| {
        let inside = inside.display();
        format!("{MANIFEST} has no hostPath for {inside}, so a move cannot reach it: {OTHER_WAY}")
    })?;
    let from = to.other();
    ensure!(
        from.owns(&dir.join("member")),
        "{} holds no data of {}",
        dir.display(),
        from.name()
    );

    // A move renames `member`. That would fail for a folder on another disk, or leave that disk.
    let mounts = manifest.mounts();
    let disk = fs::metadata(&dir)?.dev();
    for part in ["member", "member/wal", "member/snap"] {
        let is_volume = mounts.iter().any(|mount| mount.inside == inside.join(part));
        let found = fs::symlink_metadata(dir.join(part));
        let is_elsewhere = found.is_ok_and(|found| found.is_symlink() || found.dev() != disk);
        ensure!(
            !is_volume && !is_elsewhere,
            "{} is a link or a volume of its own: {OTHER_WAY}",
            dir.join(part).display()
        );
    }
    Ok(dir)
}

/// The static pod that a move leads to.
struct NewPod {
    manifest: Manifest,
    image_fields: ImageFields,
}

impl NewPod {
    /// Today's pod with another image: the one that the user has named, or else one from the record
    /// of the last move. Nothing else comes from that record, because the pod may have changed.
    fn choose(request: &Request, old: &Manifest, earlier: Option<&Record>) -> Result<Self> {
        let (image, image_fields) = match (&request.image, earlier) {
            (Some(image), _) => (image.as_str(), fields_of(image)?),
            // The same move is planned again.
            (None, Some(earlier)) if earlier.to == request.to => {
                (earlier.new.image(), earlier.new_image_fields.clone())
            }
            // This move returns to what the machine ran before the last one.
            (None, Some(earlier)) => (earlier.old.image(), earlier.old_image_fields.clone()),
            (None, None) => anyhow::bail!("no etcd is recorded on this machine: give --image"),
        };

        // Later steps tell the new manifest from the old one by its image.
        ensure!(image != old.image(), "the member runs {image} already");

        let mut manifest = old.clone();
        manifest.set_image(image);
        if request.to == Store::Etcd {
            etcd_flags::rewrite_units(&mut manifest);
            etcd_flags::rename_for_release(&mut manifest);
        }
        Ok(Self {
            manifest,
            image_fields,
        })
    }
}

/// Fails for an image that kubeadm's configuration cannot name.
fn fields_of(image: &str) -> Result<ImageFields> {
    let (repository, tag) = image.rsplit_once("/etcd:").with_context(|| {
        format!("kubeadm cannot name the image {image}: it must be REPOSITORY/etcd:TAG")
    })?;
    Ok([json!(repository), json!(tag)])
}

/// Refuses what no rehearsal would show, or would show without a remedy.
fn check_new_store(to: Store, new: &Manifest, data_dir: &Path) -> Result<()> {
    if to == Store::Etcd {
        return etcd_flags::check(new)
            .with_context(|| format!("etcd would refuse the flags in {MANIFEST}"));
    }

    // Ballast is rehearsed outside a pod, so the rehearsal does not meet the image itself.
    let program = new.program();
    ensure!(
        ["etcd", "ballast"].contains(&program.trim_start_matches("/usr/local/bin/")),
        "{MANIFEST} starts {program}, which Ballast's image lacks: make it start `etcd`"
    );
    let owner = User::owner_of(data_dir)?.uid;
    let forbids_root = *new.security("runAsNonRoot") == true || (new.confines_root() && owner != 0);
    ensure!(
        !forbids_root || new.user().is_some(),
        "Ballast's image runs as root, which the securityContext in {MANIFEST} does not suit: add \
         `runAsUser: {owner}`"
    );

    let leftovers = fs::read_dir(ETCD_FOLDER).into_iter().flatten();
    ensure!(
        leftovers.count() == 0,
        "{ETCD_FOLDER} holds the way back of an earlier move: run `ballast move finish` first"
    );
    Ok(())
}

/// The files on this machine with which a client connects to the members.
pub(super) struct ClientFiles {
    pub(super) authority: PathBuf,
    pub(super) certificate: PathBuf,
    pub(super) key: PathBuf,
}

impl ClientFiles {
    /// The member's authority, and the client that kubeadm puts beside it for health checks. A move
    /// and its way back connect as that client.
    pub(super) fn of(manifest: &Manifest) -> Result<Self> {
        let authority = manifest.host_file("trusted-ca-file");
        let authority = authority.context("etcd's manifest has no --trusted-ca-file")?;
        Ok(Self {
            certificate: authority.with_file_name("healthcheck-client.crt"),
            key: authority.with_file_name("healthcheck-client.key"),
            authority,
        })
    }

    /// The settings for calls to these members. Each of `url_lists` is one URL or several with
    /// commas between them, as in a flag.
    pub(super) fn endpoints<'a>(
        self,
        url_lists: impl IntoIterator<Item = &'a str>,
    ) -> Result<Endpoints> {
        let tls =
            TlsOptions::for_tool(Some(self.authority), Some(self.certificate), Some(self.key));

        let urls = url_lists
            .into_iter()
            .flat_map(|list| list.split(','))
            .map(Url::parse);
        Ok(Endpoints {
            urls: urls.collect::<Result<_, _>>().map_err(anyhow::Error::msg)?,
            // A data directory and host names matter only to a member that makes its certificate.
            tls: Some(Tls::load(tls, Path::new(""), &[])?),
            options: Options {
                dial_timeout: Duration::from_secs(5),
                ping_interval: Duration::from_secs(10),
                ping_timeout: Duration::from_secs(30),
                ..Options::default()
            },
        })
    }
}
