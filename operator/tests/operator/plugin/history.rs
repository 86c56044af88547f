//! Tests `history` and `diff`. A script for kubectl prints what `ballast history` would.
//!
//! The suite `kube_history` runs both with the real programs, and compares every built-in kind.

use std::fs;

use ballast_plugin::objects::stored::Stored;
use ballast_plugin::objects::target::Address;
use ballast_testkit::compressed::Sample;
use k8s_openapi::ByteString;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{assert_has, folder_with_kubectl, run_with};
use crate::archive::{POD, archiving};
use crate::support::world::{CLUSTERS, PODS, SECRETS, World};

/// Prints the lines of the keys that it is asked for, only the last for `--at`, and then `end`.
const KUBECTL: &str = r#"#!/bin/sh
cd "$(dirname "$0")"
echo "$@" > arguments
for key; do :; done
case "$*" in
*--prefix*) grep "\"key\":\"$key[^\"]*$(echo "$*" | sed -n 's/.*--contains=\([^ ]*\).*/\1/p')" lines ;;
*--at=*) grep -F "\"key\":\"$key\"" lines | tail -n 1 | grep -v DELETE ;;
*) grep -F "\"key\":\"$key\"" lines ;;
esac
. ./end
"#;
const SECRET: &str = "/registry/secrets/shop/db";
const CONFIG: &str = "/registry/configmaps/shop/web";

struct Store {
    world: World,
    folder: TempDir,
    lines: Vec<Value>,
}

impl Store {
    async fn new() -> Self {
        Self::of(World::replicated(json!({})).await)
    }

    fn of(world: World) -> Self {
        let folder = folder_with_kubectl(KUBECTL);
        let lines = Vec::new();
        let store = Self {
            world,
            folder,
            lines,
        };
        store.end_with("true");
        store
    }

    fn end_with(&self, script: &str) {
        fs::write(self.folder.path().join("end"), script).unwrap();
    }

    /// An empty value deletes the key.
    fn write(&mut self, key: &str, value: impl Into<Vec<u8>>) {
        let (value, revision) = (value.into(), self.lines.len() + 2);
        let last = self.lines.iter().rfind(|line| line["key"] == key);
        let alive = last.filter(|line| line["type"] == "PUT");
        let created = alive.map_or(json!(revision), |line| line["createRevision"].clone());
        self.lines.push(json!({
            "revision": revision,
            "time": format!("2027-01-05T14:02:{revision:02}.5Z"),
            "type": if value.is_empty() { "DELETE" } else { "PUT" },
            "key": key,
            "createRevision": if value.is_empty() { json!(0) } else { created },
            "size": value.len(),
            "valueBase64": ByteString(value),
        }));
    }

    /// Writes a value from Kubernetes' library of compression, and returns its key.
    fn write_sample(&mut self, name: &str) -> String {
        let sample = Sample::named(name);
        let key = format!("/registry{}", sample.key);
        self.write(&key, sample.stored.clone());
        key
    }

    async fn run(&self, line: &str) -> Result<String, String> {
        let lines: Vec<_> = self.lines.iter().map(|line| format!("{line}\n")).collect();
        fs::write(self.folder.path().join("lines"), lines.concat()).unwrap();
        run_with(&self.world, &self.folder.path().join("kubectl"), line).await
    }

    fn start_archiver(&self) {
        self.world.make_ready(POD);
        let running = json!({ "running": { "startedAt": "2027-01-05T14:02:00Z" } });
        let container = json!({ "name": "archive", "ready": true, "started": true, "state": running,
            "image": "", "imageID": "", "restartCount": 0 });
        let status = json!({ "status": { "containerStatuses": [container] } });
        self.world.kube.change(PODS, POD, status);
    }

    fn arguments(&self) -> String {
        fs::read_to_string(self.folder.path().join("arguments")).unwrap()
    }
}

/// A protobuf field of a string or a message.
fn field(number: u8, bytes: impl AsRef<[u8]>) -> Vec<u8> {
    let mut encoded = Vec::new();
    prost::encoding::bytes::encode(number.into(), &bytes.as_ref().to_vec(), &mut encoded);
    encoded
}

fn pair(number: u8, key: &str, value: &str) -> Vec<u8> {
    field(number, [field(1, key), field(2, value)].concat())
}

fn protobuf(kind: &str, fields: &[Vec<u8>]) -> Vec<u8> {
    let envelope = [pair(1, "v1", kind), field(2, fields.concat())];
    [b"k8s\0".to_vec(), envelope.concat()].concat()
}

fn secret(password: &str) -> Vec<u8> {
    let applied = "kubectl.kubernetes.io/last-applied-configuration";
    let metadata = [field(1, "db"), pair(12, applied, password)].concat();
    let data = [pair(2, "password", password), pair(2, "user", "hunter0")];
    let newer = field(99, password);
    protobuf("Secret", &[field(1, metadata), data.concat(), newer])
}

fn config(manager: &str, data: &Value) -> String {
    let fields = json!({ "f:data": { "f:size": {} } });
    let entry = json!({ "manager": manager, "time": "2027-01-05T14:02:00Z", "fieldsV1": fields });
    let metadata = json!({ "name": "web", "managedFields": [entry] });
    json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data })
        .to_string()
}

fn words(table: &str) -> Vec<String> {
    let join = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
    table.lines().map(join).collect()
}

#[tokio::test]
async fn history_says_what_happened_and_which_program_did_it() {
    let mut store = Store::new().await;
    store.write(CONFIG, config("helm", &json!({ "size": "1", "a": "" })));
    store.write(CONFIG, config("edit", &json!({ "size": "2", "b": "" })));
    store.write(CONFIG, config("edit", &json!({ "size": "3", "b": "" })));
    store.write(CONFIG, config("edit", &json!({ "size": "3" })));
    store.write(CONFIG, "");
    store.write(CONFIG, "k8s:enc:aesgcm:v1:key:");
    assert_eq!(
        words(&store.run("history sample shop/cm/web").await.unwrap()),
        [
            "REVISION TIME CHANGE BY FIELDS",
            "2 2027-01-05T14:02:02Z created helm -",
            r#"3 2027-01-05T14:02:03Z changed edit -data.a, +data.b, data.size: "1" -> "2""#,
            r#"4 2027-01-05T14:02:04Z changed edit data.size: "2" -> "3""#,
            "5 2027-01-05T14:02:05Z changed - -data.b",
            "6 2027-01-05T14:02:06Z deleted - -",
            "7 2027-01-05T14:02:07Z created - (22 bytes; the value is encrypted by kube-apiserver)",
        ]
    );
    let last = store.run("history sample shop/cm/web --limit 1 -o json");
    let last: Value = serde_json::from_str(&last.await.unwrap()).unwrap();
    assert_eq!(last["versions"][0]["revision"], 7);
    assert_has(
        &store.run("diff sample shop/cm/web").await.unwrap_err(),
        &format!("{CONFIG} of revision 7, 22 bytes: the value is encrypted"),
    );
}

#[tokio::test]
async fn diff_shows_the_last_change_even_if_it_is_a_deletion() {
    let mut store = Store::new().await;
    store.write(CONFIG, config("helm", &json!({ "size": "1" })));
    store.write(CONFIG, config("edit", &json!({ "size": "2" })));
    let diff = store.run("diff sample shop/cm/web").await.unwrap();
    assert_has(
        &diff,
        "--- shop/configmap/web (revision 2, 2027-01-05T14:02:02Z)\n",
    );
    assert_has(&diff, " data:\n-  size: \"1\"\n+  size: \"2\"\n");
    assert!(!diff.contains("helm"), "{diff}");
    let managed = store.run("diff sample shop/cm/web --show-managed-fields");
    assert_has(&managed.await.unwrap(), "-    manager: helm");
    store.write(CONFIG, "");
    let diff = store.run("diff sample shop/cm/web").await.unwrap();
    assert_has(&diff, "(deleted at revision 4");
    assert_has(&diff, "\n-kind: ConfigMap\n");
    store.lines.remove(0);
    store.lines.pop();
    let cut = store.run("diff sample shop/cm/web").await.unwrap_err();
    assert_has(&cut, "at revision 3, is older than the history");
}

#[tokio::test]
async fn no_form_shows_a_secret_unless_asked() {
    let mut store = Store::new().await;
    store.write(SECRET, secret("hunter1"));
    store.write(SECRET, secret("hunter2"));
    for command in ["history", "history --at latest", "diff"] {
        for format in ["", "-o json", "-o yaml"] {
            let line = format!("{command} sample shop/secret/db {format}");
            let hidden = store.run(&line).await.unwrap();
            assert_has(&hidden, "password");
            assert!(
                !hidden.contains("hunter") && !hidden.contains("aHVudGVy"),
                "{hidden}"
            );
            let shown = store.run(&format!("{line} --show-secrets")).await.unwrap();
            assert_has(&shown, "aHVudGVyMg==");
        }
    }
    assert_has(
        &store.run("diff sample shop/secret/db").await.unwrap(),
        "-  password: (hidden)\n+  password: (hidden, changed)\n   user: (hidden)\n",
    );
}

#[tokio::test]
async fn the_text_of_an_object_cannot_control_the_terminal_or_change_its_type() {
    let mut store = Store::new().await;
    let bad = "\u{1b}[2J\r\u{7f}\u{85}\u{9b}\nforged";
    let data = json!({ bad: bad, "on": "yes", "count": "1_000", "next": "a\u{85}b" });
    store.write(CONFIG, config("helm", &json!({ bad: "" })));
    store.write(CONFIG, config(bad, &data));
    for command in ["history", "history --at latest", "diff"] {
        for format in ["", "-o json", "-o yaml"] {
            let line = format!("{command} sample shop/cm/web {format}");
            let shown = store.run(&line).await.unwrap();
            let is_raw = |c: char| c.is_control() && c != '\n';
            assert!(
                !shown.contains(is_raw) && !shown.contains("\nforged"),
                "{shown:?}"
            );
            if command.contains("--at") {
                let read: Value = yaml_serde::from_str(&shown).unwrap();
                assert_eq!(read["data"], data);
            }
        }
    }
    let yaml = store
        .run("history sample shop/cm/web --at latest")
        .await
        .unwrap();
    assert_has(&yaml, r#""on": "yes""#);
    assert_has(&yaml, r#"count: "1_000""#);
}

fn crd(group: &str, scope: &str) -> String {
    let names = json!({ "plural": "widgets", "singular": "widget", "kind": "Widget", "shortNames": ["wd"] });
    let spec = json!({ "group": group, "scope": scope, "names": names });
    json!({ "kind": "CustomResourceDefinition", "metadata": {}, "spec": spec }).to_string()
}

#[tokio::test]
async fn kinds_are_named_as_for_kubectl() {
    let mut store = Store::new().await;
    let crds = "/registry/apiextensions.k8s.io/customresourcedefinitions";
    store.write(&format!("{crds}/widgets.a.test"), crd("a.test", "Cluster"));
    for (target, key) in [
        ("namespace/shop", "namespaces/shop"),
        ("no/n1", "minions/n1"),
        ("shop/Deployment/web", "deployments/shop/web"),
        ("shop/deployments.v1.apps/web", "deployments/shop/web"),
        ("shop/svc/web", "services/specs/shop/web"),
        ("shop/endpoints.v1./web", "services/endpoints/shop/web"),
        ("shop/rc/web", "controllers/shop/web"),
        ("shop/ingress.networking/web", "ingress/shop/web"),
        ("shop/networkpolicies/web", "networkpolicies/shop/web"),
        ("clusterrole/system:Node", "clusterroles/system:Node"),
        (
            "crd/x.a.test",
            "apiextensions.k8s.io/customresourcedefinitions/x.a.test",
        ),
        ("wd/w", "a.test/widgets/w"),
        ("Widget.a.test/w", "a.test/widgets/w"),
        ("shop/services.b.test/web", "b.test/services/shop/web"),
    ] {
        let (error, key) = (
            store.run(&format!("history sample {target}")).await,
            format!("/registry/{key}"),
        );
        assert_has(&error.unwrap_err(), &format!("for {key}."));
        assert_eq!(
            Address::of_key("/registry", &key).unwrap().key("/registry"),
            key
        );
    }
    assert_eq!(
        Address::of_key("/registry", "/registry/ranges/serviceips"),
        None
    );
    store.write(
        &format!("{crds}/widgets.b.test"),
        crd("b.test", "Namespaced"),
    );
    for (arguments, error) in [
        ("deploy/web", "write NAMESPACE/deploy/web"),
        ("shop/node/n1", "write node/n1"),
        ("shop/web", "shop is no built-in kind"),
        ("shop/wd/w", "one of widgets.a.test, widgets.b.test"),
        (
            "ns/shop --etcd-prefix tenant/",
            "for /tenant/namespaces/shop.",
        ),
    ] {
        let failed = store.run(&format!("history sample {arguments}")).await;
        assert_has(&failed.unwrap_err(), error);
    }
}

#[tokio::test]
async fn the_archive_is_read_in_its_pod_and_otherwise_a_follower_is_asked() {
    let store = Store::new().await;
    let _ = store.run("history sample ns/shop --since revision:7").await;
    let leader = store.world.cluster()["status"]["leader"].take();
    let arguments = store.arguments();
    assert!(!arguments.contains(leader.as_str().unwrap()), "{arguments}");
    assert_has(
        &arguments,
        "-c store -- /usr/local/bin/ballast history --endpoints=https://",
    );
    assert_has(
        &arguments,
        "tls.key --since=revision:7 -- /registry/namespaces/shop",
    );

    let store = Store::of(archiving(json!({})).await);
    let _ = store.run("history sample ns/shop").await;
    assert_has(&store.arguments(), "-c store");
    store.start_archiver();
    let _ = store.run("history sample ns/shop").await;
    for part in [
        POD,
        "--archive=s3://backups/all/default/sample/",
        "--bucket-secrets=",
        "--endpoints=",
    ] {
        assert_has(&store.arguments(), part);
    }
    let _ = store.run("history sample ns/shop --ignore-archive").await;
    assert_has(&store.arguments(), "-c store");
}

#[tokio::test]
async fn a_history_that_is_cut_off_is_an_error() {
    let mut store = Store::new().await;
    store.write(CONFIG, config("helm", &json!({})));
    for (end, error) in [
        (
            "echo 'error: connection reset' >&2; exit 1",
            "connection reset",
        ),
        (r#"printf '{"revision":'"#, "is cut off"),
        ("echo garbage", "cannot read the output"),
        ("exec sleep 60", "a longer --timeout"),
    ] {
        store.end_with(end);
        let timeout = if end.contains("sleep") { "1s" } else { "1m" };
        let line = format!("history sample shop/cm/web --timeout {timeout}");
        assert_has(&store.run(&line).await.unwrap_err(), error);
    }
}

#[test]
fn what_a_newer_kubernetes_stores_is_shown_by_number_and_damage_is_an_error() {
    let fields = [field(1, field(1, "web")), field(2, "new"), field(2, [1])];
    let stored = Stored::parse(&protobuf("Novelty", &fields)).unwrap();
    assert_eq!(stored.meta().unwrap().name.unwrap(), "web");
    assert_eq!(
        stored.to_json().unwrap()["#2"],
        json!(["new", { "base64": "AQ==" }])
    );
    assert_eq!(
        Stored::parse(&[0xd9, 0xd9, 0xf7, 0xa0]).unwrap(),
        Stored::Cbor
    );
    assert!(Stored::parse(b"[1]").is_err());
    let whole = secret("hunter2");
    assert!(Stored::parse(&whole[..whole.len() - 1]).is_err());
    for (at, byte) in (0..whole.len()).flat_map(|at| [(at, 0x08), (at, 0xff)]) {
        let mut damaged = whole.clone();
        damaged[at] = byte;
        let read = Stored::parse(&damaged).and_then(|stored| stored.to_json());
        assert!(read.is_err() || read.unwrap()["kind"].is_string());
    }
}

#[tokio::test]
async fn compressed_objects_are_shown_like_any_other() {
    let mut store = Store::new().await;
    for name in ["old-settings", "settings", "secret", "definition", "widget"] {
        store.write_sample(name);
    }

    let table = store.run("history sample packed/cm/web").await.unwrap();
    assert_has(&table, r#"data.size: "1" -> "2""#);
    let diff = store.run("diff sample packed/cm/web").await.unwrap();
    assert_has(&diff, "-  size: \"1\"\n+  size: \"2\"\n");
    let secret = store.run("history sample packed/secret/token --at latest");
    assert_has(&secret.await.unwrap(), "token: (hidden)");

    // Only the compressed CRD says what a widget is.
    let widget = store.run("history sample packed/widget/web --at latest -o json");
    let widget: Value = serde_json::from_str(&widget.await.unwrap()).unwrap();
    assert_eq!(widget["spec"], Sample::named("widget").object["spec"]);
}

#[tokio::test]
async fn a_compressed_value_that_cannot_be_unpacked_is_named_with_its_key() {
    let mut store = Store::new().await;
    let key = store.write_sample("settings");
    for (name, why) in [
        ("flipped-bit", "the compressed value is damaged"),
        ("algorithm-2", "the value is compressed with algorithm 2"),
        ("over-the-limit", "the compressed value declares 1507329"),
    ] {
        store.write(&key, Sample::named(name).stored.clone());
        let table = store.run("history sample packed/cm/web").await.unwrap();
        assert_has(&table, &format!("{key}: {why}"));
        let shown = store.run("history sample packed/cm/web --at latest");
        let refusal = shown.await.unwrap_err();
        assert_has(&refusal, &key);
        assert_has(&refusal, why);
    }
    let refusal = store.run("diff sample packed/cm/web").await.unwrap_err();
    assert_has(&refusal, &format!("cannot show {key} of revision 4"));

    let key = format!("/registry{}", Sample::named("definition").key);
    store.write(&key, Sample::named("flipped-bit").stored.clone());
    let unknown = store.run("history sample packed/widget/web").await;
    let named = format!("{key}: the compressed value is damaged");
    assert_has(&unknown.unwrap_err(), &named);
}

#[tokio::test]
async fn deletions_are_listed_by_names_that_undelete_takes() {
    let mut store = Store::new().await;
    let gone = [
        "/registry/configmaps/lab/a",
        "/registry/pods/shop/web-1",
        SECRET,
        "/registry/namespaces/lab",
    ];
    store.write(CONFIG, "kept");
    for key in gone {
        store.write(key, "");
    }
    let listed = store.run("history sample --deleted").await.unwrap();
    assert_eq!(
        words(&listed)[1..],
        [
            "5 2027-01-05T14:02:05Z shop/secret/db -",
            "6 2027-01-05T14:02:06Z namespace/lab 1 in it",
            "",
            "Not listed: Pod (1).",
        ]
    );
    let both = store.run("history sample shop/cm/web --deleted").await;
    assert_has(&both.unwrap_err(), "takes a store, and no object");
    let with_key = store
        .run("history sample --deleted --identity old.key")
        .await;
    assert_has(&with_key.unwrap_err(), "cannot be used with a store");
}

#[tokio::test]
async fn a_rollback_is_a_row_and_the_new_side_of_a_diff_also_from_an_earlier_release() {
    let mut store = Store::of(archiving(json!({})).await);
    store.start_archiver();
    for size in ["5", "9"] {
        store.write(CONFIG, config("helm", &json!({ "size": size })));
    }
    let mut back = store.lines[0].clone();
    back["restored"] = json!(true);
    store.lines.push(back);
    let listed = store.run("history sample shop/cm/web").await.unwrap();
    assert_has(
        words(&listed).last().unwrap(),
        r#"rolled back - data.size: "9" -> "5""#,
    );
    assert_has(&store.arguments(), "--last=50");
}

/// Makes the status say that authentication is on.
fn authenticate(world: &World) {
    let status = json!({ "auth": { "enabled": true } });
    world
        .kube
        .change(CLUSTERS, "sample", json!({ "status": status }));
}

#[tokio::test]
async fn under_authentication_the_key_of_root_travels_only_on_stdin() {
    let store = Store::new().await;
    authenticate(&store.world);
    store.end_with("cat > stdin");
    let output = store.run("history sample --deleted").await.unwrap();
    assert_has(
        &output,
        "under /registry/ since the store's last compaction",
    );
    assert_has(&output, "--etcd-prefix");

    let stdin = fs::read_to_string(store.folder.path().join("stdin")).unwrap();
    assert_has(&stdin, &store.world.credentials("sample-client").key);
    assert_has(&store.arguments(), "--stdin -- ");
    assert_has(&store.arguments(), "--cert-from-stdin");
    assert!(!store.arguments().contains("BEGIN"));

    store.world.kube.force_delete(SECRETS, "sample-client");
    store.end_with("echo 'user name not found' >&2; exit 1");
    let error = store.run("history sample --deleted").await.unwrap_err();
    assert_has(&error, "Secret sample-client");
}

#[tokio::test]
async fn without_the_key_of_root_the_members_are_read_from_the_archivers_pod() {
    let world = World::replicated(crate::archive::spec(json!({}))).await;
    crate::archive::report(&world, crate::archive::current()).await;
    let store = Store::of(world);
    authenticate(&store.world);
    store.world.kube.force_delete(SECRETS, "sample-client");
    store.start_archiver();
    store
        .run("history sample --deleted --ignore-archive")
        .await
        .unwrap();
    assert_has(&store.arguments(), "-c archive");
    assert!(!store.arguments().contains("--archive="));
}
