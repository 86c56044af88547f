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

use crate::consensus::peer::{Dial, channel};
use crate::transport::net::url::Url;
use crate::transport::tls::Tls;
use crate::transport::tls::options::TlsOptions;

const KUBECONFIG: &str = "/etc/kubernetes/admin.conf";
const CONFIGURATION: &str = "configmaps/kubeadm-config";
const TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// The fields of `etcd.local` from which kubeadm makes etcd's image.
pub(super) const IMAGE_FIELDS: [&str; 2] = ["imageRepository", "imageTag"];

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
        let config: Value = serde_yaml_ng::from_slice(&std::fs::read(KUBECONFIG)?)?;
        let (cluster, user) = (
            &config["clusters"][0]["cluster"],
            &config["users"][0]["user"],
        );
        let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
        let files = tempfile::Builder::new().permissions(private).tempdir()?;
        let file = |section: &Value, field: &str| {
            let (data, path) = (section[field].as_str(), files.path().join(field));
            let data = data.with_context(|| format!("it has no {field}"))?;
            std::fs::write(&path, BASE64_STANDARD.decode(data)?)?;
            anyhow::Ok(Some(path))
        };
        let options = TlsOptions::for_tool(
            file(cluster, "certificate-authority-data")?,
            file(user, "client-certificate-data")?,
            file(user, "client-key-data")?,
        );
        let server = cluster["server"].as_str().context("it has no server")?;
        let url = Url::parse(server).or_else(|_| Url::parse(&format!("{server}:443")));
        Ok(Self {
            url: url.map_err(anyhow::Error::msg)?,
            tls: Tls::load(options.map_err(anyhow::Error::msg)?, Path::new(""), &[])?,
            _files: files,
        })
    }

    /// The UID under which the kubelet runs the static pod of the member `name`.
    pub(super) async fn pod_uid(&self, name: &str) -> Result<String> {
        let pod = self
            .call(Method::GET, &format!("pods/etcd-{name}"), None)
            .await?;
        let uid = pod["metadata"]["annotations"]["kubernetes.io/config.hash"].as_str();
        let uid = uid.with_context(|| format!("kube-system has no static pod etcd-{name}"))?;
        Ok(uid.to_owned())
    }

    /// Makes the kubelet publish the static pod again. It does not while the pod keeps its UID.
    pub(super) async fn refresh_pod(&self, name: &str) -> Result<()> {
        let path = format!("pods/etcd-{name}");
        self.call(Method::DELETE, &path, None).await.map(drop)
    }

    /// The values of [`IMAGE_FIELDS`] in kubeadm's configuration.
    pub(super) async fn image_fields(&self) -> Result<[Value; 2]> {
        let (_, configuration) = self.configuration().await?;
        Ok(IMAGE_FIELDS.map(|field| configuration["etcd"]["local"][field].clone()))
    }

    /// Null removes a field.
    pub(super) async fn set_image_fields(&self, values: &[Value; 2]) -> Result<()> {
        let (mut object, mut configuration) = self.configuration().await?;
        if let Some(local) = configuration["etcd"]["local"].as_object_mut() {
            local.extend(
                IMAGE_FIELDS
                    .map(str::to_owned)
                    .into_iter()
                    .zip(values.clone()),
            );
            local.retain(|_, value| !value.is_null());
        }
        object["data"]["ClusterConfiguration"] = ballast_text::yaml::write(&configuration)?.into();
        self.call(Method::PUT, CONFIGURATION, Some(&object))
            .await
            .map(drop)
    }

    /// The ConfigMap, and the ClusterConfiguration in it.
    async fn configuration(&self) -> Result<(Value, Value)> {
        let object = self.call(Method::GET, CONFIGURATION, None).await?;
        let text = object["data"]["ClusterConfiguration"].as_str();
        let configuration: Value = serde_yaml_ng::from_str(text.unwrap_or_default())?;
        ensure!(
            configuration["etcd"]["local"].is_object(),
            "the ConfigMap kubeadm-config has no etcd.local: move an external etcd with `ballast mirror`"
        );
        Ok((object, configuration))
    }

    /// `path` is within kube-system. An object that does not exist is null, except for a PUT.
    async fn call(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Value> {
        let request = Request::builder()
            .method(&method)
            .uri(format!("{}/api/v1/namespaces/kube-system/{path}", self.url))
            .header(header::CONTENT_TYPE, "application/json")
            .body(Full::<Bytes>::from(
                body.map(Value::to_string).unwrap_or_default(),
            ))?;
        let exchange = async {
            let dial = Dial::new(Some(Arc::clone(&self.tls)), TIMEOUT);
            let stream = TokioIo::new(channel::connect(&self.url, &dial).await?);
            let (mut sender, connection) = http2::handshake(TokioExecutor::new(), stream).await?;
            tokio::spawn(connection);
            let (head, body) = sender.send_request(request).await?.into_parts();
            let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
            let body = body.map_err(anyhow::Error::from_boxed)?.to_bytes();
            if head.status == StatusCode::NOT_FOUND && method != Method::PUT {
                return Ok(Value::Null);
            }
            let answer: Value = serde_json::from_slice(&body).unwrap_or_default();
            ensure!(
                head.status.is_success(),
                "{}: {}",
                head.status,
                answer["message"]
            );
            anyhow::Ok(answer)
        };
        let answer = tokio::time::timeout(TIMEOUT, exchange).await;
        (answer.unwrap_or_else(|elapsed| Err(elapsed.into())))
            .with_context(|| format!("{method} {path} at the API server {}", self.url))
    }
}
