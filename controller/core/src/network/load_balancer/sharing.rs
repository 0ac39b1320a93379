//! Rules by which Services share an address of the pool, with the annotations of MetalLB.
//! <https://metallb.io/usage/#ip-address-sharing>

use api_typed::load_balancer::{has_local_policy, is_gateway};
use api_typed::object::Object as _;
use k8s_openapi::api::core::v1::Service;

/// Returns an annotation with the current or the earlier prefix of MetalLB.
fn annotation<'a>(service: &'a Service, name: &str) -> Option<&'a str> {
    let value = ["metallb.io", "metallb.universe.tf"]
        .iter()
        .find_map(|prefix| service.annotation(&format!("{prefix}/{name}")));
    value.filter(|value| !value.is_empty())
}

/// Returns the sharing key of a Service. A Gateway shares its address with nothing.
pub fn key(service: &Service) -> Option<&str> {
    if is_gateway(service) {
        return None;
    }
    annotation(service, "allow-shared-ip")
}

/// Returns the addresses in the annotation that replaces `loadBalancerIP`, separated by commas.
pub fn annotated_addresses(service: &Service) -> Option<&str> {
    annotation(service, "loadBalancerIPs")
}

/// Returns whether two Services may have the same address. Unlike in MetalLB they must be in one
/// namespace, because a key can be guessed. With the policy `Local` they need the same pods,
/// because one node announces the address for both.
pub fn may_share(first: &Service, second: &Service) -> bool {
    if key(first).is_none() || key(first) != key(second) || first.namespace() != second.namespace()
    {
        return false;
    }

    match (has_local_policy(first), has_local_policy(second)) {
        (false, false) => true,
        (true, true) => {
            let selector = first.spec.as_ref().and_then(|spec| spec.selector.as_ref());
            let second_selector = second.spec.as_ref().and_then(|spec| spec.selector.as_ref());
            selector == second_selector && selector.is_some_and(|labels| !labels.is_empty())
        }
        _ => false,
    }
}
