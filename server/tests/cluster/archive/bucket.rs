//! A directory in which commands run. Its folder `bucket` is the archive, unless a service has it.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use ballast_archive::layout::Object;
use ballast_archive::report::{Listing, Proof, Restored, Summary};
use ballast_testkit::process::READY;
use ballast_testkit::s3;

use super::{fails, succeeds};
use crate::binary::ballast;
use crate::harness::Cluster;

/// The contents of objects, by their keys.
pub(super) type Objects = BTreeMap<String, Vec<u8>>;

/// The archive in a service.
pub(super) const S3_URL: &str = "s3://backups/prod";

pub(super) struct Bucket {
    directory: tempfile::TempDir,
    endpoint: Option<String>,
}

impl Bucket {
    pub(super) fn new() -> Self {
        let bucket = Self {
            directory: tempfile::tempdir().unwrap(),
            endpoint: None,
        };
        fs::create_dir(bucket.path("scratch")).unwrap();
        bucket
    }

    /// Its commands reach [`S3_URL`] at this endpoint.
    pub(super) fn at(endpoint: &str) -> Self {
        let endpoint = Some(endpoint.to_owned());
        Self {
            endpoint,
            ..Self::new()
        }
    }

    pub(super) fn url(&self) -> &'static str {
        self.endpoint.as_ref().map_or("bucket", |_| S3_URL)
    }

    pub(super) fn with(objects: &Objects) -> Self {
        let bucket = Self::new();
        for (key, bytes) in objects {
            fs::create_dir_all(bucket.object(key).parent().unwrap()).unwrap();
            fs::write(bucket.object(key), bytes).unwrap();
        }
        bucket
    }

    /// A file beside the archive.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub(super) fn object(&self, key: &str) -> PathBuf {
        self.path("bucket").join(key)
    }

    pub(super) fn objects(&self) -> Objects {
        let root = self.path("bucket");
        let read = |path: PathBuf| {
            let key = path.strip_prefix(&root).unwrap().to_str().unwrap();
            (key.to_owned(), fs::read(&path).unwrap())
        };
        files(&root).into_iter().map(read).collect()
    }

    /// The keys of the objects that are `wanted`, oldest first.
    pub(super) fn find(&self, wanted: impl Fn(Object) -> bool) -> Vec<String> {
        let parse = |key: &str| Object::parse(key.split_once('/')?.0.parse().ok()?, key);
        let keys = self.objects().into_keys();
        keys.filter(|key| parse(key).is_some_and(&wanted)).collect()
    }

    /// `ballast` with the words of `line`.
    pub(super) fn command(&self, line: &str) -> Command {
        let mut command = ballast();
        command
            .args(line.split_whitespace())
            .current_dir(&self.directory);
        command.env("TMPDIR", self.path("scratch"));
        command.envs(self.endpoint.iter().flat_map(|url| s3::variables(url)));
        command
    }

    #[track_caller]
    pub(super) fn run(&self, line: &str) -> String {
        succeeds(&mut self.command(line))
    }

    /// Asserts that a command fails with `words`, and leaves nothing beside the archive.
    #[track_caller]
    pub(super) fn refuses(&self, line: &str, words: &[&str]) -> String {
        let beside = || {
            let entries = ["", "scratch"].map(|dir| fs::read_dir(self.path(dir)).unwrap());
            entries.map(Iterator::count)
        };
        let before = beside();
        let printed = fails(&mut self.command(line), words);
        assert_eq!(beside(), before, "{line} has left files");
        printed
    }

    #[track_caller]
    pub(super) fn summary(&self) -> Summary {
        let json = self.run("archive list bucket --json");
        let mut listing: Listing = serde_json::from_str(&json).unwrap();
        assert_eq!(listing.archives.len(), 1, "{json}");
        listing.archives.remove(0)
    }

    #[track_caller]
    pub(super) fn verify(&self, flags: &str) -> Proof {
        let mut command = self.command(&format!("archive verify bucket --json {flags}"));
        let output = command.output().unwrap();
        let proof = serde_json::from_slice::<Proof>(&output.stdout);
        let proof = proof.unwrap_or_else(|_| panic!("{output:?}"));
        assert_eq!(
            output.status.success(),
            proof.message.is_none(),
            "{proof:?}"
        );
        proof
    }

    /// Restores into a directory that is removed again.
    #[track_caller]
    pub(super) fn restore(&self, flags: &str) -> Restored {
        let json = self.run(&format!("{} --data-dir=data --json", restore_line(flags)));
        fs::remove_dir_all(self.path("data")).unwrap();
        serde_json::from_str(&json).unwrap()
    }

    /// The command that restores one member of a cluster that has not started.
    pub(super) fn restore_member(&self, cluster: &Cluster, index: usize, flags: &str) -> Command {
        let all = cluster.members.iter();
        let all: Vec<_> = all
            .map(|it| format!("{}={}", it.name, it.peer_url()))
            .collect();
        let member = &cluster.members[index];
        let mut command = self.command(&restore_line(flags));
        command
            .args(["--name", &member.name, "--initial-cluster", &all.join(",")])
            .args(["--initial-advertise-peer-urls", &member.peer_url()])
            .arg("--data-dir")
            .arg(member.data_dir());
        command
    }

    /// Restores a store of one member, and starts it.
    pub(super) async fn start_copy(&self, flags: &str) -> (Cluster, Restored) {
        let mut cluster = Cluster::prepare(1, &[]);
        let json = succeeds(self.restore_member(&cluster, 0, flags).arg("--json"));
        cluster.run(0, "new");
        cluster.members[0].wait_for_log(READY).await;
        (cluster, serde_json::from_str(&json).unwrap())
    }
}

/// Restores the archive, unless `flags` name another source.
fn restore_line(flags: &str) -> String {
    let from = if flags.contains("--from=") {
        ""
    } else {
        "--from=bucket"
    };
    format!("restore {from} {flags}")
}

pub(super) fn files(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|it| it.unwrap().path());
    paths
        .flat_map(|path| {
            if path.is_dir() {
                files(&path)
            } else {
                vec![path]
            }
        })
        .collect()
}
