//! Makes the few calls to the API server that a move needs, as kubeadm's administrator.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use http::{Method, Request, StatusCode, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::Value;
use tempfile::TempDir;

use crate::transport::dial::{Dial, channel};
use crate::transport::net::url::Url;
use crate::transport::tls::Tls;
use crate::transport::tls::options::TlsOptions;

const KUBECONFIG: &str = "/etc/kubernetes/admin.conf";
const CONFIGURATION: &str = "configmaps/kubeadm-config";
const TIMEOUT: Duration = Duration::from_secs(10);
/// Shorter than `TIMEOUT`, so that the error is the one that names the addresses.
const DIAL_TIMEOUT: Duration = Duration::from_secs(8);
const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// The fields of `etcd.local` from which kubeadm makes etcd's image.
const IMAGE_FIELDS: [&str; 2] = ["imageRepository", "imageTag"];

/// The values of `IMAGE_FIELDS`, in that order. Null stands for a field that is absent.
pub(super) type ImageFields = [Value; 2];

/// kubeadm's ConfigMap, and the ClusterConfiguration that it holds as text.
struct Configuration {
    config_map: Value,
    cluster: Value,
}

pub(super) struct Api {
    url: Url,
    tls: Arc<Tls>,
    /// The kubeconfig's certificates and key, as files that only this user can reach.
    _files: TempDir,
}

impl Api {
    pub(super) fn open() -> Result<Self> {
        Self::of_kubeconfig().with_context(|| format!("read {KUBECONFIG}"))
    }

    fn of_kubeconfig() -> Result<Self> {
        let config: Value = yaml_serde::from_slice(&std::fs::read(KUBECONFIG)?)?;
        let cluster = &config["clusters"][0]["cluster"];
        let user = &config["users"][0]["user"];

        // The kubeconfig embeds its certificates and key, but `Tls` reads them only from files.
        let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
        let files = tempfile::Builder::new().permissions(private).tempdir()?;
        let write_file = |section: &Value, field: &str| {
            let encoded = section[field]
                .as_str()
                .with_context(|| format!("it has no {field}"))?;
            let path = files.path().join(field);
            std::fs::write(&path, BASE64_STANDARD.decode(encoded)?)?;
            anyhow::Ok(Some(path))
        };
        let options = TlsOptions::for_tool(
            write_file(cluster, "certificate-authority-data")?,
            write_file(user, "client-certificate-data")?,
            write_file(user, "client-key-data")?,
        );

        // A kubeconfig may leave out the port, which `Url` requires.
        let server = cluster["server"].as_str().context("it has no server")?;
        let url = Url::parse(server).or_else(|_| Url::parse(&format!("{server}:443")));
        Ok(Self {
            url: url.map_err(anyhow::Error::msg)?,
            tls: Tls::load(options, Path::new(""), &[])?,
            _files: files,
        })
    }

    /// The UID under which the kubelet runs the static pod of the member `name`.
    pub(super) async fn pod_uid(&self, name: &str) -> Result<String> {
        let pod = self
            .call(Method::GET, &format!("pods/etcd-{name}"), None)
            .await?;
        // The API server has only a mirror pod, whose own UID is another one.
        let uid = pod["metadata"]["annotations"]["kubernetes.io/config.hash"].as_str();
        let uid = uid.with_context(|| format!("kube-system has no static pod etcd-{name}"))?;
        Ok(uid.to_owned())
    }

    /// The status of the first container of a pod, or null until the kubelet has published it.
    pub(super) async fn container_status(&self, pod: &str) -> Result<Value> {
        let pod = self.call(Method::GET, &format!("pods/{pod}"), None).await?;
        Ok(pod["status"]["containerStatuses"][0].clone())
    }

    /// Deletes the API server's mirror pod, so that the kubelet publishes the static pod again. The
    /// kubelet does not do so by itself while the pod keeps its UID.
    pub(super) async fn refresh_pod(&self, name: &str) -> Result<()> {
        let path = format!("pods/etcd-{name}");
        self.call(Method::DELETE, &path, None).await.map(drop)
    }

    /// Reads how kubeadm's configuration names the member's image.
    pub(super) async fn image_fields(&self) -> Result<ImageFields> {
        let cluster = self.configuration().await?.cluster;
        Ok(IMAGE_FIELDS.map(|field| cluster["etcd"]["local"][field].clone()))
    }

    /// Names another image in kubeadm's configuration. A null value removes its field.
    pub(super) async fn set_image_fields(&self, values: &ImageFields) -> Result<()> {
        let Configuration {
            mut config_map,
            mut cluster,
        } = self.configuration().await?;

        if let Some(local) = cluster["etcd"]["local"].as_object_mut() {
            let names = IMAGE_FIELDS.map(str::to_owned);
            local.extend(names.into_iter().zip(values.clone()));
            local.retain(|_, value| !value.is_null());
        }

        config_map["data"]["ClusterConfiguration"] = ballast_text::yaml::write(&cluster)?.into();
        self.call(Method::PUT, CONFIGURATION, Some(&config_map))
            .await
            .map(drop)
    }

    /// Reads kubeadm's configuration, and fails unless kubeadm runs etcd itself.
    async fn configuration(&self) -> Result<Configuration> {
        let config_map = self.call(Method::GET, CONFIGURATION, None).await?;
        let text = config_map["data"]["ClusterConfiguration"].as_str();
        let cluster: Value = yaml_serde::from_str(text.unwrap_or_default())?;
        ensure!(
            cluster["etcd"]["local"].is_object(),
            "the ConfigMap kubeadm-config has no etcd.local: move an external etcd with `ballast mirror`"
        );
        Ok(Configuration {
            config_map,
            cluster,
        })
    }

    /// Makes one request for `path` within kube-system. An object that does not exist is returned
    /// as null, so a deletion can be repeated. Only for a PUT is that an error.
    async fn call(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Value> {
        let request = Request::builder()
            .method(&method)
            .uri(format!("{}/api/v1/namespaces/kube-system/{path}", self.url))
            .header(header::CONTENT_TYPE, "application/json")
            .body(Full::<Bytes>::from(body.map_or_default(Value::to_string)))?;

        tokio::time::timeout(TIMEOUT, self.send(request))
            .await
            .unwrap_or_else(|elapsed| Err(elapsed.into()))
            .with_context(|| format!("{method} {path} at the API server {}", self.url))
    }

    /// Sends the request on a connection of its own, and returns the JSON of the response.
    async fn send(&self, request: Request<Full<Bytes>>) -> Result<Value> {
        let needs_object = request.method() == Method::PUT;

        let dial = Dial::new(Some(Arc::clone(&self.tls)), DIAL_TIMEOUT);
        let stream = TokioIo::new(channel::connect(&self.url, &dial).await?);
        let (mut sender, connection) = http2::handshake(TokioExecutor::new(), stream).await?;
        tokio::spawn(connection);

        let (head, body) = sender.send_request(request).await?.into_parts();
        let collected = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
        let json = collected.map_err(anyhow::Error::from_boxed)?.to_bytes();
        if head.status == StatusCode::NOT_FOUND && !needs_object {
            return Ok(Value::Null);
        }

        // The body of an error need not be JSON, and its status must still be reported.
        let answer: Value = serde_json::from_slice(&json).unwrap_or_default();
        ensure!(
            head.status.is_success(),
            "{}: {}",
            head.status,
            answer["message"]
        );
        Ok(answer)
    }
}
