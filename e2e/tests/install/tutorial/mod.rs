//! Runs docs/tutorial.md as it is written, on a Kubernetes that has never seen Ballast.
//!
//! The nodes pull every image of the page from a registry. Only the compiler is left out: `make` is
//! given the programs under test.
//! Not here: the page's way on kind (`kind`).

mod page;
mod push;

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::host::pki::Pki;
use ballast_e2e::host::{paths, tools};
use ballast_e2e::images;
use ballast_e2e::kubernetes::cluster::{Cluster, Guard, Options, internal_api_url};
use ballast_e2e::kubernetes::{addons, registry, s3};
use ballast_e2e::progress::Progress;
use ballast_e2e::wait::wait_for_blocking;
use ballast_packaging::image::Image;
use ballast_testkit::process::ServerProcess;

pub(crate) use self::page::Step;
use crate::support::packaging_binary;

/// Longer than every wait of the page, whose own errors say more.
const STEP_TIMEOUT: Duration = Duration::from_mins(11);
/// The line that the shell prints after each step.
const STEP_END: &str = "--- end of the step ---\n";

/// The sections that only a reader on kind follows.
pub(crate) const ON_KIND: [&str; 2] = ["With Docker or Podman", "On kind"];
/// The sections that only a reader on another cluster follows.
pub(crate) const ELSEWHERE: [&str; 2] = ["With Rust and a registry", "On another cluster"];

fn api_server_image() -> String {
    format!("{}/kube-apiserver:1", registry::ADDRESS)
}

/// The page's steps outside these sections, with the settings for [`start_services`].
pub(crate) fn steps_without(sections: &[&str]) -> Result<Vec<Step>> {
    let page = fs::read_to_string(paths::repository().join("docs/tutorial.md"))?;
    let mut steps = page::steps(&page)?;
    steps.retain(|step| !sections.contains(&step.section.as_str()));

    page::set_variables(&mut steps, &[("APISERVER_IMAGE", &api_server_image())])?;
    page::set_variables(
        &mut steps,
        &[
            ("S3_ENDPOINT", s3::ENDPOINT),
            ("S3_REGION", "us-east-1"),
            ("S3_BUCKET", s3::BUCKET),
            ("AWS_ACCESS_KEY_ID", s3::ACCESS_KEY),
            ("AWS_SECRET_ACCESS_KEY", s3::SECRET_KEY),
        ],
    )?;
    Ok(steps)
}

/// Starts what a reader would reach over the internet.
pub(crate) fn start_services(cluster: &Cluster, progress: &Progress) -> Result<()> {
    progress.stage("A bucket, and a registry with kube-apiserver's image");
    tools::ensure(&["s3"], progress)?;
    s3::start(cluster)?;
    registry::start(cluster)?;

    let name = api_server_image();
    let image = Image::of_program(&name, &tools::path("kube-apiserver")?, &[])?;
    registry::push(cluster, &images::cached(&image)?, &name)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_tutorial_works_as_written() -> Result<()> {
    let progress = Progress::new();
    let mut steps = steps_without(&ON_KIND)?;
    let repository = format!("{}/team/stores", registry::ADDRESS);
    page::set_variables(
        &mut steps,
        &[("REGISTRY", &repository), ("PLAIN_HTTP", "true")],
    )?;

    let guard = Guard("tutorial".to_owned());
    let cluster = Cluster::up(Options::full(&guard.0)?, &progress).await?;
    tools::ensure(&["helm"], &progress)?;
    start_services(&cluster, &progress)?;

    let before = objects(&cluster)?;
    run(reader(&cluster)?, &steps, &progress).with_context(|| describe(&cluster))?;
    progress.stage("Nothing is left");
    wait_for_blocking("all is removed", Duration::from_mins(3), || {
        let after = objects(&cluster)?;
        ensure!(after == before, "before:\n{before}\nafter:\n{after}");
        Ok(Some(()))
    })?;
    progress.finish();
    push::the_registry_holds_all_that_is_promised(&cluster, &repository)
}

/// Gives all steps to one `bash -c`, and checks the output of each.
pub(crate) fn run(mut bash: Command, steps: &[Step], progress: &Progress) -> Result<()> {
    // Unlike `set -e`, the trap does not change how the page's functions behave.
    let mut script = "set -o pipefail; trap exit ERR\n".to_owned();
    for step in steps {
        script.push_str(&format!("{}printf %s '{STEP_END}'\n", step.commands));
    }
    let mut shell = ServerProcess::spawn(bash.arg(script))?;
    for (index, step) in steps.iter().enumerate() {
        progress.stage(step.commands.lines().next().unwrap_or_default());
        let outputs = |shell: &ServerProcess| -> Vec<String> {
            shell
                .log()
                .split(STEP_END)
                .skip(index)
                .map(str::to_owned)
                .collect()
        };
        let ended = wait_for_blocking("the step ends", STEP_TIMEOUT, || {
            Ok((shell.try_wait()?.is_some() || outputs(&shell).len() > 1).then_some(()))
        });
        let outputs = outputs(&shell);
        let failure = || format!("this step failed:\n{}\n{}", step.commands, outputs[0]);
        ended.with_context(failure)?;
        ensure!(outputs.len() > 1, failure());
        step.check(&outputs[0])?;
    }
    Ok(())
}

/// `bash -c` as the reader has it: in the clone, with a new home, and on the cluster's network.
/// Whatever it starts ends with it.
fn reader(cluster: &Cluster) -> Result<Command> {
    let home = cluster.state().join("reader");
    fs::create_dir_all(home.join(".kube"))?;
    let pki = Pki::open(&cluster.state().join("pki"));
    fs::write(
        home.join(".kube/config"),
        pki.kubeconfig("admin", &internal_api_url())?,
    )?;
    let path = [
        &home.join(".cargo/bin"),
        &tools::path("kubectl")?.with_file_name(""),
        &paths::cache()?.join("bin"),
        Path::new("/usr/bin"),
    ];
    let mut bash = Command::new("nsenter");
    bash.arg(cluster.namespace().nsenter())
        .args([
            "unshare",
            "--pid",
            "--mount-proc",
            "--kill-child",
            "bash",
            "-c",
        ])
        .current_dir(paths::repository())
        .env_clear()
        .env("PATH", std::env::join_paths(path)?)
        .env("HOME", &home)
        .env("TMPDIR", &home)
        .env("BALLAST_BIN", std::path::absolute(paths::server_binary())?)
        .env("BALLAST_PACKAGING", packaging_binary()?)
        .env("BALLAST_ETCDCTL", tools::path("etcdctl")?);
    Ok(bash)
}

/// The names of all objects of the kinds that the page creates.
fn objects(cluster: &Cluster) -> Result<String> {
    let kubectl = |arguments: &[&str]| addons::kubectl(&cluster.kubeconfig(0), arguments, "");
    let mut kinds =
        "namespaces,crds,deployments,pods,services,secrets,pvc,pv,pdb,clusterrolebindings"
            .to_owned();

    // Kubernetes serves admission policies from 1.30 on.
    if kubectl(&["api-resources", "-oname"])?.contains("validatingadmissionpolicies") {
        kinds.push_str(",validatingadmissionpolicies");
    }
    kubectl(&["get", "-A", "-oname", &kinds])
}

/// The pods and the latest events, for the report of a failure.
pub(crate) fn describe(cluster: &Cluster) -> String {
    let get = |arguments: &[&str]| {
        addons::kubectl(&cluster.kubeconfig(0), arguments, "")
            .unwrap_or_else(|error| error.to_string())
    };
    get(&["get", "pods,pvc", "-A", "-owide"]) + &get(&["events", "-A", "--types=Warning"])
}
