//! Upgrades the CRDs, and checks at startup that the installation is safe to operate.
//!
//! Promises: the CRDs of a newer release are accepted and never replaced, so a rollback loses no
//! stored field.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use k8s_openapi::api::rbac::v1::ClusterRoleBinding;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, Client, Resource, ResourceExt};
use serde_json::Value;

use crate::crd::StoreCluster;
use crate::crd::labels::RELEASE_ANNOTATION;
use crate::crdgen;
use crate::objects::MANAGER;

/// The API server publishes a schema shortly after its CRD changes.
const SCHEMA_RETRIES: u32 = 5;
const SCHEMA_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The chart labels one ClusterRoleBinding like this, and only if it watches all namespaces.
const CLUSTER_WIDE: &str = "app.kubernetes.io/name=ballast-operator";

/// Creates or upgrades every CRD.
pub async fn apply_crds(client: &Client) -> Result<()> {
    let api: Api<CustomResourceDefinition> = Api::all(client.clone());
    for mut crd in crdgen::definitions() {
        let name = text(&crd["metadata"]["name"]).to_owned();
        let live = api.get_metadata_opt(&name).await;
        if let Some(live) = live.with_context(|| format!("get CRD {name}"))? {
            if let Some(release) = live.annotations().get(RELEASE_ANNOTATION)
                && is_newer(release, env!("CARGO_PKG_VERSION"))
            {
                tracing::info!(name, release, "keeping the CRD of a newer release");
                continue;
            }
            crd["metadata"]["resourceVersion"] = live.resource_version().into();
        }
        let params = PatchParams::apply(MANAGER).force();
        let applied = api.patch_metadata(&name, &params, &Patch::Apply(crd)).await;
        applied.with_context(|| format!("apply CRD {name}"))?;
        tracing::info!(name, "applied CRD");
    }
    Ok(())
}

/// Compares major, minor and patch numbers.
fn is_newer(release: &str, than: &str) -> bool {
    fn numbers(release: &str) -> impl Iterator<Item = Option<u64>> {
        let parts = release.split(['.', '-', '+']).take(3);
        parts.map(|part| part.parse().ok())
    }
    numbers(release).gt(numbers(than))
}

/// Fails if the CRDs lack a field of this release, which the API server would silently drop.
pub async fn check_crds(client: &Client) -> Result<()> {
    let mut retries = 0..SCHEMA_RETRIES;
    loop {
        let published = match published_schemas(client).await {
            Ok(published) => published,
            Err(kube::Error::Api(status)) if status.code == 404 => Value::Null,
            Err(error) => {
                tracing::warn!(%error, "cannot check the CRDs; continuing");
                return Ok(());
            }
        };
        let Some(field) = first_missing(&published) else {
            return Ok(());
        };
        if retries.next().is_none() {
            bail!(
                "the installed CRDs lack {field}: upgrade the chart with upgradeCRDs=true, or run `ballast-operator crds --apply`"
            );
        }
        tokio::time::sleep(SCHEMA_RETRY_INTERVAL).await;
    }
}

/// Every user may read the OpenAPI document, whereas reading a CRD needs a ClusterRole.
async fn published_schemas(client: &Client) -> kube::Result<Value> {
    let path = format!("/openapi/v3/apis/{}", StoreCluster::api_version(&()));
    let request = http::Request::get(path).body(Vec::new());
    let mut document: Value = client
        .request(request.map_err(kube::Error::HttpError)?)
        .await?;
    Ok(document["components"]["schemas"].take())
}

fn first_missing(published: &Value) -> Option<String> {
    crdgen::definitions().iter().find_map(|crd| {
        let kind = text(&crd["spec"]["names"]["kind"]);
        let mut schemas = published
            .as_object()
            .into_iter()
            .flatten()
            .map(|(_, schema)| schema);
        let live = schemas.find(|live| live["x-kubernetes-group-version-kind"][0]["kind"] == kind);
        let own = &crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
        missing_field(kind, own, live.unwrap_or(&Value::Null))
    })
}

/// The path of the first field that the schema `own` has and the schema `live` lacks.
fn missing_field(path: &str, own: &Value, live: &Value) -> Option<String> {
    own.as_object()?;
    if live.is_null() {
        return Some(path.to_owned());
    }
    let field = |(name, own): (&String, _)| {
        missing_field(&format!("{path}.{name}"), own, &live["properties"][name])
    };
    let elements = |key: &str| missing_field(path, &own[key], &live[key]);
    let mut fields = own["properties"].as_object().into_iter().flatten();
    fields
        .find_map(field)
        .or_else(|| elements("items"))
        .or_else(|| elements("additionalProperties"))
}

/// Fails unless `own_binding` belongs to the oldest release that watches all namespaces. Each
/// release has its own Lease, so leader election does not keep two releases apart.
pub async fn check_sole_release(client: &Client, own_binding: &str) -> Result<()> {
    let api: Api<ClusterRoleBinding> = Api::all(client.clone());
    let bindings = api
        .list_metadata(&ListParams::default().labels(CLUSTER_WIDE))
        .await;
    let bindings = bindings.context("list ClusterRoleBindings")?;
    let by_age = bindings
        .iter()
        .map(|binding| (binding.creation_timestamp(), binding.name_any()));
    match by_age.min() {
        Some((_, oldest)) if bindings.items.len() > 1 && oldest != own_binding => bail!(
            "another release already watches all namespaces (ClusterRoleBinding {oldest}): uninstall one of the two"
        ),
        _ => Ok(()),
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn releases_are_compared_by_number() {
        assert!(is_newer("0.10.0", "0.2.0") && is_newer("0.2.1-rc.1", "0.2.0"));
        for release in ["0.2.0", "0.2.0-rc.1", "0.1.9", "", "latest"] {
            assert!(!is_newer(release, "0.2.0"), "{release}");
        }
    }

    #[test]
    fn a_missing_field_is_found_inside_a_list_and_an_extra_one_is_ignored() {
        let list_of =
            |fields| json!({ "properties": { "list": { "items": { "properties": fields } } } });
        let older = list_of(json!({ "a": {} }));
        let newer = list_of(json!({ "a": {}, "b": {} }));
        assert_eq!(
            missing_field("Kind", &newer, &older).as_deref(),
            Some("Kind.list.b")
        );
        assert_eq!(missing_field("Kind", &older, &newer), None);
        assert_eq!(first_missing(&Value::Null).as_deref(), Some("StoreCluster"));
    }
}
