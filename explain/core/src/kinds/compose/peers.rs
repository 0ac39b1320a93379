//! The services of an App as their clients see them: names, ports and sockets.

use std::rc::Rc;
use std::sync::Arc;

use api_typed::app::{APP_LABEL, SERVICE_LABEL};
use api_typed::load_balancer::is_load_balancer;
use api_typed::object::Object as _;
use api_typed::pod::{is_ready, phase};
use k8s_openapi::api::core::v1::{Pod, Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use proxy_core::zone::dns_aliases;

use super::origin::Origin;
use crate::context::Context;
use crate::kinds::network_policy::flow::uses_host_network;
use crate::kinds::service::sockets::{Listening, listening};
use crate::kinds::service::{ports, selector_of};

/// Service of a Compose file that others can connect to.
pub(super) struct Peer {
    /// Name in the Compose file.
    pub name: String,
    pub service: Arc<Service>,
    /// Pod that stands for its replicas.
    pub pod: Option<Arc<Pod>>,
    /// Published ports, each with its container port.
    pub published: Vec<(u16, u16)>,
}

/// Returns the services of an App; none if the caller may not list its Services and pods.
pub(super) fn of_app(cx: &Context<'_>, origin: &Origin) -> Rc<Vec<Peer>> {
    let namespace = origin.namespace.as_str();
    cx.cached(&format!("{namespace}/{}", origin.app), || {
        let may_list = |resource: &str| cx.may_list("", resource, namespace);
        if !may_list("services") || !may_list("pods") {
            return Vec::new();
        }
        let Ok(services) = cx.list_with_label::<Service>(namespace, APP_LABEL, &origin.app) else {
            return Vec::new();
        };

        let (public, internal): (Vec<_>, Vec<_>) = services
            .into_iter()
            .partition(|service| is_load_balancer(service));
        let peers = internal.into_iter().filter_map(|service| {
            let name = service.label(SERVICE_LABEL)?.to_owned();
            let own = public
                .iter()
                .filter(|other| other.label(SERVICE_LABEL) == Some(name.as_str()));
            let published = own
                .flat_map(|other| ports(other))
                .filter_map(mapping)
                .collect();
            Some(Peer {
                pod: sample(cx, &service),
                name,
                service,
                published,
            })
        });
        peers.collect::<Vec<Peer>>()
    })
}

fn mapping(port: &ServicePort) -> Option<(u16, u16)> {
    let Some(IntOrString::Int(target)) = port.target_port else {
        return None;
    };
    Some((u16::try_from(port.port).ok()?, u16::try_from(target).ok()?))
}

/// Returns a pod whose sockets can be observed; a ready one, if there is one.
fn sample(cx: &Context<'_>, service: &Service) -> Option<Arc<Pod>> {
    let selector = selector_of(service.spec.as_ref()?.selector.as_ref()?);
    let Ok(mut pods) = cx.select::<Pod>(service.namespace(), &selector) else {
        return None;
    };
    pods.retain(|pod| phase(pod) == "Running" && !pod.is_terminating() && !uses_host_network(pod));
    pods.into_iter().min_by_key(|pod| !is_ready(pod))
}

// === impl Peer ===

impl Peer {
    /// Whether a host in lower case leads to the service.
    pub fn has_name(&self, host: &str) -> bool {
        self.service.name() == host || dns_aliases(&self.service).contains(host)
    }

    pub fn listening(&self, cx: &Context<'_>, port: u16) -> Listening {
        self.pod
            .as_ref()
            .map_or(Listening::Unknown, |pod| listening(cx, pod, "TCP", port))
    }

    /// Whether the Compose file or the image names a port.
    pub fn declares(&self, port: u16) -> bool {
        ports(&self.service)
            .iter()
            .any(|declared| declared.port == i32::from(port))
    }

    /// Whether the service listens on a port, or is meant to while it does not run.
    pub fn has_port(&self, cx: &Context<'_>, port: u16) -> bool {
        match self.listening(cx, port) {
            Listening::Yes | Listening::Loopback => true,
            Listening::No(open) => open.is_empty() && self.declares(port),
            Listening::Unknown => self.declares(port),
        }
    }

    /// Returns the port of the container that a published one leads to.
    pub fn target_of(&self, published: u16) -> Option<u16> {
        self.published
            .iter()
            .find(|(port, _)| *port == published)
            .map(|(_, target)| *target)
    }
}
