//! Hands the Service of the source's clients to the new store, and finds out how they connect.
//!
//! Nothing says which of a Service's names its clients use. They cannot use one that the source's
//! certificate lacks, so the new members must have all the others, unless the user names fewer.
//!
//! The Service is closed before the source stops. Otherwise it leads a client that reconnects to
//! the address of a deleted pod, where nothing answers, and gRPC waits 20 seconds for that attempt.
//! A Service without endpoints refuses the attempt, or drops its SYN until it has endpoints again.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::process::Stdio;

use anyhow::{Context as _, Result};
use ballast_operator_core::cluster::build::serving_selector;
use ballast_operator_core::cluster::desired::names::CLIENT_PORT;
use ballast_operator_core::crd::labels::CLOSED_LABEL;
use ballast_operator_core::store::Scheme;
use ballast_operator_core::tls::ServedNames;
use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt as _;
use serde_json::json;

use super::source::kubectl;
use crate::forward::{self, CONNECT_TIMEOUT, LOOPBACK};
use crate::output::note;
use crate::session::{Session, Store};

/// The Service of `--service`.
pub(super) struct ClientService {
    name: String,
    object: Box<Service>,
    /// Its port that leads to the members' client port.
    port: u16,
}

impl ClientService {
    /// Fails unless the Service would lead to the new members' client port, and may be changed.
    pub(super) async fn find(session: &Session<'_>, name: &str, store: &str) -> Result<Self> {
        let object: Box<Service> = Box::new(session.existing(name).await?);

        let leads_to_members = |port: &&ServicePort| match &port.target_port {
            Some(IntOrString::Int(number)) => *number == i32::from(CLIENT_PORT),
            Some(IntOrString::String(name)) => name == "client",
            None => false,
        };
        let specs = object.spec.iter();
        let mut ports = specs.flat_map(|spec| spec.ports.iter().flatten());
        let port = ports.find(leads_to_members).with_context(|| {
            format!(
                "Service {name} has no targetPort {CLIENT_PORT} or client, where the new members \
                 listen"
            )
        })?;

        if is_headless(&object) {
            note(&format!(
                "warning: Service {name} is headless, and the names of the source's single pods \
                 will not lead to the new members"
            ));
        }

        if !has_selector(&object) {
            note(&format!(
                "warning: Service {name} has no selector. It gets one after the switch, and you \
                 must then delete the EndpointSlices that lead to the source"
            ));
        }

        let service = Self {
            name: name.to_owned(),
            port: port.port.try_into()?,
            object,
        };
        service.patch(session, store, &["--dry-run=server"]).await?;
        Ok(service)
    }

    /// Its name, if closing it helps and can be undone. A headless Service forwards nothing, and
    /// one without a selector would lose the endpoints that somebody has written for it.
    pub(super) fn name_to_close(&self) -> Option<&str> {
        (has_selector(&self.object) && !is_headless(&self.object)).then_some(&self.name)
    }

    /// Makes the Service select the members of `store`. This also opens a closed Service.
    pub(super) async fn hand_over(&self, session: &Session<'_>, store: &str) -> Result<()> {
        self.patch(session, store, &[]).await?;
        note(&format!(
            "Service {} selects the members of {store}",
            self.name
        ));
        Ok(())
    }

    async fn patch(&self, session: &Session<'_>, store: &str, flags: &[&str]) -> Result<()> {
        let selector = serving_selector(store);
        let patch = json!([{ "op": "add", "path": "/spec/selector", "value": selector }]);
        let (patch, object) = (format!("--patch={patch}"), format!("service/{}", self.name));
        let args = [&["patch", "--type=json", &patch], flags, &["--", &object]].concat();

        let namespace = format!("--namespace={}", session.objects.namespace);
        let place = session.cluster_flags().into_iter().chain([namespace]);
        kubectl(session, place, &args).await.map(drop)
    }

    /// The URLs that the Service's clients may be using, with the scheme of the mirror's source.
    pub(super) async fn client_endpoints(
        &self,
        session: &Session<'_>,
        store: &Store,
    ) -> Vec<String> {
        let bootstrap = store.object.spec.bootstrap.iter();
        let mirrors = bootstrap.flat_map(|bootstrap| &bootstrap.mirror);
        let urls: Vec<_> = mirrors.flat_map(|mirror| &mirror.endpoints).collect();
        let is_used = |scheme| urls.iter().any(|url| Scheme::of(url) == scheme);

        let mut endpoints = Vec::new();
        if is_used(Scheme::Http) {
            endpoints.push(Scheme::Http.url(&self.name, self.port));
        }
        if is_used(Scheme::Https) {
            let hosts = self.hosts_to_verify(session, &store.name).await;
            endpoints.extend(hosts.iter().map(|host| Scheme::Https.url(host, self.port)));
        }
        endpoints
    }

    /// The Service's names in the source's certificate. If none is known, a name that every new
    /// member has, so that the clients' authority and credentials are still tried.
    async fn hosts_to_verify(&self, session: &Session<'_>, store: &str) -> BTreeSet<String> {
        let why = match self.ask_for_names(session).await {
            Ok(served) => {
                let hosts = hosts_in(&self.object, &served);
                if !hosts.is_empty() {
                    return hosts;
                }
                "has none of its names".to_owned()
            }
            Err(error) => format!("cannot be read ({error:#})"),
        };

        note(&format!(
            "warning: the certificate behind Service {} {why}, so the name that its clients use is \
             not rehearsed unless you give --client-endpoints",
            self.name
        ));
        [format!("{store}-client.{}.svc", session.objects.namespace)].into()
    }

    async fn ask_for_names(&self, session: &Session<'_>) -> Result<ServedNames> {
        let object = format!("service/{}", self.name);
        let mut command = forward::command_for(session, &object, 0, self.port);
        let started = forward::start(command.stderr(Stdio::piped()), CONNECT_TIMEOUT);
        let (_kubectl, local_port) = started.await?;

        let (address, host) = (SocketAddr::from((LOOPBACK, local_port)), self.name.clone());
        tokio::task::spawn_blocking(move || ServedNames::ask(address, &host, CONNECT_TIMEOUT))
            .await?
    }
}

/// Makes a Service select no pod, and keeps its selector for [`reopen`]. Open connections stay.
pub(super) async fn close(session: &Session<'_>, name: &str) -> Result<()> {
    let change = json!({ "spec": { "selector": { CLOSED_LABEL: "true" } } });
    session.patch::<Service>(name, change).await?;
    Ok(())
}

/// Undoes [`close`]. A Service that is not closed, or is gone, is left alone.
pub(super) async fn reopen(session: &Session<'_>, name: &str) -> Result<()> {
    let service = session.objects.get::<Service>(name).await?;
    let selector = service.and_then(|service| service.spec?.selector);
    if selector.is_some_and(|labels| labels.contains_key(CLOSED_LABEL)) {
        let change = json!({ "spec": { "selector": { CLOSED_LABEL: null } } });
        session.patch::<Service>(name, change).await?;
        note(&format!("Service {name} selects the source again"));
    }
    Ok(())
}

fn has_selector(service: &Service) -> bool {
    let selector = service
        .spec
        .as_ref()
        .and_then(|spec| spec.selector.as_ref());
    selector.is_some_and(|labels| !labels.is_empty())
}

fn is_headless(service: &Service) -> bool {
    let spec = service.spec.as_ref();
    spec.is_some_and(|spec| spec.cluster_ip.as_deref() == Some("None"))
}

/// The Service's DNS names and addresses that a certificate covers, as the hosts of URLs.
fn hosts_in(service: &Service, served: &ServedNames) -> BTreeSet<String> {
    let (name, namespace) = (service.name_any(), service.namespace().unwrap_or_default());
    let mut hosts = vec![
        format!("{name}.{namespace}.svc"),
        format!("{name}.{namespace}"),
    ];

    // The cluster's domain is not always cluster.local, so it is taken from the certificate.
    for served_name in &served.0 {
        if let Some((_, domain)) = served_name.split_once(&format!(".{namespace}.svc.")) {
            hosts.push(format!("{name}.{namespace}.svc.{domain}"));
        }
    }
    hosts.push(name);

    let spec = service.spec.clone().unwrap_or_default();
    hosts.extend(
        [spec.cluster_ips, spec.external_ips]
            .into_iter()
            .flatten()
            .flatten(),
    );
    let balancer = service
        .status
        .clone()
        .and_then(|status| status.load_balancer);
    for ingress in balancer
        .and_then(|status| status.ingress)
        .unwrap_or_default()
    {
        hosts.extend([ingress.ip, ingress.hostname].into_iter().flatten());
    }

    let in_url = |host: String| {
        if host.contains(':') {
            format!("[{host}]")
        } else {
            host
        }
    };
    hosts.retain(|host| served.cover(host));
    hosts.into_iter().map(in_url).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_those_names_of_a_service_count_that_the_source_has_served() {
        let service = json!({
            "metadata": { "name": "etcd", "namespace": "shop" },
            "spec": { "clusterIPs": ["10.0.0.1", "fd00::1"] },
            "status": { "loadBalancer": { "ingress": [{ "hostname": "etcd.example.com" }] } },
        });
        let service = serde_json::from_value(service).unwrap();

        for (served, expected) in [
            ("etcd localhost etcd-0.etcd 127.0.0.1", "etcd"),
            ("*.etcd.shop.svc *.etcd.shop.svc.cluster.local", ""),
            (
                "*.shop.svc *.shop.svc.corp",
                "etcd.shop.svc etcd.shop.svc.corp",
            ),
            ("fd00::1 *.example.com", "[fd00::1] etcd.example.com"),
        ] {
            let names = ServedNames(served.split(' ').map(str::to_owned).collect());
            let hosts = Vec::from_iter(hosts_in(&service, &names));
            assert_eq!(hosts.join(" "), expected, "{served}");
        }
    }
}
