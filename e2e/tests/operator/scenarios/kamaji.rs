//! Steps with the sample of a store for Kamaji, by the commands of
//! docs/setups/hosted-control-planes.md.
//!
//! Kamaji itself is not run. The steps add a tenant as Kamaji does, with what the DataStore refers
//! to, and a Deployment of a real kube-apiserver stands for the TenantControlPlane.

use std::fs;
use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::host::command::stdout;
use ballast_e2e::kubernetes::cluster::ADDRESS;
use ballast_e2e::kubernetes::{addons, forward, s3};
use ballast_e2e::markdown;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};

use super::hosting::{PAGE, adapted, folder, prepare, run, shared, shell};
use super::store::Store;
use super::world::{is, list, text, until};
use super::{archive, events};

const SAMPLE: &str = include_str!("../../../../docs/kubernetes/samples/kamaji.yaml");
const API_SERVER: &str = include_str!("../../../../docs/kubernetes/samples/apiserver.yaml");
const TENANT: &str = "deployment/tenant-apiserver";
/// A key of another tenant, whose name begins like that of `team-a`.
const NEIGHBOUR_KEY: &str = "/team-ab/key";
/// Lets the sample's DataStore be applied, with any fields.
const DATA_STORE_DEFINITION: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: datastores.kamaji.clastix.io}
spec:
  group: kamaji.clastix.io
  scope: Cluster
  names: {kind: DataStore, plural: datastores}
  versions:
  - name: v1alpha1
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
";

/// Runs etcdctl with the certificate in a Secret.
fn etcdctl(store: &Store<'_>, secret: &str, line: &str) -> Result<String> {
    store.plugin(&format!("shell shared --secret {secret} -- etcdctl {line}"))
}

/// Installs what the sample needs, and saves it under the name that the page uses.
fn save_sample(store: &Store<'_>) -> Result<()> {
    if store.world.cluster.process("cert-manager").is_err() {
        super::cert_manager::start(store)?;
    }
    store.apply(DATA_STORE_DEFINITION)?;
    store.kubectl("wait --for=condition=Established crd/datastores.kamaji.clastix.io")?;

    prepare(store)?;
    Ok(fs::write(
        folder(store).join("kamaji.yaml"),
        adapted(store, SAMPLE),
    )?)
}

pub(crate) fn create(scenario: &Store<'_>) -> Result<()> {
    let store = &shared(scenario);
    save_sample(store)?;
    run(store, "apply -f kamaji.yaml")?;
    store.settle()?;
    store.wait_status("the archive is current", |status| is(status, "Archiving"))?;
    Ok(())
}

/// The content that a field of the DataStore refers to.
fn referenced(store: &Store<'_>, field: &Value) -> Result<String> {
    let reference = &field["secretReference"];
    ensure!(reference["namespace"] == store.namespace, "{reference}");
    let secret = store.get(&format!("secrets/{}", text(&reference["name"])))?;
    let content = BASE64_STANDARD.decode(text(&secret["data"][text(&reference["keyPath"])]))?;
    Ok(String::from_utf8(content)?)
}

/// Gives a tenant a user and a certificate, with which it cannot read another tenant's keys.
pub(crate) fn add_tenant(scenario: &Store<'_>) -> Result<()> {
    let store = &shared(scenario);
    let path = "/apis/kamaji.clastix.io/v1alpha1/datastores/shared";
    let spec = store.world.get(path)?["spec"].take();
    let url = |endpoint: &Value| format!("https://{}", text(endpoint));
    let endpoints: Vec<String> = list(&spec["endpoints"]).iter().map(url).collect();
    ensure!(store.status()?["endpoints"] == json!(endpoints));
    let (root, client) = (
        store.credentials("client")?,
        &spec["tlsConfig"]["clientCertificate"],
    );
    ensure!(referenced(store, &client["certificate"])? == root.certificate);
    ensure!(referenced(store, &client["privateKey"])? == root.key);

    let authority = &spec["tlsConfig"]["certificateAuthority"];
    for (file, field) in [("ca.crt", "certificate"), ("ca.key", "privateKey")] {
        fs::write(
            folder(store).join(file),
            referenced(store, &authority[field])?,
        )?;
    }
    // The sample API server reads the Secret `store-client`.
    let issue = format!(
        "openssl req -x509 -CA ca.crt -CAkey ca.key -newkey rsa:2048 -noenc -subj /CN=team-a \
           -addext basicConstraints=CA:FALSE -keyout tls.key -out tls.crt
         kubectl -n stores create secret generic store-client \
           --from-file=ca.crt,tls.crt,tls.key --from-literal=endpoints={}",
        endpoints.join(",")
    );
    stdout(&mut shell(store, &issue)?)?;
    for line in [
        "user add team-a --no-password",
        "role add team-a",
        "role grant-permission team-a readwrite /team-a/ --prefix",
        "user grant-role team-a team-a",
    ] {
        etcdctl(store, "shared-client", line)?;
    }

    let read = etcdctl(store, "store-client", &format!("get {NEIGHBOUR_KEY}"));
    let refusal = read.err().context("a tenant can read its neighbour")?;
    ensure!(
        format!("{refusal:#}").contains("permission denied"),
        refusal
    );
    start_api_server(store)
}

/// Starts the sample API server with the flags that Kamaji sets, and writes its kubeconfig.
fn start_api_server(store: &Store<'_>) -> Result<()> {
    let cluster = &store.world.cluster;
    let pki = events::prepare_api_server(store, "tenant-pki")?;

    let (deployment, service) = API_SERVER.split_once("---").context("no Service")?;
    let mut deployment: Value = yaml_serde::from_str(deployment)?;
    let container = &mut deployment["spec"]["template"]["spec"]["containers"][0];
    container["image"] = json!("ballast.dev/e2e/kube-apiserver:1");
    let arguments = container["args"].as_array_mut().context("no arguments")?;
    arguments.extend(["--etcd-prefix=/team-a", "--etcd-compaction-interval=0"].map(Value::from));
    store.apply(&deployment.to_string())?;
    store.apply(service)?;

    let service = store.get("services/tenant-apiserver")?;
    let to = SocketAddr::new(text(&service["spec"]["clusterIP"]).parse()?, 6443);
    let (_, address) = forward::start(cluster.state(), "forward-team-a", cluster.namespace(), to)?;
    let kubeconfig = pki.kubeconfig("admin", &format!("https://{address}"))?;
    Ok(fs::write(folder(store).join("kubeconfig"), kubeconfig)?)
}

/// Runs kubectl in the tenant's cluster until it succeeds.
fn in_tenant(store: &Store<'_>, line: &str) -> Result<String> {
    let arguments: Vec<&str> = line.split(' ').collect();
    let kubeconfig = folder(store).join("kubeconfig");
    until(line, || addons::kubectl(&kubeconfig, &arguments, ""))
}

/// The tenant goes back to a time, and its neighbour keeps a later write.
pub(crate) fn roll_back(scenario: &Store<'_>) -> Result<()> {
    let (store, cluster) = (&shared(scenario), &scenario.world.cluster);
    in_tenant(store, "create configmap before")?;
    let time = archive::archived(store, "the time to go back to")?;
    in_tenant(store, "delete configmap before")?;
    in_tenant(store, "create configmap after")?;
    etcdctl(
        store,
        "shared-client",
        &format!("put {NEIGHBOUR_KEY} later"),
    )?;

    let bucket = SocketAddr::from((ADDRESS, 9000));
    let (_, bucket) = forward::start(cluster.state(), "forward-s3", cluster.namespace(), bucket)?;
    let export = markdown::commands(PAGE, "archive export")?.replace("10m-ago", &time);
    stdout(shell(store, &export)?.envs([
        ("AWS_ENDPOINT_URL", format!("http://{bucket}").as_str()),
        ("AWS_ALLOW_HTTP", "true"),
        ("AWS_REGION", "us-east-1"),
        ("AWS_ACCESS_KEY_ID", s3::ACCESS_KEY),
        ("AWS_SECRET_ACCESS_KEY", s3::SECRET_KEY),
    ]))?;
    store.kubectl(&format!("scale {TENANT} --replicas=0"))?;
    store.kubectl("wait pod -l app=tenant-apiserver --for=delete --timeout=4m")?;
    run(store, "snapshot save present.db")?;
    run(store, "restore-prefix")?;
    store.kubectl(&format!("scale {TENANT} --replicas=1"))?;

    let maps = in_tenant(store, "get configmaps -o name")?;
    ensure!(maps.trim() == "configmap/before", maps);
    in_tenant(store, "create configmap after")?;
    let neighbour = etcdctl(store, "shared-client", &format!("get {NEIGHBOUR_KEY}"))?;
    ensure!(neighbour.contains("later"), neighbour);
    Ok(())
}
