//! Creates a helper pod, for the operator or for the plugin.

use k8s_openapi::api::core::v1::{LimitRange, Pod};

use super::build::limits;
use crate::objects::{Objects, RequestError};

/// Creates a pod other than a member's, with the resources that its namespace demands.
pub async fn create_helper(objects: &Objects<'_>, pod: &Pod) -> Result<(), RequestError> {
    objects.create(&fit_helper(objects, pod).await?).await
}

/// The pod with the resources that its namespace demands.
pub async fn fit_helper(objects: &Objects<'_>, pod: &Pod) -> Result<Pod, RequestError> {
    let ranges: Vec<LimitRange> = match objects.list("").await {
        // A user of the plugin may be allowed less than the operator.
        Err(error) if error.is_refusal() => Vec::new(),
        listed => listed?,
    };
    let mut pod = pod.clone();
    limits::fit(&mut pod, &ranges);
    Ok(pod)
}
