//! Creates, follows and aborts a StoreRestore, for `restore --in-place` and `recover`.
//!
//! Promises: nothing is created before the user has agreed to the plan, and a command that is run
//! again follows the unfinished StoreRestore instead of creating a second.

use anyhow::{Context as _, Result, bail, ensure};
use ballast_operator_core::clock;
use ballast_operator_core::cluster::lost_node::{self, LostNode};
use ballast_operator_core::cluster::wait::Reason;
use ballast_operator_core::crd::labels::REQUEST_ANNOTATION;
use ballast_operator_core::crd::{
    AuthMode, ClusterRef, DataSource, RestorePhase, StoreRestore, StoreRestoreSpec,
};
use ballast_operator_core::objects::is_terminating;
use clap::Args;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use serde_json::json;

use super::clients::advice_after_restore;
use super::confirm::confirm;
use super::output::{Output, Row, note, relative, summary};
use super::room;
use super::session::{Progress, Session, Store, list};

/// How long after a restore the same command is taken for its repetition.
const REPEAT_SECS: i64 = 24 * 3600;

const STOPPED_RISK: &str = "A member that still runs goes on answering its clients with the old \
    data, and if a majority does, two stores accept writes.";

const CONSEQUENCES: &str = "\
The store keeps its name, Secrets and endpoints, and its old volumes are kept for a day.
If a Kubernetes is stored in it:
  - kube-controller-manager and the scheduler restart by themselves.
  - Restart all other controllers afterwards.
  - Volumes and cloud resources are not rolled back. Pods that the restored data lacks are stopped.
  - New Events fail for a minute.";

#[derive(Debug, Args)]
pub(super) struct ControlArgs {
    /// A member on an unreachable node that you know to be stopped. Its volume is given up. May be
    /// repeated.
    #[arg(long, value_name = "MEMBER")]
    stopped: Vec<String>,
    /// End the restore in progress and keep the old data. Refused once the store has switched.
    #[arg(long, conflicts_with_all = ["stopped", "dry_run"])]
    pub abort: bool,
    /// Do not ask. Required without a terminal.
    #[arg(short, long)]
    yes: bool,
    /// Print the manifest instead of creating it.
    #[arg(long)]
    pub dry_run: bool,
}

/// What a new StoreRestore would do.
pub(super) struct Plan {
    pub source: DataSource,
    /// The flags that chose the source.
    pub request: String,
    /// Where the data comes from, and what is lost.
    pub lines: Vec<String>,
}

/// A store and its StoreRestores, oldest first.
pub(super) struct Restores {
    pub store: Store,
    all: Vec<StoreRestore>,
}

impl ControlArgs {
    /// For a command that has no other of these flags than `--yes`.
    pub(super) fn only_yes(yes: bool) -> Self {
        Self {
            stopped: Vec::new(),
            abort: false,
            yes,
            dry_run: false,
        }
    }

    /// The flags `--stopped`, each after a space.
    pub(super) fn stopped_flags(&self) -> String {
        let flags = self
            .stopped
            .iter()
            .map(|member| format!(" --stopped {member}"));
        flags.collect::<Vec<_>>().concat()
    }

    /// Whether a flag is set that means nothing for a new store.
    pub(super) fn is_for_in_place(&self) -> bool {
        self.abort || self.yes || !self.stopped.is_empty()
    }
}

impl Restores {
    pub(super) async fn of(session: &Session<'_>, name: &str) -> Result<Self> {
        let store = session.store(name).await?;
        let all = of_store(session, name).await?;
        Ok(Self { store, all })
    }

    pub(super) fn unfinished(&self) -> Option<&StoreRestore> {
        unfinished(&self.all)
    }

    /// The StoreRestore that gave the store its present data.
    fn origin(&self) -> Option<&StoreRestore> {
        let id = self.store.status.cluster_id.as_ref()?;
        self.all.iter().find(|restore| {
            let restored = restore.status.as_ref().and_then(|s| s.restored.as_ref());
            restored.is_some_and(|data| data.cluster_id == *id)
        })
    }

    /// Fails if this may be the repetition of a command that was interrupted, and whose restore
    /// went on. A second restore would lose all writes since, and nobody is asked under `--yes`.
    pub(super) fn ensure_not_repeated(&self, request: &str, args: &ControlArgs) -> Result<()> {
        let repeated = self.origin().filter(|it| request_of(it) == Some(request));
        let started = repeated.and_then(|it| Some((it, it.creation_timestamp()?)));
        if let Some((origin, time)) = started.filter(|_| args.yes && !args.dry_run)
            && clock::now().0.as_second() - time.0.as_second() < REPEAT_SECS
        {
            bail!(
                "StoreRestore {} of {} has done this already: {}\nTo restore once more, and lose \
                 all that was written since, add --again",
                origin.name_any(),
                relative(&time),
                state(origin)
            );
        }
        Ok(())
    }

    /// Follows a StoreRestore that an earlier command has created.
    pub(super) async fn resume(
        &self,
        session: &Session<'_>,
        restore: &StoreRestore,
        args: &ControlArgs,
    ) -> Result<Output> {
        let name = restore.name_any();
        ensure!(!args.dry_run, "StoreRestore {name} is already in progress");
        note(&format!("following StoreRestore {name}"));
        let mut stopped = restore.spec.stopped_members.clone();
        let mut added = self.stopped_members(args, &waited_for(restore))?;
        added.retain(|member| !stopped.contains(member));
        if !added.is_empty() {
            note(&self.declared(&added));
            confirm("Go on without them?", args.yes)?;
            stopped.extend(added);
            change(session, restore, json!({ "stoppedMembers": stopped })).await?;
        }
        follow(session, &name).await
    }

    /// Fails if the operator would not start a new StoreRestore now.
    pub(super) fn ensure_free(&self) -> Result<()> {
        let (name, object) = (&self.store.name, &*self.store.object);
        // A restored store that cannot grow must not prevent going back.
        let other = self.unfinished();
        if let Some(other) = other.filter(|r| r.phase() != Some(RestorePhase::Growing)) {
            let command = command(other);
            bail!(
                "StoreRestore {} is in progress with another source, {}: follow it with \
                 `{command}`, or end it with `{command} --abort`",
                other.name_any(),
                request_of(other).map_or_else(|| json!(other.spec.source).to_string(), Into::into)
            );
        }
        ensure!(!is_terminating(object), "{name} is being deleted");
        ensure!(
            !object.spec.paused,
            "{name} is paused: set spec.paused to false first"
        );
        ensure!(
            !self.store.fenced().contains(&format!("{name}-0")),
            "{name}-0 is fenced, and the restored store starts with it: \
             run `kubectl ballast unfence {name} 0` first"
        );
        Ok(())
    }

    /// Shows the plan, asks, creates the StoreRestore and follows it.
    pub(super) async fn start(
        &self,
        session: &Session<'_>,
        plan: &Plan,
        args: &ControlArgs,
    ) -> Result<Output> {
        let restore = self.manifest(session, plan, args)?;
        let name = restore.name_any();
        let text = session.scoped(&self.describe(session, plan, &restore).await);
        if args.dry_run {
            let comments = text.lines().map(|line| format!("# {line}\n"));
            let manifest = ballast_text::yaml::write(&json!(restore))?;
            let text = comments.collect::<String>() + &manifest;
            return Ok(Output::new(text, json!(restore)));
        }
        // Missing rights show before the question.
        session
            .try_to_create::<StoreRestore>(&json!(restore))
            .await?;
        note(&text);
        let question = format!(
            "Replace the data of {}?",
            session.describe(&self.store.name)
        );
        confirm(&question, args.yes)?;
        session.create::<StoreRestore>(json!(restore)).await?;
        note(&session.scoped(&format!(
            "created StoreRestore {name}; until it has switched, `{} --abort` ends it",
            command(&restore)
        )));
        follow(session, &name).await
    }

    pub(super) async fn abort(&self, session: &Session<'_>) -> Result<Output> {
        let store = &self.store.name;
        let restore = self.unfinished();
        let restore = restore.with_context(|| format!("no restore of {store} is in progress"))?;
        let name = &restore.name_any();
        if let Some(RestorePhase::Switched | RestorePhase::Growing) = restore.phase() {
            let advice = way_back(restore).map(|command| format!("; go back with {command}"));
            let advice = advice.unwrap_or_default();
            bail!("{store} has switched to the restored data, so it is too late to abort{advice}");
        }
        let change = json!({ "spec": { "abort": true } });
        session.patch::<StoreRestore>(name, change).await?;
        let progress = async || {
            let restore: StoreRestore = session.existing(name).await?;
            Ok(if restore.is_finished() {
                Progress::Done(state(&restore))
            } else {
                Progress::Waiting(state(&restore))
            })
        };
        let result = session.wait(progress).await?;
        output(session, name, &result).await
    }

    fn manifest(
        &self,
        session: &Session<'_>,
        plan: &Plan,
        args: &ControlArgs,
    ) -> Result<StoreRestore> {
        let name = &self.store.name;
        let cluster_id = self.store.status.cluster_id.clone().with_context(|| {
            format!(
                "{name} has never run, so it has no data to replace: create a store from a \
                 backup with `kubectl ballast restore NEW-NAME --from SOURCE`"
            )
        })?;
        let spec = StoreRestoreSpec {
            cluster_ref: ClusterRef { name: name.clone() },
            replaces_cluster_id: cluster_id,
            source: plan.source.clone(),
            stopped_members: self.stopped_members(args, &[])?,
            abort: None,
            keep_old_volumes_seconds: None,
        };
        // Two people who start at the same moment get the same name, so only one succeeds.
        let prefix = format!("{name}-restore-");
        let number = |r: &StoreRestore| r.name_any().strip_prefix(&prefix)?.parse::<u32>().ok();
        let last = self.all.iter().filter_map(number).max().unwrap_or(0);
        let mut restore = StoreRestore::new(&format!("{prefix}{}", u64::from(last) + 1), spec);
        restore.metadata.namespace = Some(session.objects.namespace.to_owned());
        let annotations = restore.annotations_mut();
        annotations.insert(REQUEST_ANNOTATION.to_owned(), plan.request.clone());
        Ok(restore)
    }

    /// The full names of `--stopped`. The store's status may have dropped those in `waited_for`.
    fn stopped_members(&self, args: &ControlArgs, waited_for: &[String]) -> Result<Vec<String>> {
        let mut names = Vec::new();
        for given in &args.stopped {
            if waited_for.contains(given) {
                names.push(given.clone());
                continue;
            }
            let member = self.store.member(given)?;
            let name = &member.name;
            ensure!(!member.ready, "--stopped: {name} runs, and is ready");
            names.push(name.clone());
        }
        names.sort();
        names.dedup();
        Ok(names)
    }

    async fn describe(&self, session: &Session<'_>, plan: &Plan, new: &StoreRestore) -> String {
        let mut lines = vec![format!("Store {}.", session.describe(&self.store.name))];
        let lost = self.lost_nodes(session).await;
        if let Some(advice) = lost_node::advice(lost.iter().map(|(_, node)| node))
            && self.store.status.leader.is_none()
        {
            lines.push(format!("To lose nothing, do not go on here: {advice}."));
        }
        lines.extend(plan.lines.clone());
        lines.extend(self.auth_refusal());
        lines.extend(self.clients_without_permissions());
        lines.extend(room::shortage(session, &self.store).await);
        if let Some(origin) = self.origin() {
            let age = origin.creation_timestamp().map(|time| relative(&time));
            lines.push(format!(
                "The store has already been restored, by StoreRestore {} of {}.",
                origin.name_any(),
                age.unwrap_or_default()
            ));
        }
        let stopped = &new.spec.stopped_members;
        lines.extend((!stopped.is_empty()).then(|| self.declared(stopped)));
        for (name, node) in lost.iter().filter(|(name, _)| !stopped.contains(name)) {
            lines.push(format!(
                "{name} is on the node {}, which looks unreachable. The restore may wait for it, \
                 unless you make sure that the node is off and add --stopped {name}, which gives up \
                 {}.",
                node.name,
                self.volume_of(name)
            ));
        }
        lines.push(CONSEQUENCES.to_owned());

        let source = plan.source.as_bootstrap();
        let advice = advice_after_restore(session, &self.store, source.as_ref()).await;
        lines.push(advice.unwrap_or_else(|| "  - kube-apiserver goes on.".to_owned()));
        lines.join("\n")
    }

    /// Only the operator knows whether the refusal matters to a restore, so this is a warning.
    fn auth_refusal(&self) -> Option<String> {
        let mut operations = self.store.status.operations.iter();
        let refusal =
            operations.find(|operation| operation.reason == Reason::AuthRefused.name())?;
        Some(format!(
            "RESOLVE FIRST (AuthRefused), or the restore may be rejected, or leave clients shut \
             out: {}.",
            refusal.message
        ))
    }

    /// A restore revokes the permissions that the spec no longer declares. Without a quorum, the
    /// operator cannot read the accounts, and so reports no refusal.
    fn clients_without_permissions(&self) -> Option<String> {
        let (spec, users) = (
            &self.store.object.spec,
            &self.store.status.auth.as_ref()?.users,
        );
        let is_closed = match &spec.auth {
            Some(auth) => auth.mode == AuthMode::Enabled,
            None => self.store.status.closed_by_default,
        };
        if !is_closed {
            return None;
        }

        let names: Vec<String> = (spec.clients.iter().flatten())
            .filter(|client| client.permissions.is_none())
            .filter(|client| {
                let name = client.common_name.as_ref().unwrap_or(&client.name);
                users
                    .iter()
                    .any(|user| user.name == *name && user.managed && user.exists)
            })
            .map(|client| client.name.clone())
            .collect();
        (!names.is_empty()).then(|| {
            format!(
                "SHUT OUT afterwards: {}. To keep such a client's access, first give it its \
                 permissions in spec.clients again, with `kubectl edit stc {}`.",
                names.join(", "),
                self.store.name
            )
        })
    }

    /// The members whose nodes have stopped reporting.
    async fn lost_nodes(&self, session: &Session<'_>) -> Vec<(String, LostNode)> {
        let mut lost = Vec::new();
        for member in &self.store.status.members {
            if let Ok(Some(pod)) = session.objects.get::<Pod>(&member.name).await
                && let Some(node) = Box::pin(lost_node::find(&session.objects, &pod)).await
            {
                lost.push((member.name.clone(), node));
            }
        }
        lost
    }

    fn declared(&self, stopped: &[String]) -> String {
        let names = stopped.join(", ");
        let volumes = list(stopped.iter().map(|name| self.volume_of(name)));
        format!(
            "You declare that these members are stopped: {names}. That gives up {volumes}, with \
             any writes that are only there. {STOPPED_RISK}"
        )
    }

    fn volume_of(&self, member: &str) -> String {
        let known = self.store.member(member).ok();
        match known.and_then(|member| member.volume.as_ref()) {
            Some(claim) => format!("the volume {claim}"),
            None => format!("the volume of {member}"),
        }
    }
}

async fn of_store(session: &Session<'_>, store: &str) -> Result<Vec<StoreRestore>> {
    let mut all = match session.objects.list::<StoreRestore>("").await {
        Err(error) if error.is_stale() => bail!(
            "this Kubernetes has no StoreRestores: upgrade the operator and its CRDs, or create a \
             new store with `kubectl ballast restore NEW-NAME --from SOURCE`"
        ),
        listed => listed?,
    };
    all.retain(|restore| restore.spec.cluster_ref.name == store);
    all.sort_by_key(ResourceExt::creation_timestamp);
    Ok(all)
}

/// The one that the operator works on. It rejects all later ones until that has switched.
fn unfinished(all: &[StoreRestore]) -> Option<&StoreRestore> {
    let open = all.iter().filter(|restore| !restore.is_finished());
    open.min_by_key(|restore| restore.phase() == Some(RestorePhase::Growing))
}

/// The StoreRestore in progress, and a line about it. None also if they cannot be listed.
pub(super) async fn in_progress(
    session: &Session<'_>,
    store: &str,
) -> Option<(StoreRestore, String)> {
    let all = of_store(session, store).await.ok()?;
    let restore = unfinished(&all)?;
    let line = format!("StoreRestore {}: {}", restore.name_any(), state(restore));
    Some((restore.clone(), session.scoped(&line)))
}

pub(super) fn request_of(restore: &StoreRestore) -> Option<&str> {
    let request = restore.annotations().get(REQUEST_ANNOTATION);
    request.map(String::as_str)
}

/// The command that follows this StoreRestore.
fn command(restore: &StoreRestore) -> String {
    let store = &restore.spec.cluster_ref.name;
    match restore.spec.source.survivor {
        Some(_) => format!("kubectl ballast recover {store}"),
        None => format!("kubectl ballast restore {store} --in-place"),
    }
}

fn waited_for(restore: &StoreRestore) -> Vec<String> {
    let status = restore.status.iter();
    let members = status.flat_map(|status| status.unreachable_members.clone());
    members
        .filter(|member| !restore.spec.stopped_members.contains(member))
        .collect()
}

/// Changes the spec, unless someone else has changed it since it was read.
async fn change(session: &Session<'_>, read: &StoreRestore, spec: serde_json::Value) -> Result<()> {
    let current: StoreRestore = session.existing(&read.name_any()).await?;
    ensure!(
        current.uid() == read.uid() && current.spec == read.spec,
        "StoreRestore {} has changed meanwhile; run the command again",
        read.name_any()
    );
    let change = json!({ "spec": spec });
    Ok(session.patch_unchanged(&current, change).await?)
}

/// The phase and its message, and how to go on if members do not answer.
fn state(restore: &StoreRestore) -> String {
    let Some(phase) = restore.phase() else {
        return "waiting for the operator".to_owned();
    };
    let message = restore.status.as_ref().and_then(|s| s.message.as_deref());
    let mut text = format!("{phase:?}: {}", message.unwrap_or_default());
    let members = waited_for(restore);
    if !members.is_empty() && !restore.is_finished() {
        text += &format!(
            "\n  To go on without {}, and without any data that only they hold, run \
             `{} --stopped {}`. {STOPPED_RISK}",
            members.join(", "),
            command(restore),
            members.join(" --stopped ")
        );
    }
    text
}

async fn follow(session: &Session<'_>, name: &str) -> Result<Output> {
    let progress = async || {
        let restore: StoreRestore = session.existing(name).await?;
        let (store, state) = (&restore.spec.cluster_ref.name, state(&restore));
        match restore.phase() {
            Some(RestorePhase::Done) => {
                let (store, source) = (
                    session.store(store).await?,
                    restore.spec.source.as_bootstrap(),
                );
                let advice = advice_after_restore(session, &store, source.as_ref()).await;
                Ok(Progress::Done(result(&restore, advice)))
            }
            _ if restore.is_finished() => {
                bail!("StoreRestore {name}: {state}\nThe data of {store} was not replaced.")
            }
            _ => Ok(Progress::Waiting(state)),
        }
    };
    let result = session.wait(progress).await?;
    output(session, name, &result).await
}

async fn output(session: &Session<'_>, name: &str, result: &str) -> Result<Output> {
    let restore: StoreRestore = session.existing(name).await?;
    let text = session.scoped(&format!("StoreRestore {name}: {result}"));
    Ok(Output::new(text, json!(restore)))
}

/// The quoted command that undoes the restore. None if no old volume has better or other data.
fn way_back(restore: &StoreRestore) -> Option<String> {
    let (store, status) = (&restore.spec.cluster_ref.name, restore.status.as_ref()?);
    let source = status.restored.as_ref().map(|data| data.source.as_str());
    let is_restored = |claim: &String| {
        status.side_volumes.contains(claim) || source == Some(&format!("pvc://{claim}"))
    };

    let claim = status
        .old_volumes
        .first()
        .filter(|claim| !is_restored(claim))?;
    Some(format!(
        "`kubectl ballast restore {store} --in-place --from-volume {claim}`"
    ))
}

fn result(restore: &StoreRestore, advice_on_clients: Option<String>) -> String {
    let status = restore.status.clone().unwrap_or_default();
    let data = status.restored.unwrap_or_default();
    let as_of = data.time.as_ref().map(|time| format!(" as of {}", time.0));
    // The time of one side's last write does not bound what another side took.
    let until = (status.served_until.as_ref()).filter(|_| status.side_volumes.is_empty());
    let between = data.time.as_ref().zip(until).map(|(from, to)| {
        let seconds = (to.0.as_second() - from.0.as_second()).max(0);
        let span = jiff::SignedDuration::from_secs(seconds);
        format!(
            "up to {span:#}; the old store accepted writes until about {} at the latest",
            to.0
        )
    });
    let known = status.known_revision.map(|revision| {
        format!("revision {revision}; the old store may have acknowledged later writes")
    });
    let restored = format!("revision {}{}", data.revision, as_of.unwrap_or_default());
    let mut rows: Vec<Row> = vec![
        ("Restored:", Some(restored)),
        ("From:", Some(data.source)),
        ("Highest known:", known),
        ("Time between:", between),
    ];
    let findings = status.survey.into_iter().flat_map(|survey| survey.findings);
    rows.extend(findings.map(|finding| ("Found:", Some(finding))));
    rows.extend(data.warnings.into_iter().map(|w| ("Warning:", Some(w))));
    rows.extend([
        ("Old volumes:", Some(list(status.old_volumes.into_iter()))),
        ("To go back:", way_back(restore)),
    ]);

    let certificates = advice_on_clients.map_or_default(|advice| format!("\n{advice}"));
    format!(
        "{} has the restored data, and goes on from revision {}\n{}\n\
         Now restart the controllers that use it, other than Kubernetes' own.{certificates}",
        restore.spec.cluster_ref.name,
        data.start_revision,
        summary(rows)
    )
}
