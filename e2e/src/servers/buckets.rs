//! Runs a server of S3, Azure Blob or Google Cloud Storage on loopback, with one bucket.
//!
//! Promises: an [`Archive`] made here has an explicit endpoint and static credentials, so its
//! client never looks for a cloud.
//! Not here: the S3 Service of the test Kubernetes (`kubernetes/s3.rs`).

use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, bail};
use ballast_testkit::ports::local_url;
use ballast_testkit::process::ServerProcess;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use tempfile::TempDir;

use super::archiver::Archive;
use super::store_server::free_port;
use crate::host::command::stdout;
use crate::wait::{Retry, TIMEOUT};

const BUCKET: &str = "backups";
const ACCOUNT: &str = "ballast";
const SECRET: &str = "ballast-e2e";

/// Creates the container. Azurite takes none from its folder, and wants a signed request.
const CREATE_CONTAINER: &str = r#"
const [url, account, key] = process.argv.slice(1);
const headers = {"x-ms-date": new Date().toUTCString(), "x-ms-version": "2021-08-06"};
const signed = ["PUT", ...Array(11).fill(""), ...Object.entries(headers).map(h => h.join(":")),
    `/${account}${new URL(url).pathname}`, "restype:container"].join("\n");
const hmac = require("crypto").createHmac("sha256", Buffer.from(key, "base64"));
headers.authorization = `SharedKey ${account}:${hmac.update(signed).digest("base64")}`;
fetch(`${url}?restype=container`, {method: "PUT", headers}).then(async response => {
    if (!response.ok) throw new Error(await response.text());
});
"#;

/// Dropping it kills the server and removes its objects.
pub struct BucketServer {
    process: Option<ServerProcess>,
    command: Command,
    port: u16,
    scheme: &'static str,
    /// What a client needs to reach the bucket.
    pub variables: Vec<(&'static str, String)>,
    _folder: TempDir,
}

impl BucketServer {
    /// Starts MinIO, or the stand-in that has its command line.
    pub fn s3(program: &Path) -> Result<Self> {
        let (folder, port) = (TempDir::with_prefix("ballast-s3-")?, free_port());
        fs::create_dir_all(folder.path().join("buckets").join(BUCKET))?;
        let mut command = command_in(program, &folder);
        command
            .args(["server", "--address", &format!("127.0.0.1:{port}")])
            .arg(folder.path().join("buckets"))
            .envs([
                ("MINIO_ROOT_USER", ACCOUNT),
                ("MINIO_ROOT_PASSWORD", SECRET),
            ])
            .envs([("MINIO_BROWSER", "off"), ("MINIO_UPDATE", "off")]);
        let variables = vec![
            ("AWS_ENDPOINT_URL", local_url(port)),
            ("AWS_REGION", "us-east-1".to_owned()),
            ("AWS_ACCESS_KEY_ID", ACCOUNT.to_owned()),
            ("AWS_SECRET_ACCESS_KEY", SECRET.to_owned()),
        ];
        Self::start(command, port, "s3", variables, folder)
    }

    /// Starts what `tools::prebuilt::azurite` returns.
    pub fn azurite([node, script]: &[PathBuf; 2]) -> Result<Self> {
        let (folder, port) = (TempDir::with_prefix("ballast-azurite-")?, free_port());
        let (endpoint, key) = (
            format!("{}/{ACCOUNT}", local_url(port)),
            STANDARD.encode(SECRET),
        );
        let mut command = command_in(node, &folder);
        command
            .arg(script)
            .args(["--disableTelemetry", "--blobHost", "127.0.0.1"])
            .args(["--blobPort", &port.to_string()])
            .env("AZURITE_ACCOUNTS", format!("{ACCOUNT}:{key}"));
        let mut create = command_in(node, &folder);
        let container = format!("{endpoint}/{BUCKET}");
        create.args(["-e", CREATE_CONTAINER, &container, ACCOUNT, &key]);
        let variables = vec![
            ("AZURE_STORAGE_ENDPOINT", endpoint),
            ("AZURE_STORAGE_ACCOUNT_NAME", ACCOUNT.to_owned()),
            ("AZURE_STORAGE_ACCOUNT_KEY", key),
        ];
        let server = Self::start(command, port, "az", variables, folder)?;
        stdout(&mut create)?;
        Ok(server)
    }

    /// Starts fake-gcs-server with a copy of the files in `objects`.
    pub fn gcs(program: &Path, objects: &Path) -> Result<Self> {
        let (folder, port) = (TempDir::with_prefix("ballast-gcs-")?, free_port());
        let mut copy = Command::new("cp");
        stdout(copy.arg("-r").arg(objects).arg(folder.path().join(BUCKET)))?;
        let mut command = command_in(program, &folder);
        command
            .args(["-scheme=http", "-host=127.0.0.1", "-backend=memory"])
            .arg(format!("-port={port}"))
            .arg(format!("-public-host=127.0.0.1:{port}"))
            .arg(format!("-data={}", folder.path().display()));
        let account = json!({
            "gcs_base_url": local_url(port),
            "disable_oauth": true,
            "client_email": "",
            "private_key": "",
            "private_key_id": "",
        });
        let variables = vec![("GOOGLE_SERVICE_ACCOUNT_KEY", account.to_string())];
        Self::start(command, port, "gs", variables, folder)
    }

    fn start(
        command: Command,
        port: u16,
        scheme: &'static str,
        variables: Vec<(&'static str, String)>,
        folder: TempDir,
    ) -> Result<Self> {
        let mut server = Self {
            process: None,
            command,
            port,
            scheme,
            variables,
            _folder: folder,
        };
        server.restart()?;
        Ok(server)
    }

    /// Sends SIGKILL. Only MinIO has its objects again after [`Self::restart`].
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Starts the server, and returns when it accepts connections.
    pub fn restart(&mut self) -> Result<()> {
        let process = ServerProcess::spawn(&mut self.command)?;
        let process = self.process.insert(process);
        let mut retry = Retry::new("the bucket's server listens", TIMEOUT).without_backoff();
        while TcpStream::connect(("127.0.0.1", self.port)).is_err() {
            if let Some(status) = process.try_wait()? {
                bail!("the bucket's server exited ({status}):\n{}", process.log());
            }
            retry.sleep_blocking()?;
        }
        Ok(())
    }

    /// The archive in a folder of the bucket.
    pub fn archive(&self, folder: &str) -> Result<Archive> {
        let url = format!("{}://{BUCKET}/{folder}", self.scheme);
        Archive::at(url, self.variables.clone())
    }
}

fn command_in(program: &Path, folder: &TempDir) -> Command {
    let mut command = Command::new(program);
    command.env_clear().env("HOME", folder.path());
    command.current_dir(folder);
    command
}
