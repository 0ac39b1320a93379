//! Endpoints of Services that can be scaled to zero (docs/adr/058-scale-to-zero.md).

use std::sync::Arc;

use api_typed::object::Object as _;
use gateway_core::idle::State;
use k8s_openapi::api::discovery::v1::EndpointSlice;

use super::replacement::without_terminating;

/// Returns the slices of a Service without the pods that are being stopped. A request waits for the
/// next pod instead.
pub(super) fn usable_slices(
    state: &State,
    slices: Vec<Arc<EndpointSlice>>,
) -> Vec<Arc<EndpointSlice>> {
    let latest_revision = slices.iter().filter_map(|slice| slice.revision()).max();
    if !state.accepts_slices(latest_revision.unwrap_or(0)) {
        return Vec::new();
    }
    without_terminating(slices)
}

#[cfg(test)]
mod tests {
    use gateway_core::idle::Phase;
    use serde_json::json;

    use super::*;

    #[test]
    fn terminating_endpoints_and_slices_from_before_the_round_are_left_out() {
        let state = State {
            phase: Phase::Running,
            round: 9,
            idle_millis: 1000,
            slice_revision: 7,
        };
        let count = |revision: &str| {
            let endpoints = [false, true]
                .map(|flag| json!({"addresses": [], "conditions": {"terminating": flag}}));
            let metadata = json!({"resourceVersion": revision});
            let slice =
                json!({"metadata": metadata, "addressType": "IPv4", "endpoints": endpoints});
            let slices = usable_slices(
                &state,
                vec![Arc::new(serde_json::from_value(slice).unwrap())],
            );
            slices
                .iter()
                .flat_map(|slice| slice.endpoints.iter().flatten())
                .count()
        };
        assert_eq!([count("6"), count("7")], [0, 1]);
    }
}
