//! Writes pods to the API: status patches and the final deletion.

use std::sync::Arc;

use client::Client;
use client::core::object::ObjectRef;
use client::core::writes::{PatchType, Precondition};
use client::params::DeleteOptions;
use k8s_openapi::api::core::v1::Pod;
use nodeagent_core::lifecycle::{Cause, StatusPatchError};
use nodeagent_core::pod;

/// Sends a status patch. Returns the pod's new resourceVersion.
pub(crate) async fn patch_status(
    client: &Client,
    pod: &Pod,
    body: String,
) -> Result<u64, StatusPatchError> {
    #[derive(serde::Deserialize)]
    struct PatchResponse {
        metadata: Meta,
    }
    #[derive(serde::Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Meta {
        resource_version: String,
    }

    let path = ObjectRef::to(pod).path(Some("status"));
    let request = Client::new_request_with_body(
        http::Method::PATCH,
        &path,
        PatchType::Strategic.content_type(),
        body,
    )
    .map_err(|error| {
        tracing::warn!(%error, "cannot build the request for a pod status, will retry");
        StatusPatchError::Transient
    })?;

    match client.request::<PatchResponse>(request).await {
        Ok(response) => match response.metadata.resource_version.parse::<u64>() {
            Ok(revision) => Ok(revision),
            Err(error) => {
                tracing::warn!(%error, "invalid resourceVersion; treating it as the latest");
                Ok(u64::MAX)
            }
        },
        Err(error) if error.is_not_found() => {
            tracing::debug!(
                pod = pod::full_name(pod),
                %error,
                "cannot update the status of a deleted pod"
            );
            Err(StatusPatchError::Gone)
        }
        Err(error) if error.is_conflict() => {
            // Either the pod was re-created with another uid, which the watch will report, or many
            // clients write to it right now. `Gone` would stop its containers.
            tracing::debug!(
                pod = pod::full_name(pod),
                %error,
                "cannot update the pod status, will retry"
            );
            Err(StatusPatchError::Transient)
        }
        Err(error) => {
            tracing::warn!(
                pod = pod::full_name(pod),
                %error,
                "cannot update the pod status, will retry"
            );
            Err(StatusPatchError::Transient)
        }
    }
}

/// Deletes a terminated pod from the API without a grace period.
pub(crate) async fn delete_pod(client: &Client, pod: &Pod, uid: String) -> Result<(), Cause> {
    let options = DeleteOptions {
        precondition: Precondition {
            uid: Some(uid),
            resource_version: None,
        },
        grace_period_seconds: Some(0),
        ..DeleteOptions::default()
    };
    match client.delete_object(&ObjectRef::to(pod), &options).await {
        Ok(_) => Ok(()),
        // The pod is gone already. A conflict means that another pod has taken its name.
        Err(error) if error.is_not_found() || error.is_conflict() => Ok(()),
        Err(error) => {
            tracing::debug!(%error, "cannot delete a terminated pod, will retry");
            Err(Arc::new(error))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use bytes::Bytes;
    use client::kube::client::Body;
    use http_body_util::Full;

    use super::*;

    #[tokio::test]
    async fn only_a_missing_pod_is_gone() {
        for (code, reason, expected) in [
            (404, "NotFound", StatusPatchError::Gone),
            (409, "Conflict", StatusPatchError::Transient),
            (503, "ServiceUnavailable", StatusPatchError::Transient),
        ] {
            let body = format!(
                r#"{{"kind":"Status","apiVersion":"v1","status":"Failure","reason":"{reason}","code":{code}}}"#
            );
            let service = tower::service_fn(move |_: http::Request<Body>| {
                let response = http::Response::builder()
                    .status(code)
                    .body(Full::new(Bytes::from(body.clone())));
                async move { Ok::<_, Infallible>(response.expect("a response")) }
            });
            let client = Client::in_process(service, |_| {});
            let outcome = patch_status(&client, &Pod::default(), "{}".to_owned()).await;
            assert_eq!(outcome, Err(expected), "{reason}");
        }
    }
}
