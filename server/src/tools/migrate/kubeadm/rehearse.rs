//! Tries a machine's new member while the old one serves, and reads from it as its clients will.
//!
//! Ballast is this very program, so it runs as a child, with the machine's paths in place of the
//! pod's. etcd is in an image, which only the kubelet can start, so it runs in a static pod.
//!
//! Not here: how a server is kept away from both stores (`rehearsal/stage.rs`).

use std::fs::{self, File};
use std::mem::DropGuard;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use ballast_storage::dirs;
use rustix::io::{FdFlags, fcntl_setfd};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::api::Api;
use super::machine::{ClientFiles, MANIFEST, Machine};
use super::manifest::{Manifest, joined};
use super::{POLL_INTERVAL, Store};
use crate::client::Endpoints;
use crate::config::Config;
use crate::config::data_dir::DIR_MODE;
use crate::tools::migrate::mirror::Monitor;
use crate::tools::migrate::mirror::links::{self, NewMember};
use crate::tools::migrate::mirror::survey::Survey;
use crate::tools::migrate::rehearsal::{self, Clients, SCRATCH_PREFIX, Server, Stage, child};
use crate::tools::offline::staging;

const API_SERVER_MANIFEST: &str = "/etc/kubernetes/manifests/kube-apiserver.yaml";
const POD_MANIFEST: &str = "/etc/kubernetes/manifests/ballast-rehearsal.yaml";
const OWN_PROGRAM: &str = "/proc/self/exe";
/// The time in which the kubelet must pull etcd's image and start it.
const POD_PATIENCE: Duration = Duration::from_mins(2);

/// Prints the result, and fails with the server's own words unless the new member would serve.
pub(super) async fn run(machine: &Machine, is_skipped: bool, monitor: &Monitor) -> Result<()> {
    remove_leftovers(machine)?;
    if is_skipped {
        monitor.say("rehearsal: skipped; the new member first starts when the old one is gone");
        if machine.record.to == Store::Ballast {
            monitor.say("links: not checked, because of --skip-rehearsal");
        }
        return check_without_rehearsal(machine);
    }

    let rehearse = async {
        let readers = readers(machine).await?;
        let outcome = match machine.record.to {
            Store::Ballast => as_child(machine, &readers).await?,
            Store::Etcd => in_pod(machine, &readers, monitor).await?,
        };
        let reads: Vec<_> = readers.iter().map(Reader::describe).collect();
        let reads = reads.join(" and ");
        monitor.say(&format!("rehearsal: {outcome}, and served {reads}"));

        if machine.record.to == Store::Ballast {
            monitor.say(&format!("links: {}", check_links(machine).await?));
        }
        anyhow::Ok(())
    };
    Box::pin(rehearse).await.map_err(|why| {
        anyhow!(
            "the rehearsal has failed, and nothing was stopped: {why:#}. Mend that, in {MANIFEST} \
             if it is a setting, and run {} again. In an emergency, add --skip-rehearsal",
            machine.record.to.command()
        )
    })
}

/// Each machine tries its own direction, so together they try every link in both.
async fn check_links(machine: &Machine) -> Result<String> {
    let volumes = Volumes::open(&machine.record.new)?;
    let own = machine.own();
    let new = NewMember {
        name: &own.name,
        peer_urls: std::slice::from_ref(&own.raft_url),
        server: Some(&volumes.server()),
    };
    let source = machine.own_endpoint()?.connect_from(0).await?;
    let result = links::check(new, &source, &machine.all_endpoints()?).await?;

    Ok(match machine.record.members.len() {
        1 => result,
        _ => format!("{result}, which `ballast move prepare` tries on their machines"),
    })
}

/// Ballast's own parser finds at least the settings that it would refuse.
fn check_without_rehearsal(machine: &Machine) -> Result<()> {
    let new = &machine.record.new;
    if machine.record.to == Store::Ballast {
        let variables = new.variables().into_iter();
        let variables = variables.map(|variable| (variable.name.into(), variable.value.into()));
        Config::load(&new.arguments(), &variables.collect::<Vec<_>>())
            .map_err(|why| anyhow!("Ballast would refuse the settings in {MANIFEST}: {why}"))?;
    }
    Ok(())
}

/// Removes the pod and the scratch folders of rehearsals, also of one that was killed.
pub(super) fn remove_leftovers(machine: &Machine) -> Result<()> {
    staging::remove(Path::new(POD_MANIFEST))?;
    for entry in fs::read_dir(&machine.record.data_dir)? {
        let entry = entry?;
        let name = entry.file_name();
        if name.to_string_lossy().starts_with(SCRATCH_PREFIX) {
            staging::remove(&entry.path())?;
        }
    }
    Ok(())
}

/// One who will read from the new member.
struct Reader {
    name: &'static str,
    clients: Clients,
}

impl Reader {
    fn describe(&self) -> String {
        let urls = self.clients.endpoints.urls.iter();
        let urls: Vec<_> = urls.map(ToString::to_string).collect();
        format!("{} at {}", self.name, urls.join(", "))
    }
}

/// The move itself, which must reach the new member to complete its work, and then kube-apiserver.
async fn readers(machine: &Machine) -> Result<Vec<Reader>> {
    let own_endpoint = machine.own_endpoint()?;
    let own_member = own_endpoint.connect_from(0).await?;
    let has_auth = own_member.auth_status().await?.enabled;

    let reader = |name, endpoints| Reader {
        name,
        clients: Clients {
            endpoints,
            has_auth: false,
        },
    };
    let api_server = api_server_endpoints(machine).await;
    let api_server =
        api_server.with_context(|| format!("connect as {API_SERVER_MANIFEST} does"))?;
    let mut readers = vec![reader("kubeadm's health check", own_endpoint)];
    readers.extend(api_server.map(|endpoints| reader("kube-apiserver", endpoints)));

    // A reader enables authentication on the rehearsed store, which would lock a later one out.
    if let Some(last) = readers.last_mut() {
        last.clients.has_auth = has_auth;
    }
    Ok(readers)
}

/// How this machine's kube-apiserver reaches this machine's member, if there is one that does.
async fn api_server_endpoints(machine: &Machine) -> Result<Option<Endpoints>> {
    if !Path::new(API_SERVER_MANIFEST).exists() {
        return Ok(None);
    }
    let manifest = Manifest::read(Path::new(API_SERVER_MANIFEST))?;
    let file = |name| {
        let file = manifest.host_file(name);
        file.with_context(|| format!("it has no --{name}"))
    };
    let files = ClientFiles {
        authority: file("etcd-cafile")?,
        certificate: file("etcd-certfile")?,
        key: file("etcd-keyfile")?,
    };
    let servers = manifest.setting("etcd-servers");
    let mut endpoints = files.endpoints([&*servers.context("it has no --etcd-servers")?])?;

    // A URL may lead to another machine's member, for which this one needs no certificate.
    let survey = Survey::take(&endpoints).await;
    let others = survey
        .answers()
        .filter(|answer| answer.id != machine.own().id);
    let other_urls: Vec<_> = others.map(|answer| answer.url.clone()).collect();
    drop(survey);
    endpoints.urls.retain(|url| !other_urls.contains(url));
    Ok((!endpoints.urls.is_empty()).then_some(endpoints))
}

/// The new member as its container sees it.
fn server_of(manifest: &Manifest) -> Server {
    let variables = manifest.variables().into_iter();
    let variables = variables.map(|variable| (variable.name, variable.value));
    Server {
        program: manifest.program().into(),
        args: manifest.arguments(),
        variables: variables.collect(),
        user: manifest.user(),
        working_dir: "/".into(),
        provided_folders: Vec::new(),
    }
}

/// Starts this program with the new manifest's settings and user. Returns what has started.
async fn as_child(machine: &Machine, readers: &[Reader]) -> Result<String> {
    let manifest = &machine.record.new;
    let volumes = Volumes::open(manifest)?;
    let server = volumes.server();

    let data_dir = volumes.with_reachable_paths(&manifest.required("data-dir")?);
    for Reader { name, clients } in readers {
        let outcome = rehearsal::rehearse(&server, clients, Path::new(&data_dir)).await;
        outcome.map_err(|why| {
            let why = volumes.with_host_paths(&format!("{why:#}"));
            anyhow!("for {name}, {}", why.replace(OWN_PROGRAM, "Ballast"))
        })?;
    }
    let user = server.user.map_or(0, |user| user.uid);
    Ok(format!("Ballast started as user {user}"))
}

/// Lets a child reach the files that a pod would find in its volumes.
struct Volumes<'a> {
    manifest: &'a Manifest,
    shortcuts: Vec<Shortcut>,
}

/// An open volume, below a folder that not every user may enter. A mount would pass that folder by,
/// and so does a path through the descriptor, which children inherit.
struct Shortcut {
    host: PathBuf,
    path: PathBuf,
    _file: File,
}

impl<'a> Volumes<'a> {
    fn open(manifest: &'a Manifest) -> Result<Self> {
        const OTHERS_MAY_ENTER: u32 = 0o001;
        let is_closed = |folder: &Path| {
            fs::metadata(folder).is_ok_and(|found| found.mode() & OTHERS_MAY_ENTER == 0)
        };

        let mut shortcuts = Vec::new();
        for host in manifest.mounts().into_iter().filter_map(|mount| mount.host) {
            let is_shut_off = host.ancestors().skip(1).any(is_closed);
            if is_shut_off
                && manifest.user().is_some()
                && let Ok(file) = File::open(&host)
            {
                fcntl_setfd(&file, FdFlags::empty())?;
                shortcuts.push(Shortcut {
                    host,
                    path: format!("/proc/self/fd/{}", file.as_raw_fd()).into(),
                    _file: file,
                });
            }
        }
        Ok(Self {
            manifest,
            shortcuts,
        })
    }

    /// The new member as this program, with paths that hold outside the pod.
    fn server(&self) -> Server {
        let mut server = server_of(self.manifest);
        server.program = OWN_PROGRAM.into();
        for text in server.args.iter_mut().chain(server.variables.values_mut()) {
            *text = self.with_reachable_paths(text);
        }
        server
    }

    /// Replaces each path of the pod in a flag or a value, as in `--auth-token=jwt,pub-key=/a`.
    fn with_reachable_paths(&self, text: &str) -> String {
        const SEPARATORS: [char; 2] = ['=', ','];
        let replace = |part: &str| {
            let word = part.trim_end_matches(SEPARATORS);
            match self.reachable(Path::new(word)) {
                Some(path) => format!("{}{}", path.display(), &part[word.len()..]),
                None => part.to_owned(),
            }
        };
        text.split_inclusive(SEPARATORS).map(replace).collect()
    }

    fn reachable(&self, inside: &Path) -> Option<PathBuf> {
        let host = self.manifest.host_path(inside)?;
        let through = |shortcut: &Shortcut| {
            let rest = host.strip_prefix(&shortcut.host).ok()?;
            Some(joined(&shortcut.path, rest))
        };
        let shortest = self.shortcuts.iter().filter_map(through);
        let shortest = shortest.min_by_key(|path| path.components().count());
        Some(shortest.unwrap_or(host))
    }

    /// Makes the server's words speak of paths that the user knows.
    fn with_host_paths(&self, words: &str) -> String {
        // The later descriptors go first, because the number of an earlier one may begin theirs.
        let mut words = words.to_owned();
        for Shortcut { host, path, .. } in self.shortcuts.iter().rev() {
            words = words.replace(&*path.to_string_lossy(), &host.to_string_lossy());
        }
        words
    }
}

/// Has the kubelet start the new manifest as a second pod. Returns what has started.
async fn in_pod(machine: &Machine, readers: &[Reader], monitor: &Monitor) -> Result<String> {
    let manifest = &machine.record.new;
    let image = manifest.image();
    let server = server_of(manifest);
    server.settings()?.require_local_addresses()?;

    // With a name of its own, the pod cannot be mistaken for that of an earlier rehearsal.
    let id = format!("{:08x}", rand::random::<u32>());
    let name = format!("ballast-rehearsal-{id}");
    let scratch_name = format!("{SCRATCH_PREFIX}{id}");
    let scratch_inside = Path::new(&manifest.required("data-dir")?).join(&scratch_name);
    let stage = Stage::new(&server, &scratch_inside)?;

    // The pod's rehearsal also ends at a signal. The next one, or `move finish`, removes whatever
    // is left.
    let _cleanup = DropGuard::new(machine, |machine| drop(remove_leftovers(machine)));

    // The scratch folder gets the owner that the real data will get.
    let scratch = machine.record.data_dir.join(&scratch_name);
    dirs::make(&scratch, DIR_MODE)?;
    machine.owner()?.take_over(&scratch)?;
    pod(manifest, &name, &stage.server).write(Path::new(POD_MANIFEST))?;
    monitor.say(&format!("rehearsing {image} in the pod {name}"));

    let read = async {
        for Reader { name, clients } in readers {
            let served = stage.read_as(clients, POD_PATIENCE).await;
            served.with_context(|| format!("for {name}"))?;
        }
        anyhow::Ok(())
    };
    let published_name = format!("{name}-{}", machine.record.name);
    let api = Api::open()?;
    let served = tokio::select! {
        why = await_failure(&api, &published_name) => Err(anyhow!("{image} does not start: {why}")),
        served = read => served,
    };

    // A server that never listened may never have been started.
    if let Err(why) = served {
        let status = api.container_status(&published_name).await;
        let state = status.unwrap_or_default()["state"].take();
        let has_started = state["running"].is_object() || failure_in(&state).is_some();
        return Err(if has_started {
            why
        } else {
            anyhow!("{why:#}; the kubelet has not started {POD_MANIFEST}, and its log may say why")
        });
    }
    Ok(format!("{image} started in a pod"))
}

/// The member's pod with the staged command, and without all by which it could disturb the member.
fn pod(member: &Manifest, name: &str, staged: &Server) -> Manifest {
    let remove = |object: &mut Value, fields: &[&str]| {
        if let Some(object) = object.as_object_mut() {
            object.retain(|field, _| !fields.contains(&field.as_str()));
        }
    };

    // Probes, hooks and ports would lead to the real member. To make room for the requests of so
    // important a pod, the kubelet would evict others.
    let mut container = member.container().clone();
    remove(&mut container, &["ports", "resources", "lifecycle"]);
    remove(
        &mut container,
        &["livenessProbe", "readinessProbe", "startupProbe"],
    );
    container["command"] = json!([&[member.program().to_owned()], &staged.args[..]].concat());
    container["terminationMessagePolicy"] = json!("FallbackToLogsOnError");
    let variables = container.get_mut("env").and_then(Value::as_array_mut);
    for variable in variables.into_iter().flatten() {
        let name = variable["name"].as_str().unwrap_or_default();
        if let Some(value) = staged.variables.get(name) {
            variable["value"] = json!(value);
        }
    }

    // Other containers could work on the real data. The deadline ends the pod of a killed command.
    let mut spec = member.pod["spec"].clone();
    remove(&mut spec, &["initContainers", "resources"]);
    spec["containers"] = json!([container]);
    spec["restartPolicy"] = json!("Never");
    spec["activeDeadlineSeconds"] = json!(3 * POD_PATIENCE.as_secs());
    spec["terminationGracePeriodSeconds"] = json!(1);

    // kubeadm would take a pod with the member's labels and annotations for a member.
    let metadata = json!({"name": name, "namespace": "kube-system"});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
    Manifest { pod }
}

/// Returns when the kubelet reports that the pod's container has ended or cannot start.
async fn await_failure(api: &Api, pod: &str) -> String {
    loop {
        // The rehearsal does not depend on the API server, which only explains a failure.
        let status = api.container_status(pod).await.unwrap_or_default();
        if let Some(why) = failure_in(&status["state"]) {
            return why;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The server's last words or the kubelet's reason, if the state of a container is a failure.
fn failure_in(state: &Value) -> Option<String> {
    if let Some(words) = state["terminated"]["message"].as_str() {
        return Some(child::telling_line(words));
    }
    if state["terminated"].is_object() {
        return Some(format!("it ended with {}", state["terminated"]["exitCode"]));
    }
    let reason = state["waiting"]["reason"].as_str()?;
    let message = state["waiting"]["message"].as_str().unwrap_or_default();
    (reason != "ContainerCreating").then(|| format!("{reason}: {message}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBER: &str = "
        metadata: {name: etcd, uid: abc, labels: {component: etcd}}
        spec:
          securityContext: {runAsUser: 7}
          initContainers: [{name: restore}]
          containers:
          - command: [etcd, --listen-client-urls=https://127.0.0.1:2379]
            env: [{name: ETCD_DATA_DIR, value: /data}]
            ports: [{containerPort: 2381}]
            livenessProbe: {httpGet: {port: 2381}}
            volumeMounts: [{name: keys, mountPath: /keys}]
          - name: backup
          volumes: [{name: keys, hostPath: {path: /host}}]";

    fn member() -> Manifest {
        yaml_serde::from_str(MEMBER).unwrap()
    }

    #[test]
    fn the_pod_has_the_members_user_and_volumes_but_not_its_identity_data_or_ports() {
        let stage = Stage::new(&server_of(&member()), Path::new("/data/scratch")).unwrap();
        let pod = pod(&member(), "rehearsal", &stage.server);

        assert_eq!(pod.user(), member().user());
        assert_eq!(pod.host_path("/keys".as_ref()).unwrap(), Path::new("/host"));
        assert_eq!(pod.setting("data-dir").unwrap(), "/data/scratch/data");
        assert_ne!(
            pod.setting("listen-client-urls"),
            member().setting("listen-client-urls")
        );
        let text = pod.pod.to_string();
        for word in [
            "uid",
            "component",
            "restore",
            "backup",
            "containerPort",
            "Probe",
        ] {
            assert!(!text.contains(word), "{word} in {text}");
        }
    }

    #[test]
    fn a_child_gets_the_machines_path_for_each_of_the_pods() {
        let member = member();
        let volumes = Volumes::open(&member).unwrap();
        assert_eq!(
            volumes.with_reachable_paths("--auth-token=jwt,pub-key=/keys/a,other=/b,/keys"),
            "--auth-token=jwt,pub-key=/host/a,other=/b,/host"
        );
    }

    #[test]
    fn only_a_container_that_has_ended_or_cannot_start_is_a_failure() {
        let failure = |state| failure_in(&yaml_serde::from_str(state).unwrap());
        for state in [
            "null",
            "running: {}",
            "waiting: {reason: ContainerCreating}",
        ] {
            assert_eq!(failure(state), None);
        }
        let no_image = failure("waiting: {reason: ErrImagePull, message: not found}");
        assert_eq!(no_image.unwrap(), "ErrImagePull: not found");
        let bad_flag = failure(r#"terminated: {message: "not defined: -x\nUsage:\n"}"#);
        assert_eq!(bad_flag.unwrap(), "not defined: -x");
    }
}
