//! Implements `up`, `down` and `status`: a test cluster that keeps running for interactive use.

use anyhow::Result;

use crate::host::{packages, paths, process, tools};
use crate::kubernetes::cluster::{Cluster, Options};
use crate::kubernetes::control_plane::{self, StoreKind};
use crate::kubernetes::{operator, sample};
use crate::progress::{Progress, say};

/// The arguments of `up`.
pub struct UpOptions {
    pub name: String,
    pub store: StoreKind,
    /// Install the operator and the sample too.
    pub operator: bool,
}

/// Installs the Debian packages and the tools that [`up`] needs, both at the same time.
pub fn prepare(progress: &Progress) -> Result<()> {
    std::thread::scope(|scope| {
        let packages = scope.spawn(packages::ensure_node);
        tools::ensure(
            &["pods", "etcdctl", "coredns", "kubernetes", "helm", "s3"],
            progress,
        )?;
        packages.join().expect("installing packages does not panic")
    })
}

/// The shape of the cluster that [`up`] starts.
pub fn cluster_options(name: String, store: StoreKind) -> Options {
    Options {
        name,
        store,
        store_members: 1,
        store_flags: Vec::new(),
        nodes: 2,
        api_servers: 1,
        // Injects sidecars without a webhook. Kubernetes 1.34 has it off by default.
        api_flags: vec![
            "--feature-gates=MutatingAdmissionPolicy=true".to_owned(),
            "--runtime-config=admissionregistration.k8s.io/v1beta1=true".to_owned(),
        ],
    }
}

/// Starts the cluster, unless it is running, and prints how to use it.
pub async fn up(options: UpOptions) -> Result<()> {
    let progress = Progress::new();
    let cluster = if let Ok(cluster) = Cluster::attach(&options.name) {
        progress.detail("the cluster is up already");
        cluster
    } else {
        Cluster::up(cluster_options(options.name, options.store), &progress).await?
    };
    if options.operator {
        operator::install(&cluster, &progress).await?;
        sample::install(&cluster, &progress).await?;
        progress.stage("The sample's first backup");
        sample::wait_backup(&cluster).await?;
        tools::link(
            "kubectl-ballast",
            &std::path::absolute(paths::plugin_binary())?,
        )?;
    }
    progress.finish();
    print_instructions(&cluster, options.operator)
}

/// Stops the cluster and deletes its state.
pub fn down(name: &str) -> Result<()> {
    let progress = Progress::new();
    progress.stage(&format!("Taking {name} down"));
    Cluster::down_by_name(name)?;
    progress.finish();
    Ok(())
}

/// Prints the cluster's processes and their log files.
pub fn status(name: &str) -> Result<()> {
    let processes = process::recorded(&paths::state(name)?)?;
    if processes.is_empty() {
        say(&format!("No cluster named {name} is up."));
    }
    for process in processes {
        let state = if process.alive() { "runs" } else { "has ended" };
        say(&format!(
            "{:<26} {:>7} {state:<10} {}",
            process.name(),
            process.id(),
            process.log().display()
        ));
    }
    Ok(())
}

fn print_instructions(cluster: &Cluster, with_sample: bool) -> Result<()> {
    say("");
    status(&cluster.options.name)?;
    let bin = paths::cache()?.join("bin");
    say("");
    say(&format!(
        "A Kubernetes {} whose control plane is stored in {}:",
        tools::kubernetes_version()?,
        cluster.options.store
    ));
    say(&format!("  export PATH={}:$PATH", bin.display()));
    say(&format!(
        "  export KUBECONFIG={}",
        cluster.kubeconfig(0).display()
    ));
    say("  kubectl get nodes,pods -A");
    if with_sample {
        say("  kubectl get storeclusters,storebackups -A");
        say(&format!("  kubectl ballast status {}", sample::NAME));
    }
    let namespace = cluster.namespace().nsenter();
    say("");
    say("The store, Services and pods are reachable inside the cluster's network namespace:");
    say(&format!(
        "  nsenter {namespace} etcdctl --endpoints={} endpoint status -w table",
        control_plane::store_url()
    ));
    if with_sample {
        print_tenant(cluster)?;
    }
    Ok(())
}

fn print_tenant(cluster: &Cluster) -> Result<()> {
    let (store, page) = (sample::NAME, sample::UNDELETE_PAGE);
    let kubeconfig = cluster.kubeconfig(sample::API_SERVER);
    say("");
    say(&format!(
        "A tenant's control plane, stored on the three members of the StoreCluster {store}:"
    ));
    say(&format!("  export TENANT={}", kubeconfig.display()));
    say("  kubectl --kubeconfig \"$TENANT\" get namespaces");
    say("");
    say(&format!(
        "After the three exports, delete a namespace there and bring it back ({page}):"
    ));
    for line in sample::first_undelete()?.lines() {
        say(&format!("  {line}"));
    }
    Ok(())
}
