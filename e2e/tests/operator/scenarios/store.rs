//! Creates, changes, observes and connects to one StoreCluster.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::host::{command, paths, tools};
use ballast_e2e::kubernetes::s3;
use ballast_e2e::progress::say;
use ballast_packaging::RELEASE;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Identity};

use super::members;
use super::world::{TIMEOUT, World, is, list, text, until};

pub(crate) struct Store<'a> {
    pub world: &'a World,
    pub namespace: &'a str,
    pub name: &'a str,
}

/// The files of a Secret with a certificate, in PEM.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Credentials {
    pub authority: String,
    pub certificate: String,
    pub key: String,
}

impl<'a> Store<'a> {
    pub(crate) fn new(world: &'a World, namespace: &'a str, name: &'a str) -> Self {
        Self {
            world,
            namespace,
            name,
        }
    }

    pub(crate) fn say(&self, line: &str) {
        say(&format!("{:<12} {line}", self.namespace));
    }

    pub(crate) fn create_namespace(&self) -> Result<()> {
        self.clean_up()?;
        until("the namespace is created", || {
            ensure!(
                self.get("").is_err(),
                "an earlier run's namespace still exists"
            );
            self.kubectl(&format!("create namespace {}", self.namespace))
        })?;
        until("the ServiceAccount", || self.get("serviceaccounts/default"))?;
        s3::create_secret(&self.world.cluster, self.namespace)
    }

    /// Deletes the scenario's namespace and nodes.
    pub(crate) fn clean_up(&self) -> Result<()> {
        self.kubectl(&format!(
            "delete namespace {} --ignore-not-found --wait=false",
            self.namespace
        ))?;
        members::remove_own_nodes(self)
    }

    pub(crate) fn kubectl(&self, line: &str) -> Result<String> {
        self.kubectl_with_input(line, "")
    }

    pub(crate) fn apply(&self, manifest: &str) -> Result<()> {
        self.kubectl_with_input("apply -f -", manifest).map(drop)
    }

    fn kubectl_with_input(&self, line: &str, input: &str) -> Result<String> {
        self.world
            .kubectl(&format!("-n {} {line}", self.namespace), input)
    }

    /// Runs `kubectl ballast`.
    pub(crate) fn plugin(&self, line: &str) -> Result<String> {
        let mut plugin = Command::new(paths::plugin_binary());
        plugin.env("KUBECONFIG", self.world.cluster.kubeconfig(0));
        plugin.env("PATH", tools::path("kubectl")?.with_file_name(""));
        command::stdout(plugin.args(["-n", self.namespace]).args(line.split(' ')))
    }

    /// A StoreCluster whose spec has these fields, given in YAML's flow style.
    pub(crate) fn manifest(&self, fields: &str) -> Result<String> {
        let mut spec = json!({
            "version": RELEASE,
            "imagePullPolicy": "Never",
            // Without a request, all members of a node together get the lowest CPU weight.
            "resources": { "requests": { "cpu": "50m" } },
            "storage": { "size": "1Gi" },
        });
        if self.get("")?["metadata"]["labels"]["policies"] == "all" {
            spec["security"] = json!({ "user": "Platform" });
        }

        let fields: serde_json::Map<String, Value> =
            yaml_serde::from_str(&format!("{{{fields}}}"))?;
        for (field, value) in fields {
            spec[field] = value;
        }
        let object = json!({
            "apiVersion": "ballast.dev/v1alpha1",
            "kind": "StoreCluster",
            "metadata": { "name": self.name },
            "spec": spec,
        });
        Ok(object.to_string())
    }

    pub(crate) fn create(&self, fields: &str) -> Result<()> {
        self.apply(&self.manifest(fields)?)?;
        self.settle()
    }

    /// Deletes the StoreCluster, and the members' volumes and the certificates that it leaves.
    pub(crate) fn delete_with_volumes(&self) -> Result<()> {
        let name = self.name;
        self.kubectl(&format!(
            "delete stc {name} --cascade=foreground --ignore-not-found --timeout=5m"
        ))?;

        let selector = format!("ballast.dev/cluster={name},app.kubernetes.io/component=store");
        self.kubectl(&format!("delete pvc,secret -l {selector} --timeout=2m"))
            .map(drop)
    }

    pub(crate) fn patch(&self, fields: &str) -> Result<()> {
        let line = format!(
            "patch stc {} --type=merge --patch-file=/dev/stdin",
            self.name
        );
        self.kubectl_with_input(&line, &format!("spec: {{{fields}}}"))
            .map(drop)
    }

    /// Patches the spec and waits for the result.
    pub(crate) fn change(&self, fields: &str) -> Result<()> {
        self.patch(fields)?;
        self.settle()
    }

    pub(crate) fn scale(&self, replicas: u32) -> Result<()> {
        self.kubectl(&format!("scale stc {} --replicas={replicas}", self.name))?;
        self.settle()
    }

    /// Gets a core object of the namespace, such as `pods/store-0`.
    pub(crate) fn get(&self, path: &str) -> Result<Value> {
        self.world
            .get(&format!("/api/v1/namespaces/{}/{path}", self.namespace))
    }

    /// Gets one of the operator's objects, such as `storebackups/daily`.
    pub(crate) fn get_custom(&self, path: &str) -> Result<Value> {
        self.world.get(&format!(
            "/apis/ballast.dev/v1alpha1/namespaces/{}/{path}",
            self.namespace
        ))
    }

    fn object(&self) -> Result<Value> {
        self.get_custom(&format!("storeclusters/{}", self.name))
    }

    pub(crate) fn status(&self) -> Result<Value> {
        Ok(self.object()?["status"].take())
    }

    /// Waits for a status that describes the current spec and that `wanted` accepts.
    pub(crate) fn wait_status(&self, what: &str, wanted: impl Fn(&Value) -> bool) -> Result<Value> {
        until(what, || {
            let mut object = self.object()?;
            let status = object["status"].take();
            let current = status["observedGeneration"] == object["metadata"]["generation"];
            ensure!(
                current && wanted(&status),
                "{}; {}",
                status["message"],
                status["operations"]
            );
            Ok(status)
        })
    }

    /// Waits until exactly the wanted members are ready and the operator has nothing left to do.
    pub(crate) fn settle(&self) -> Result<()> {
        let replicas = self.object()?["spec"]["replicas"].take();
        let pods_are_ready = |pods: Vec<Value>| {
            replicas == pods.len() && pods.iter().all(|pod| is(&pod["status"], "Ready"))
        };
        self.wait_status("the store settles", |status| {
            let members = list(&status["members"]);
            is(status, "Ready")
                && list(&status["operations"]).is_empty()
                && replicas == members.len()
                && members
                    .iter()
                    .all(|m| m["ready"] == true && m["upToDate"] == true)
                && self.pods().is_ok_and(pods_are_ready)
        })
        .map(drop)
    }

    /// The status of the first member with this value in this field.
    pub(crate) fn member(&self, field: &str, value: &str) -> Result<Value> {
        until(&format!("a member whose {field} is {value}"), || {
            let members = &self.status()?["members"];
            let found = list(members).iter().find(|member| member[field] == value);
            found.cloned().with_context(|| members.to_string())
        })
    }

    pub(crate) fn leader(&self) -> Result<Value> {
        self.member("role", "Leader")
    }

    /// The members' pods.
    pub(crate) fn pods(&self) -> Result<Vec<Value>> {
        let pods = self.get(&format!(
            "pods?labelSelector={}",
            text(&self.status()?["selector"])
        ))?;
        Ok(list(&pods["items"]).to_vec())
    }

    /// The IDs of the members' containers. Any restart changes one.
    pub(crate) fn containers(&self) -> Result<Vec<Value>> {
        let id = |pod: &Value| pod["status"]["containerStatuses"][0]["containerID"].clone();
        Ok(self.pods()?.iter().map(id).collect())
    }

    /// The content of the Secret `<store>-<suffix>`.
    pub(crate) fn credentials(&self, suffix: &str) -> Result<Credentials> {
        let secret = self.get(&format!("secrets/{}-{suffix}", self.name))?;
        let file = |key: &str| {
            anyhow::Ok(String::from_utf8(
                BASE64_STANDARD.decode(text(&secret["data"][key]))?,
            )?)
        };
        Ok(Credentials {
            authority: file("ca.crt")?,
            certificate: file("tls.crt")?,
            key: file("tls.key")?,
        })
    }

    pub(crate) fn tls(&self, credentials: &Credentials) -> ClientTlsConfig {
        ClientTlsConfig::new()
            .domain_name(format!("{}-client.{}.svc", self.name, self.namespace))
            .ca_certificate(Certificate::from_pem(&credentials.authority))
            .identity(Identity::from_pem(
                &credentials.certificate,
                &credentials.key,
            ))
    }

    /// A channel to the client Service, with the certificate in `<store>-client`.
    pub(crate) fn connect(&self) -> Result<Channel> {
        self.connect_with(Some(self.tls(&self.credentials("client")?)))
    }

    pub(crate) fn connect_with(&self, tls: Option<ClientTlsConfig>) -> Result<Channel> {
        let service = self.get(&format!("services/{}-client", self.name))?;
        self.connect_to(text(&service["spec"]["clusterIP"]), tls)
    }

    pub(crate) fn connect_to(&self, ip: &str, tls: Option<ClientTlsConfig>) -> Result<Channel> {
        let address = std::net::SocketAddr::new(ip.parse()?, 2379);
        // kube-proxy learns of a ready pod a moment after the operator.
        until("the store accepts connections", || {
            Ok(self
                .world
                .cluster
                .namespace()
                .inside(|| std::net::TcpStream::connect(address))??)
        })?;
        let endpoint = match tls {
            Some(tls) => Channel::from_shared(format!("https://{address}"))?.tls_config(tls)?,
            None => Channel::from_shared(format!("http://{address}"))?,
        };
        let _inside = self.world.inside.enter();
        Ok(endpoint.timeout(TIMEOUT).connect_lazy())
    }

    /// Completes a gRPC call.
    pub(crate) fn call<T>(
        &self,
        call: impl Future<Output = tonic::Result<tonic::Response<T>>>,
    ) -> tonic::Result<T> {
        self.world
            .inside
            .block_on(call)
            .map(tonic::Response::into_inner)
    }

    /// What a reader of a failure needs to see.
    pub(crate) fn describe(&self) -> String {
        [
            "get ballast,pods,pvc -o wide",
            "events --types=Warning",
            "logs writer --tail=10",
        ]
        .map(|line| self.kubectl(line).unwrap_or_else(|error| error.to_string()))
        .concat()
    }
}
