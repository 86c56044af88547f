//! Finds out by dry runs what a namespace demands of pods, where no store is left to copy from.

use ballast_operator_core::cluster::build::pod::container_security;
use ballast_operator_core::cluster::desired::pod_settings::PodSettings;
use ballast_operator_core::cluster::helper_pod::fit_helper;
use ballast_operator_core::crd::PodUser;
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::session::Session;

/// The first variant of these settings that the namespace admits. OpenShift refuses a fixed user,
/// and a ResourceQuota refuses a pod without resources. If none is admitted, the settings stay, and
/// the real pod's refusal says why.
pub(super) async fn admitted(
    session: &Session<'_>,
    image: &str,
    given: PodSettings,
) -> PodSettings {
    for resources in [None, Some(small_resources())] {
        for user in [PodUser::Fixed, PodUser::Platform] {
            let mut settings = given.clone();
            settings.security.user = user;
            settings.resources.clone_from(&resources);
            if Box::pin(is_admitted(session, image, &settings)).await {
                return settings;
            }
        }
    }
    given
}

async fn is_admitted(session: &Session<'_>, image: &str, settings: &PodSettings) -> bool {
    let container = Container {
        name: "ballast".to_owned(),
        image: Some(image.to_owned()),
        resources: settings.resources.clone(),
        security_context: Some(container_security()),
        ..Container::default()
    };
    let mut pod = Pod {
        spec: Some(PodSpec {
            containers: vec![container],
            ..settings.spec("Never", 0)
        }),
        ..Pod::default()
    };
    pod.metadata.name = Some("ballast-dry-run".to_owned());

    match fit_helper(&session.objects, &pod).await {
        Ok(pod) => session.objects.dry_run(&pod).await.is_ok(),
        Err(_) => false,
    }
}

fn small_resources() -> ResourceRequirements {
    let amounts = |cpu: &str, memory: &str| {
        let named = [("cpu", cpu), ("memory", memory)];
        Some(
            named
                .map(|(name, amount)| (name.to_owned(), Quantity(amount.to_owned())))
                .into(),
        )
    };
    ResourceRequirements {
        requests: amounts("100m", "128Mi"),
        limits: amounts("500m", "512Mi"),
        ..ResourceRequirements::default()
    }
}
