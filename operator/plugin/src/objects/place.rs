//! Chooses the pod in which `ballast history` runs, and the certificate with which it reads.
//!
//! Promises: no pod and no user gains a right. A member's own certificate may read no keys under
//! authentication, so the command borrows root's from a user who may read that Secret anyway. The
//! key travels on stdin, and so reaches neither a disk nor the API server's audit log.

use anyhow::{Context as _, Result};
use ballast_operator_core::cluster::build::archive::ARCHIVE_CONTAINER;
use ballast_operator_core::cluster::build::pod::{DATA_MOUNT, STORE_CONTAINER, TLS_MOUNT};
use ballast_operator_core::crd::conditions::{self, READY};
use ballast_operator_core::crd::{AuthMode, MemberStatus};
use ballast_operator_core::pod_state;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

use crate::forward::client_credentials;
use crate::output::note;
use crate::session::{Session, Store};

/// The archiver's flags that `ballast history` takes too.
const READ_FLAGS: [&str; 3] = ["--bucket-settings", "--bucket-secrets", "--identity"];
const CONNECTION_FLAGS: [&str; 4] = ["--endpoints", "--cacert", "--cert", "--key"];

/// A container, and the way from there to the store's history.
#[derive(Default)]
pub(super) struct Place {
    pub pod: String,
    pub container: &'static str,
    pub flags: Vec<String>,
    pub has_archive: bool,
    /// A certificate and its key for the command's stdin, as PEM.
    pub certificate: Option<String>,
    /// What is added to an error of the command.
    pub advice: String,
}

impl Place {
    pub(super) async fn choose(
        session: &Session<'_>,
        store: &Store,
        ignores_archive: bool,
    ) -> Result<Self> {
        if !ignores_archive && is_archived(store) {
            match running_archiver(session, store).await? {
                Some(archiver) => return Self::with_archive(&archiver, store),
                None => note(&format!(
                    "warning: pod {}-archive is not running, so the archive is left out",
                    store.name
                )),
            }
        }

        let member = choose_member(store)?;
        if !is_authenticated(store) {
            return Ok(Self::in_member(member, None));
        }
        let obstacle = match certificate_of_root(session, store).await {
            Ok(certificate) => return Ok(Self::in_member(member, certificate)),
            Err(obstacle) => obstacle,
        };

        // The archiver's certificate may read the history too, but only by way of a snapshot.
        if let Some(archiver) = running_archiver(session, store).await? {
            return Ok(Self::in_archiver(&archiver, &CONNECTION_FLAGS));
        }

        // Somebody may have made a user for the member's certificate.
        Ok(Self {
            advice: format!(
                "\nUnder authentication this command needs a running archiver, or else root's \
                 certificate: {obstacle:#}"
            ),
            ..Self::in_member(member, None)
        })
    }

    fn with_archive(archiver: &Pod, store: &Store) -> Result<Self> {
        let mut names = READ_FLAGS.to_vec();
        if conditions::is_true(&store.status.conditions, READY) {
            names.extend(CONNECTION_FLAGS);
        } else {
            note("warning: the store is not ready, so only its archive is read");
        }

        let mut place = Self::in_archiver(archiver, &names);
        let archive = flag_value(archiver, "--to");
        let archive = archive.with_context(|| format!("pod {} is no archiver", place.pod))?;
        place.flags.insert(0, format!("--archive={archive}"));

        let advice =
            "\nIf the bucket is at fault, --ignore-archive reads the store's own last minutes.";
        Ok(Self {
            has_archive: true,
            advice: advice.to_owned(),
            ..place
        })
    }

    /// Copies the archiver's flags of these names.
    fn in_archiver(archiver: &Pod, names: &[&str]) -> Self {
        let copy = |flag: &&str| Some(format!("{flag}={}", flag_value(archiver, flag)?));
        Self {
            pod: archiver.name_any(),
            container: ARCHIVE_CONTAINER,
            flags: names.iter().filter_map(copy).collect(),
            ..Self::default()
        }
    }

    /// Without `certificate`, the command presents the member's own.
    fn in_member(member: &MemberStatus, certificate: Option<String>) -> Self {
        // The volume is the only place where a member may write.
        let scratch = format!("--scratch-dir={DATA_MOUNT}");
        let mut flags = vec![format!("--endpoints={}", member.endpoint), scratch];

        if member.endpoint.starts_with("https:") {
            flags.push(format!("--cacert={TLS_MOUNT}/ca.crt"));
            if certificate.is_some() {
                flags.push("--cert-from-stdin".to_owned());
            } else {
                flags.push(format!("--cert={TLS_MOUNT}/tls.crt"));
                flags.push(format!("--key={TLS_MOUNT}/tls.key"));
            }
        }

        Self {
            pod: member.name.clone(),
            container: STORE_CONTAINER,
            flags,
            certificate,
            ..Self::default()
        }
    }
}

fn is_archived(store: &Store) -> bool {
    let backup = store.object.spec.backup.as_ref();
    backup.is_some_and(|backup| backup.archive.is_some())
}

/// Whether the store checks its clients, or refuses them until it does.
fn is_authenticated(store: &Store) -> bool {
    let (declared, recorded) = (&store.object.spec.auth, &store.status.auth);
    declared.iter().any(|auth| auth.mode == AuthMode::Enabled)
        || recorded.iter().any(|auth| auth.enabled)
}

async fn running_archiver(session: &Session<'_>, store: &Store) -> Result<Option<Pod>> {
    if !is_archived(store) {
        return Ok(None);
    }
    let name = format!("{}-archive", store.name);
    let pod: Option<Pod> = session.objects.get(&name).await?;
    Ok(pod.filter(|pod| pod_state::started_at(pod, ARCHIVE_CONTAINER).is_some()))
}

/// The value as the archiver has got it. The kubelet reads `$$` as `$`.
fn flag_value(archiver: &Pod, flag: &str) -> Option<String> {
    Some(pod_state::argument(archiver, ARCHIVE_CONTAINER, flag)?.replace("$$", "$"))
}

/// A follower if there is one, because the command shares the member's processor and memory.
fn choose_member(store: &Store) -> Result<&MemberStatus> {
    let ready = store.status.members.iter().filter(|member| member.ready);
    let member = ready.min_by_key(|member| Some(&member.name) == store.status.leader.as_ref());
    member.with_context(|| {
        let name = &store.name;
        format!("{name} has no ready member to read from; see `kubectl ballast status {name}`")
    })
}

/// None for a store without TLS.
async fn certificate_of_root(session: &Session<'_>, store: &Store) -> Result<Option<String>> {
    let root = client_credentials(session, store, None).await?;
    Ok(root.map(|root| format!("{}\n{}\n", root.certificate, root.key)))
}
