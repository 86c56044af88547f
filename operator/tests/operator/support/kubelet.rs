//! Plays the kubelet for stores of several members: starts pods and projects their Secrets.

use ballast_operator::cluster::build::secret::credentials;
use ballast_operator::tls::Credentials;
use serde_json::{Value, json};

use super::world::{PODS, SECRETS, World};
use super::{merge, report};

impl World {
    /// A converged store of three members with TLS, and `change` merged into its spec.
    pub(crate) async fn replicated(change: Value) -> Self {
        let world = Self::new();
        let mut spec = json!({ "replicas": 3, "version": "0.7.0", "backup": null, "update": { "soakSeconds": 0 } });
        merge(&mut spec, change);
        world.apply(spec);
        world.store.set_report(Some(report()));
        world.converge().await;
        world
    }

    pub(crate) async fn converge(&self) {
        self.converge_checking(|| {}).await;
    }

    /// Alternates kubelet and operator until nothing is written, and calls `check` after each. The
    /// operator gets several passes at a time, because a kubelet is slow to refresh Secrets.
    pub(crate) async fn converge_checking(&self, check: impl Fn()) {
        for _ in 0..100 {
            self.sync_pods();
            check();
            for pass in 0..12 {
                self.kube.writes();
                self.pass().await.unwrap();
                check();
                match self.kube.writes().len() {
                    0 if pass == 0 => return,
                    0 => break,
                    _ => {}
                }
            }
        }
        panic!("the store does not converge: {}", self.message());
    }

    /// Starts the pods that have no status. A test may give a pod any other status first.
    fn sync_pods(&self) {
        for name in self.kube.names(PODS) {
            let pod = self.pod(&name);
            if let Some(secret) = pod["spec"]["volumes"][1]["secret"]["secretName"].as_str()
                && self.kube.get(SECRETS, secret).is_some()
            {
                let host = format!("{name}.sample.default.svc");
                let awaited = self.flag(&name, "--await-role");
                self.store
                    .state()
                    .awaited_roles
                    .insert(host.clone(), awaited);
                self.store
                    .state()
                    .loaded
                    .insert(host, self.credentials(secret));
            }
            match (name.as_str(), &pod["status"]) {
                ("sample-check", Value::Null) => self.container_ends(&name, 0, ""),
                (_, Value::Null) => self.make_ready(&name),
                _ => {}
            }
        }
    }

    pub(crate) fn credentials(&self, secret: &str) -> Credentials {
        let secret = self.kube.get(SECRETS, secret).expect("the Secret exists");
        credentials(&serde_json::from_value(secret).unwrap())
    }

    /// The UIDs of all pods, which change with any restart.
    pub(crate) fn pod_uids(&self) -> Vec<Value> {
        self.kube
            .names(PODS)
            .iter()
            .map(|name| self.pod(name)["metadata"]["uid"].clone())
            .collect()
    }

    pub(crate) fn member_ids(&self) -> Vec<u64> {
        self.store
            .state()
            .members
            .iter()
            .map(|member| member.id.0)
            .collect()
    }

    #[track_caller]
    pub(crate) fn assert_up_to_date(&self) {
        assert_eq!(
            self.status_and_reason("Progressing"),
            "False UpToDate",
            "{}",
            self.message()
        );
        assert_eq!(self.status_and_reason("Ready"), "True StoreReady");
    }
}
