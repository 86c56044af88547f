//! Provides the Go programs that the harness runs: etcd, Kubernetes, Helm and our own checkers.
//!
//! A tool is built from its module in `e2e/go/`. Kubernetes, Helm and the S3 server can instead be
//! installed from conda-forge, which takes seconds. Either way the tool is kept under
//! `<cache>/tools/`, and `<cache>/bin/` links to its programs.

mod conda;
mod go;
pub mod prebuilt;
pub mod releases;

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail};

pub use self::go::{GO_FLAGS, LARGE_MODULE_FLAGS};
use crate::host::{command, paths};
use crate::progress::Progress;

/// Chooses the [`Source`]: `auto`, `conda` or `go`.
const SOURCE_VARIABLE: &str = "BALLAST_TOOLS";

/// Programs that are built or installed together.
struct Tool {
    name: &'static str,
    /// The Go module, a directory of `e2e/go/`.
    module: &'static str,
    /// The name and the Go package of each binary.
    binaries: &'static [(&'static str, &'static str)],
    /// The programs contained in a multi-call binary.
    aliases: &'static [&'static str],
    ldflags: &'static [&'static str],
    /// The conda-forge packages that provide the same programs, if there are any.
    conda_packages: &'static [&'static str],
}

const fn tool(
    name: &'static str,
    module: &'static str,
    binaries: &'static [(&'static str, &'static str)],
) -> Tool {
    Tool {
        name,
        module,
        binaries,
        aliases: &[],
        ldflags: &[],
        conda_packages: &[],
    }
}

const fn s3() -> Tool {
    Tool {
        conda_packages: &["minio-server=2025.01.20.14.49.07"],
        ..tool("s3", "s3", &[("minio", ".")])
    }
}

const ETCD_PACKAGE: &str = "go.etcd.io/etcd/server/v3";
const ETCDCTL: (&str, &str) = ("etcdctl", "go.etcd.io/etcd/etcdctl/v3");
/// The latest release that conda-forge has.
const KUBERNETES_PACKAGES: &[&str] = &[
    "kubernetes-server=1.34.3",
    "kubernetes-node=1.34.3",
    "kubernetes-client=1.34.3",
];

/// In build order: the small tools compile while the sources of the large ones download.
///
/// Kubernetes, CoreDNS and Helm share a module, so that client-go is compiled once. conda-forge's
/// etcd and CoreDNS are too old to use.
const TOOLS: &[Tool] = &[
    tool("pods", "pods", &[("pods", ".")]),
    tool("etcdctl", "etcd", &[ETCDCTL]),
    tool(
        "etcd",
        "etcd",
        &[
            ("etcd", ETCD_PACKAGE),
            ETCDCTL,
            ("etcdutl", "go.etcd.io/etcd/etcdutl/v3"),
        ],
    ),
    tool("etcd-3.5", "etcd35", &[("etcd-3.5", ETCD_PACKAGE)]),
    tool("etcd-3.6", "etcd36", &[("etcd-3.6", ETCD_PACKAGE)]),
    tool("coredns", "kubernetes", &[("coredns", "./coredns")]),
    Tool {
        aliases: &[
            "kube-apiserver",
            "kube-controller-manager",
            "kube-scheduler",
            "kubelet",
            "kube-proxy",
            "kubectl",
        ],
        // Without a version the API server and the kubelet report v0.0.0 and reject each other.
        ldflags: &[
            "-X k8s.io/component-base/version.gitVersion=v1.37.4",
            "-X k8s.io/component-base/version.gitMajor=1",
            "-X k8s.io/component-base/version.gitMinor=37",
        ],
        conda_packages: KUBERNETES_PACKAGES,
        ..tool("kubernetes", "kubernetes", &[("kubernetes", ".")])
    },
    Tool {
        conda_packages: &["kubernetes-helm=4.2.0"],
        ..tool(
            "helm",
            "kubernetes",
            &[("helm", "helm.sh/helm/v4/cmd/helm")],
        )
    },
    s3(),
    tool(
        "gcs",
        "gcs",
        &[("fake-gcs-server", "github.com/fsouza/fake-gcs-server")],
    ),
    tool("cert-manager", "certmanager", &[("cert-manager", ".")]),
    tool(
        "prometheus-operator",
        "prometheusoperator",
        &[(
            "prometheus-operator",
            "github.com/prometheus-operator/prometheus-operator/cmd/operator",
        )],
    ),
    tool("writer", "writer", &[("writer", ".")]),
    tool("boltcheck", "boltcheck", &[("boltcheck", ".")]),
    tool("client", "client", &[("client", ".")]),
    tool("linearize", "linearize", &[("linearize", ".")]),
    tool(
        "benchmark",
        "benchmark",
        &[("benchmark", "go.etcd.io/etcd/v3/tools/benchmark")],
    ),
];

/// Where to get a tool that conda-forge also has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    /// A cached Go build, else conda-forge, else a new Go build.
    Auto,
    Conda,
    Go,
}

impl Source {
    fn parse(value: &str) -> Result<Self> {
        match value {
            "" | "auto" => Ok(Self::Auto),
            "conda" => Ok(Self::Conda),
            "go" => Ok(Self::Go),
            _ => bail!("invalid {SOURCE_VARIABLE} {value:?}: expected auto, conda or go"),
        }
    }
}

/// The names that [`ensure`] accepts.
pub fn names() -> Vec<&'static str> {
    TOOLS.iter().map(|tool| tool.name).collect()
}

/// The path of a program that [`ensure`] has provided.
pub fn path(program: &str) -> Result<PathBuf> {
    if let Some(release) = releases::chosen()? {
        let path = release.folder()?.join(program);
        if path.exists() {
            return Ok(path);
        }
    }

    let path = paths::cache()?.join("bin").join(program);
    if !path.exists() {
        bail!("{} is not built: run `ballast-e2e tools`", path.display());
    }
    Ok(path)
}

/// The version of the Kubernetes that [`ensure`] has provided, such as `v1.37.4`.
pub fn kubernetes_version() -> Result<String> {
    let output = command::stdout(Command::new(path("kube-apiserver")?).arg("--version"))?;
    Ok(output.trim().trim_start_matches("Kubernetes ").to_owned())
}

/// Builds or installs the named tools, unless they are cached.
pub fn ensure(wanted: &[&str], progress: &Progress) -> Result<()> {
    if let Some(unknown) = wanted.iter().find(|name| !names().contains(name)) {
        bail!(
            "unknown tool {unknown:?}: expected one of {}",
            names().join(", ")
        );
    }
    let source = std::env::var_os(SOURCE_VARIABLE).unwrap_or_default();
    let source = Source::parse(&source.to_string_lossy())?;

    if wanted.contains(&"kubernetes")
        && let Some(release) = releases::chosen()?
    {
        let context = || format!("failed to provide Kubernetes {}", release.name);
        release.provide(progress).with_context(context)?;
    }

    // One thread downloads, while this one compiles what has arrived.
    let (downloaded, to_build) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let mut tools = TOOLS.iter().filter(|tool| wanted.contains(&tool.name));
            tools.all(|tool| {
                downloaded
                    .send((tool, tool.fetch(source, progress)))
                    .is_ok()
            })
        });
        for (tool, fetched) in to_build {
            let context = || format!("failed to provide {}", tool.name);
            if let Some(build) = fetched.with_context(context)? {
                build.run(progress).with_context(context)?;
            }
        }
        Ok(())
    })
}

impl Tool {
    /// Installs the tool from conda-forge, or downloads its sources and returns the build to run.
    fn fetch(&self, source: Source, progress: &Progress) -> Result<Option<go::Build<'_>>> {
        let build = go::Build::new(self)?;
        let prefer_conda = source == Source::Conda || source == Source::Auto && !build.is_cached();
        if prefer_conda && !self.conda_packages.is_empty() {
            match conda::install(self, progress) {
                Ok(()) => return Ok(None),
                Err(error) if source == Source::Conda => return Err(error),
                Err(error) => progress.detail(&format!(
                    "{}: cannot use conda-forge, falling back to the Go build: {error:#}",
                    self.name
                )),
            }
        }
        build.download(progress)?;
        Ok(Some(build))
    }

    /// Makes concurrent runs wait for one build or installation of this tool.
    fn lock(&self) -> Result<File> {
        let cache = paths::cache()?;
        fs::create_dir_all(&cache).with_context(|| cache.display().to_string())?;
        let lock = File::create(cache.join(format!("{}.lock", self.name)))?;
        lock.lock()?;
        Ok(lock)
    }
}

/// Points `<cache>/bin/<program>` at `target` atomically: another run may be starting the program.
pub(crate) fn link(program: &str, target: &Path) -> Result<()> {
    let bin = paths::cache()?.join("bin");
    fs::create_dir_all(&bin)?;
    let temporary = tempfile::Builder::new().make_in(&bin, |path| symlink(target, path))?;
    temporary.persist(bin.join(program))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_tool_or_source_is_rejected_with_the_choices() {
        let error = ensure(&["ectd"], &Progress::new()).expect_err("no tool has this name");
        assert!(error.to_string().contains("etcdctl, etcd,"), "{error}");
        let error = Source::parse("apt").expect_err("no source has this name");
        assert!(error.to_string().contains("auto, conda or go"), "{error}");
    }
}
