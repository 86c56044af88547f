//! Checks a kubeadm machine for a move, and keeps the move's record on it.

use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use ballast_api::etcdserverpb::Member;
use ballast_storage::dirs;
use ballast_text::mirror::DECIDED_PREFIX;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::Store;
use super::api::{Api, ImageFields};
use super::manifest::Manifest;
use crate::config::data_dir::DIR_MODE;
use crate::config::{Config, QUOTA_BYTES_DEFAULT};
use crate::consensus::client::{Endpoints, Options};
use crate::tools::migrate::mirror::survey::{self, Survey};
use crate::tools::migrate::mirror::{Seal, write_block};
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
/// The member ID in the alarm that says that the move is decided.
pub(super) const DECIDED: u64 = DECIDED_PREFIX << 32;
/// The time between two tries to lock the old data. It is short because writers are waiting.
const LOCK_INTERVAL: Duration = Duration::from_millis(5);

/// The plan of a move, and how far this machine has got. A later release may have to complete the
/// move, so the fields' names are a format.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) to: Store,
    /// The name of this machine's member, in both stores.
    pub(super) name: String,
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

    /// Checks all that can be known in advance, and records the move.
    pub(super) async fn plan(
        to: Store,
        image: Option<String>,
        earlier: Option<Self>,
    ) -> Result<Self> {
        let old = Manifest::read(Path::new(MANIFEST))?;
        let name = old.required("name")?;
        let data_dir = movable_data_dir(&old, to)?;
        let api = Api::open()?;
        let old_image_fields = api.image_fields().await?;

        let earlier = earlier.map(|machine| machine.record);
        let mut new = NewPod::choose(to, image, &old, earlier.as_ref())?;
        new.manifest.set_uid(&api.pod_uid(&name).await?);
        check_new_store(to, &new.manifest)?;

        // The members come from the store. A manifest lists only those of the day it was written.
        let own_endpoint = endpoints(&old, [old.required("advertise-client-urls")?.as_str()])?;
        let own_member = own_endpoint.connect_from(0).await?;
        let status = survey::status(&own_member).await?;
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

        // A copy is of use only to the same unfinished move, whose mirror then resumes.
        let is_same_move = earlier.is_some_and(|earlier| {
            !earlier.is_done && earlier.to == to && earlier.cluster_id == cluster_id
        });
        if !is_same_move {
            staging::remove(&machine.work_dir())?;
        }

        machine.save_plan()?;
        Ok(machine)
    }

    /// Fills [`STATE`]. The record comes last, so that the script finds its file whenever there is
    /// a move to resume.
    fn save_plan(&self) -> Result<()> {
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
        let is_blocked = survey
            .answers()
            .any(|answer| write_block::alarms_in(answer.status).count() > 0);
        let has_quorum = survey.quorum(|id| id == old_cluster_id).await.is_some();
        let shows_cut_over = is_blocked || !has_quorum;

        // Before its decision a move leaves this machine's member alone. Another store in its place
        // has another cause, such as a restore after the move was given up.
        let is_replaced = survey.answers().any(|answer| {
            answer.url.as_str() == self.own().client_url && answer.cluster_id != old_cluster_id
        });

        Ok(self.record.is_decided || (shows_cut_over && !is_replaced))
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
        endpoints(&self.record.old, urls)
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
        let given = self.record.new.flag("quota-backend-bytes");
        match given.and_then(|text| text.parse::<i64>().ok()) {
            None | Some(0) => QUOTA_BYTES_DEFAULT.cast_unsigned(),
            Some(bytes) => u64::try_from(bytes).unwrap_or(u64::MAX),
        }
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
        new.set_flag("initial-cluster", Some(&members.join(",")));
        new.set_flag("initial-cluster-state", cluster_state);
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
        loop {
            match file.try_lock_shared() {
                Err(TryLockError::WouldBlock) => tokio::time::sleep(LOCK_INTERVAL).await,
                locked => return locked.with_context(failed).map(|()| file),
            }
        }
    }
}

/// The old member's data directory. Fails unless that is a folder of this machine with all of the
/// member's data, because a move replaces nothing else.
fn movable_data_dir(manifest: &Manifest, to: Store) -> Result<PathBuf> {
    let dir = manifest.required("data-dir")?;
    for flag in ["wal-dir", "config-file"] {
        ensure!(
            manifest.flag(flag).is_none(),
            "{MANIFEST} has --{flag}: move this store with `ballast mirror`"
        );
    }
    ensure!(
        manifest.mounts(&dir),
        "{MANIFEST} does not mount {dir} from this machine"
    );

    let from = to.other();
    ensure!(
        from.owns(&Path::new(&dir).join("member")),
        "{dir} holds no data of {}",
        from.name()
    );
    Ok(dir.into())
}

/// The static pod that a move leads to.
struct NewPod {
    manifest: Manifest,
    image_fields: ImageFields,
}

impl NewPod {
    /// Takes the image that the user has named, or else a pod from the record of the last move.
    fn choose(
        to: Store,
        image: Option<String>,
        old: &Manifest,
        earlier: Option<&Record>,
    ) -> Result<Self> {
        let new = match (image, earlier) {
            (Some(image), _) => Self::with_image(old, &image)?,
            // The same move is planned again.
            (None, Some(earlier)) if earlier.to == to => Self {
                manifest: earlier.new.clone(),
                image_fields: earlier.new_image_fields.clone(),
            },
            // This move returns to what the machine ran before the last one.
            (None, Some(earlier)) => Self {
                manifest: earlier.old.clone(),
                image_fields: earlier.old_image_fields.clone(),
            },
            (None, None) => anyhow::bail!("no etcd is recorded on this machine: give --image"),
        };

        // Later steps tell the new manifest from the old one by its image.
        ensure!(
            new.manifest.image() != old.image(),
            "the member runs {} already",
            old.image()
        );
        Ok(new)
    }

    /// The old pod with another image, which must be one that kubeadm's configuration can name.
    fn with_image(old: &Manifest, image: &str) -> Result<Self> {
        let (repository, tag) = image.rsplit_once("/etcd:").with_context(|| {
            format!("kubeadm cannot name the image {image}: it must be REPOSITORY/etcd:TAG")
        })?;
        let mut manifest = old.clone();
        manifest.set_image(image);
        Ok(Self {
            manifest,
            image_fields: [json!(repository), json!(tag)],
        })
    }
}

/// Fails if the new member or its way back would not start, which would otherwise show only after
/// the decision.
fn check_new_store(to: Store, new: &Manifest) -> Result<()> {
    match to {
        Store::Ballast => {
            Config::load(&new.flags(), &[])
                .map_err(|why| anyhow!("Ballast would refuse the flags in {MANIFEST}: {why}"))?;
            let leftovers = fs::read_dir(ETCD_FOLDER).into_iter().flatten();
            ensure!(
                leftovers.count() == 0,
                "{ETCD_FOLDER} holds the way back of an earlier move: run `ballast move finish` first"
            );
            Ok(())
        }
        Store::Etcd => new
            .check_flags_for_etcd()
            .map_err(|why| anyhow!("etcd would refuse the flags in {MANIFEST}: {why}")),
    }
}

/// The files with which a move and its way back connect to the members.
pub(super) struct ClientFiles {
    pub(super) authority: PathBuf,
    pub(super) certificate: PathBuf,
    pub(super) key: PathBuf,
}

impl ClientFiles {
    /// The member's authority, and the client that kubeadm puts beside it for health checks.
    pub(super) fn of(manifest: &Manifest) -> Result<Self> {
        let authority = PathBuf::from(manifest.required("trusted-ca-file")?);
        Ok(Self {
            certificate: authority.with_file_name("healthcheck-client.crt"),
            key: authority.with_file_name("healthcheck-client.key"),
            authority,
        })
    }
}

/// The settings for calls to these members, with the certificate of kubeadm's health checks.
///
/// Each of `url_lists` is one URL or several with commas between them, as in a flag.
fn endpoints<'a>(
    manifest: &Manifest,
    url_lists: impl IntoIterator<Item = &'a str>,
) -> Result<Endpoints> {
    let files = ClientFiles::of(manifest)?;
    let tls = TlsOptions::for_tool(
        Some(files.authority),
        Some(files.certificate),
        Some(files.key),
    )
    .map_err(anyhow::Error::msg)?;

    let urls = url_lists
        .into_iter()
        .flat_map(|list| list.split(','))
        .map(Url::parse);
    Ok(Endpoints {
        urls: urls.collect::<Result<_, _>>().map_err(anyhow::Error::msg)?,
        // A data directory and host names matter only to a member that generates its certificate.
        tls: Some(Tls::load(tls, Path::new(""), &[])?),
        options: Options {
            dial_timeout: Duration::from_secs(5),
            ping_interval: Duration::from_secs(10),
            ping_timeout: Duration::from_secs(30),
            ..Options::default()
        },
    })
}
