//! Checks a kubeadm machine for a move, and keeps the move's record on it.

use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use ballast_api::etcdserverpb::Member;
use ballast_storage::dirs;
use ballast_text::mirror::DECIDED_MARK;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Store;
use super::api::Api;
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

pub(super) const MANIFEST: &str = "/etc/kubernetes/manifests/etcd.yaml";
pub(super) const WAY_BACK_POD: &str = "/etc/kubernetes/manifests/ballast-way-back.yaml";
pub(super) const STANDBY: &str = "/var/lib/etcd-standby";
/// Holds the record, and for the script the manifest with etcd's image, as `etcd.yaml`.
pub(super) const STATE: &str = "/etc/kubernetes/ballast-move";
/// The member ID in the alarm that says that the move is decided.
pub(super) const DECIDED: u64 = DECIDED_MARK << 32;
const LOCK_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) to: Store,
    pub(super) name: String,
    pub(super) data_dir: PathBuf,
    /// Of the old store.
    pub(super) cluster_id: u64,
    pub(super) members: Vec<Peer>,
    pub(super) old: Manifest,
    /// It still lacks the members.
    pub(super) new: Manifest,
    /// For kubeadm's configuration: the old and the new values of `api::IMAGE_FIELDS`.
    pub(super) old_image_fields: [Value; 2],
    pub(super) new_image_fields: [Value; 2],
    pub(super) is_decided: bool,
    /// On the first machine, from the decision on.
    pub(super) seal: Option<Seal>,
    /// Its member was at that seal after all others had stopped.
    pub(super) is_confirmed: bool,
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

pub(super) struct Machine {
    pub(super) record: Record,
}

impl Peer {
    pub(super) fn all_of(members: Vec<Member>) -> Result<Vec<Self>> {
        let peer = |member: Member| {
            let urls = member.client_ur_ls.first().zip(member.peer_ur_ls.first());
            let (client_url, peer_url) =
                urls.filter(|_| !member.is_learner).with_context(|| {
                    let id = member.id;
                    format!(
                        "member {id:x} is still joining: wait for it, or remove it with etcdctl"
                    )
                })?;
            Ok(Self {
                id: member.id,
                client_url: client_url.clone(),
                raft_url: peer_url.clone(),
                name: member.name,
            })
        };
        members.into_iter().map(peer).collect()
    }

    /// The lease that the machine keeps alive while it waits for a move to that store. Unlike a
    /// key, it leaves no trace in the store.
    pub(super) fn lease(&self, to: Store) -> i64 {
        (self.id >> 2 << 1 | u64::from(to == Store::Etcd)).cast_signed()
    }
}

impl Machine {
    pub(super) fn load() -> Result<Option<Self>> {
        let path = Path::new(STATE).join("record.json");
        if !path.exists() {
            return Ok(None);
        }
        let failed = || format!("read {}", path.display());
        let record = serde_json::from_slice(&fs::read(&path).with_context(failed)?);
        let record = record.with_context(failed)?;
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
        let (name, data_dir) = (old.required("name")?, data_dir(&old, to)?);
        let api = Api::open()?;
        let old_image_fields = api.image_fields().await?;
        let earlier = earlier.map(|it| it.record);
        let (mut new, new_image_fields) = match (image, earlier.as_ref()) {
            (Some(image), _) => with_image(&old, &image)?,
            (None, Some(it)) if it.to == to => (it.new.clone(), it.new_image_fields.clone()),
            (None, Some(it)) => (it.old.clone(), it.old_image_fields.clone()),
            (None, None) => anyhow::bail!("no etcd is recorded on this machine: give --image"),
        };
        ensure!(
            new.image() != old.image(),
            "the member runs {} already",
            old.image()
        );
        new.set_uid(&api.pod_uid(&name).await?);
        if to == Store::Ballast {
            let loaded = Config::load(&new.flags(), &[]);
            loaded.map_err(|why| anyhow!("Ballast would refuse the flags in {MANIFEST}: {why}"))?;
            let standby = fs::read_dir(STANDBY).into_iter().flatten();
            ensure!(
                standby.count() == 0,
                "{STANDBY} holds the way back of an earlier move: run `ballast move finish` first"
            );
        } else {
            let checked = new.check_flags_for_etcd();
            checked.map_err(|why| anyhow!("etcd would refuse the flags in {MANIFEST}: {why}"))?;
        }

        let own = endpoints(&old, [old.required("advertise-client-urls")?.as_str()])?;
        let own = own.connect_from(0).await?;
        let cluster_id = survey::status(&own)
            .await?
            .header
            .unwrap_or_default()
            .cluster_id;
        let members = survey::members(&own).await?;
        let named = survey::named(&members);
        let machine = Self {
            record: Record {
                to,
                members: Peer::all_of(members)?,
                name,
                data_dir,
                cluster_id,
                old,
                new,
                old_image_fields,
                new_image_fields,
                is_decided: false,
                seal: None,
                is_confirmed: false,
                is_done: false,
            },
        };
        let Record { name, members, .. } = &machine.record;
        ensure!(
            members.iter().any(|it| it.name == *name),
            "the store has no member {name}"
        );
        let all = machine.endpoints(members)?;
        Survey::take(&all).await.cover(&named, &[])?;
        if earlier.is_none_or(|it| it.is_done || it.to != to || it.cluster_id != cluster_id) {
            staging::remove(&machine.work_dir())?;
        }
        dirs::make(Path::new(STATE), DIR_MODE)?;
        let for_etcd = match to {
            Store::Ballast => &machine.record.old,
            Store::Etcd => &machine.record.new,
        };
        for_etcd.write(&Path::new(STATE).join("etcd.yaml"))?;
        machine.save()?;
        Ok(machine)
    }

    /// Whether the old store may be fenced or stopping, so that the record must not be made again.
    pub(super) async fn is_under_way(&self) -> Result<bool> {
        let endpoints = self.endpoints(&self.record.members)?;
        let survey = Survey::take(&endpoints).await;
        let is_blocked = survey
            .answers()
            .any(|it| write_block::alarms_in(it.status).count() > 0);
        let serves = survey.quorum(|id| id == self.record.cluster_id).await;
        // As after a restore since a move that was given up.
        let is_replaced = survey.answers().any(|it| {
            it.url.as_str() == self.own().client_url && it.cluster_id != self.record.cluster_id
        });
        Ok(self.record.is_decided || (!is_replaced && (is_blocked || serves.is_none())))
    }

    pub(super) fn own(&self) -> &Peer {
        let mut members = self.record.members.iter();
        let own = members.find(|it| it.name == self.record.name);
        own.expect("a record is saved only if it lists its own member")
    }

    pub(super) fn first(&self) -> &Peer {
        &self.record.members[0]
    }

    pub(super) fn is_first(&self) -> bool {
        self.first() == self.own()
    }

    pub(super) fn endpoints<'a>(
        &self,
        of: impl IntoIterator<Item = &'a Peer>,
    ) -> Result<Endpoints> {
        let urls = of.into_iter().map(|peer| peer.client_url.as_str());
        endpoints(&self.record.old, urls)
    }

    pub(super) fn member_dir(&self) -> PathBuf {
        self.record.data_dir.join("member")
    }

    /// The first machine's copy, on the data's own disk so that a rename puts it in place.
    pub(super) fn work_dir(&self) -> PathBuf {
        self.record.data_dir.join("move")
    }

    pub(super) fn holds_old_data(&self) -> bool {
        self.record.to.other().owns(&self.member_dir())
    }

    /// Gives a folder with the old store's data the name under which it stays.
    pub(super) fn keep_old_data(&self, folder: &Path) -> Result<()> {
        let kept = self.record.data_dir.join(self.record.to.other().kept());
        staging::rename(folder, &staging::unused(&kept))
    }

    pub(super) fn quota_bytes(&self) -> u64 {
        let given = self.record.new.flag("quota-backend-bytes");
        match given.and_then(|text| text.parse::<i64>().ok()) {
            None | Some(0) => QUOTA_BYTES_DEFAULT.cast_unsigned(),
            Some(bytes) => u64::try_from(bytes).unwrap_or(u64::MAX),
        }
    }

    /// Writes the new store's manifest, unless it is there. `members` are `name=URL`.
    pub(super) fn start_new_member(&self, members: &[String]) -> Result<()> {
        let (mut new, path) = (self.record.new.clone(), Path::new(MANIFEST));
        if Manifest::read(path).is_ok_and(|live| live.image() == new.image()) {
            return Ok(());
        }
        new.set_flag("initial-cluster", Some(&members.join(",")));
        new.set_flag(
            "initial-cluster-state",
            (!self.is_first()).then_some("existing"),
        );
        new.write(path)
    }

    /// Returns when the old member has ended, with the lock that keeps it from starting again.
    pub(super) async fn lock_old_data(&self) -> Result<File> {
        let path = self.member_dir().join(match self.record.to {
            Store::Ballast => "snap/db",
            Store::Etcd => "lock",
        });
        let failed = || format!("lock {}", path.display());
        let file = File::open(&path).with_context(failed)?;
        loop {
            match file.try_lock_shared() {
                Err(TryLockError::WouldBlock) => tokio::time::sleep(LOCK_INTERVAL).await,
                locked => return locked.with_context(failed).map(|()| file),
            }
        }
    }
}

fn data_dir(manifest: &Manifest, to: Store) -> Result<PathBuf> {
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

/// The manifest with that image, and the fields from which kubeadm would name it.
fn with_image(old: &Manifest, image: &str) -> Result<(Manifest, [Value; 2])> {
    let (repository, tag) = image.rsplit_once("/etcd:").with_context(|| {
        format!("kubeadm cannot name the image {image}: it must be REPOSITORY/etcd:TAG")
    })?;
    let mut new = old.clone();
    new.set_image(image);
    Ok((new, [json!(repository), json!(tag)]))
}

/// The authority, and the certificate and key that kubeadm makes for checks of etcd's health.
pub(super) fn client_files(manifest: &Manifest) -> Result<[PathBuf; 3]> {
    let authority = PathBuf::from(manifest.required("trusted-ca-file")?);
    let beside = |extension| authority.with_file_name(format!("healthcheck-client.{extension}"));
    let (certificate, key) = (beside("crt"), beside("key"));
    Ok([authority, certificate, key])
}

fn endpoints<'a>(
    manifest: &Manifest,
    urls: impl IntoIterator<Item = &'a str>,
) -> Result<Endpoints> {
    let [authority, certificate, key] = client_files(manifest)?.map(Some);
    let tls = TlsOptions::for_tool(authority, certificate, key).map_err(anyhow::Error::msg)?;
    let urls = urls
        .into_iter()
        .flat_map(|list| list.split(','))
        .map(Url::parse);
    Ok(Endpoints {
        urls: urls.collect::<Result<_, _>>().map_err(anyhow::Error::msg)?,
        tls: Some(Tls::load(tls, Path::new(""), &[])?),
        options: Options {
            dial_timeout: Duration::from_secs(5),
            ping_interval: Duration::from_secs(10),
            ping_timeout: Duration::from_secs(30),
            ..Options::default()
        },
    })
}
