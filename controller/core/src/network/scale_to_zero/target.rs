//! Finds the Deployment that a Service scales to zero.

use api_typed::annotations::IDLE_AFTER;
use api_typed::idle::{InvalidIdleAfter, parse_idle_after};
use api_typed::object::Object as _;
use k8s_openapi::Resource as _;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;

use crate::framework::cache::Cache;
use crate::framework::selector;
use crate::network::service_endpoints::managed_selector;

/// Deployment that a Service scales.
pub struct Target<'a> {
    pub deployment: &'a Deployment,
    /// Idle time of the Service, in milliseconds.
    pub idle_millis: u64,
}

/// Why a Service with [`IDLE_AFTER`] scales nothing.
#[derive(Debug, thiserror::Error)]
pub enum Problem {
    #[error(transparent)]
    Invalid(#[from] InvalidIdleAfter),
    #[error(
        "connections to a Service of the type {0} do not pass the gateway; use the type ClusterIP"
    )]
    Type(String),
    #[error("the Service selects the pods of {0} Deployments; it must select those of exactly one")]
    Deployments(usize),
    #[error(
        "the Service {0} has it too, and selects the same Deployment; put all ports into one \
         Service"
    )]
    Shared(String),
}

impl<'a> Target<'a> {
    /// Returns the target of a Service. `None` if it does not have the annotation.
    ///
    /// # Errors
    ///
    /// Fails if the annotation is invalid, the Service is not of the type `ClusterIP`, or it does
    /// not have exactly one Deployment to itself.
    pub fn find(cache: &Cache<'a>, service: &Service) -> Result<Option<Target<'a>>, Problem> {
        let Some(idle_after) = service.annotation(IDLE_AFTER) else {
            return Ok(None);
        };
        let idle_millis = parse_idle_after(idle_after)?
            .as_millis()
            .try_into()
            .unwrap_or(u64::MAX);

        let type_ = service.spec.as_ref().and_then(|spec| spec.type_.as_ref());
        if let Some(other) = type_.filter(|type_| *type_ != "ClusterIP") {
            return Err(Problem::Type(other.clone()));
        }

        let deployments = cache.in_namespace::<Deployment>(service.namespace());
        let deployments: Vec<_> = deployments
            .filter(|deployment| selects(service, deployment))
            .collect();
        let [deployment] = deployments[..] else {
            return Err(Problem::Deployments(deployments.len()));
        };

        let mut others = cache
            .in_namespace::<Service>(service.namespace())
            .filter(|candidate| candidate.name() != service.name());
        match others.find(|candidate| {
            candidate.annotation(IDLE_AFTER).is_some() && selects(candidate, deployment)
        }) {
            Some(other) => Err(Problem::Shared(other.name().to_owned())),
            None => Ok(Some(Target {
                deployment,
                idle_millis,
            })),
        }
    }
}

/// Returns whether a Service selects the pods of a Deployment's template.
pub fn selects(service: &Service, deployment: &Deployment) -> bool {
    let labels = deployment
        .spec
        .template
        .metadata
        .as_ref()
        .and_then(|meta| meta.labels.as_ref());
    managed_selector(service).is_some_and(|wanted| selector::map_matches(wanted, labels))
}

/// Returns whether all pods of a Deployment are updated and available. At zero, a broken one would
/// look healthy.
pub fn is_available(deployment: &Deployment) -> bool {
    deployment.status.as_ref().is_some_and(|status| {
        let counts = [
            status.replicas,
            status.updated_replicas,
            status.available_replicas,
        ];
        status.observed_generation >= deployment.metadata.generation
            && counts == [deployment.spec.replicas; 3]
    })
}

/// Returns whether a slice has an endpoint that is not terminating, and is a pod of the Deployment
/// or no longer exists.
pub fn offers_pod_of(cache: &Cache, slice: &EndpointSlice, deployment: &Deployment) -> bool {
    // A slice that someone else maintains can name a missing pod for ever.
    let is_maintained = slice
        .controller()
        .is_some_and(|owner| owner.kind == Service::KIND);

    slice
        .endpoints
        .iter()
        .flatten()
        .filter(|endpoint| {
            endpoint
                .conditions
                .as_ref()
                .and_then(|state| state.terminating)
                != Some(true)
        })
        .filter_map(|endpoint| endpoint.target_ref.as_ref()?.name.as_deref())
        .any(|name| match cache.named::<Pod>(slice.namespace(), name) {
            Some(pod) => belongs_to(pod, deployment),
            None => is_maintained,
        })
}

fn belongs_to(pod: &Pod, deployment: &Deployment) -> bool {
    pod.controller()
        .is_some_and(|owner| owner.kind == ReplicaSet::KIND)
        && selector::matches(&deployment.spec.selector, pod.metadata.labels.as_ref())
}
