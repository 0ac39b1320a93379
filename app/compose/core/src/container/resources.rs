//! Limits and requests.

use std::collections::BTreeMap;

use compose_model::{DeviceRequest, Service};
use serde_json::{Value, json};

use crate::context::{Context, Key};
use crate::storage::quantity;
use crate::template::Template;

/// Requests of a container that has only limits. A missing request would default to the limit, and
/// Docker reserves nothing.
const SMALL_MILLICORES: i64 = 10;
const SMALL_MEMORY: i64 = 16 << 20;
/// Default of `cpu_period`, in microseconds.
const DEFAULT_PERIOD: i64 = 100_000;
const SHARES_PER_CORE: i64 = 1024;

/// Returns `resources` of the container of a service.
pub(super) fn translate(cx: &mut Context<'_>, service: &Service, template: &mut Template) -> Value {
    let resources = service
        .deploy
        .as_ref()
        .map(|deploy| deploy.resources.clone())
        .unwrap_or_default();
    let positive = |value: Option<i64>| value.filter(|value| *value > 0);
    let millicores = |cores: Option<f64>| {
        cores
            .filter(|cores| *cores > 0.0)
            .map(|cores| ((cores * 1000.0).round() as i64).max(1))
    };

    let period = positive(service.cpu_period).unwrap_or(DEFAULT_PERIOD);
    let quota =
        positive(service.cpu_quota).map(|quota| (quota.saturating_mul(1000) / period).max(1));
    let shares = positive(service.cpu_shares)
        .map(|shares| (shares.saturating_mul(1000) / SHARES_PER_CORE).max(1));
    let cpu_limit = millicores(resources.limits.cpus)
        .or(millicores(service.cpus))
        .or(quota);
    let memory_limit = positive(resources.limits.memory).or(positive(service.mem_limit));

    let request = |wanted: Option<i64>, limit: Option<i64>, small: i64| match limit {
        Some(limit) => Some(wanted.unwrap_or(small).min(limit)),
        None => wanted,
    };
    let cpu = request(
        millicores(resources.reservations.cpus).or(shares),
        cpu_limit,
        SMALL_MILLICORES,
    );
    let memory = positive(resources.reservations.memory).or(positive(service.mem_reservation));
    let memory = request(memory, memory_limit, SMALL_MEMORY);

    let amounts = |cpu: Option<i64>, memory: Option<i64>| {
        let cpu = cpu.map(|millicores| format!("{millicores}m"));
        json!({"cpu": cpu, "memory": memory.map(quantity)})
    };
    let mut limits = amounts(cpu_limit, memory_limit);

    let key = Key::of(service);
    let lists = [
        (key.at("gpus"), &service.gpus),
        (
            key.at("deploy")
                .at("resources")
                .at("reservations")
                .at("devices"),
            &resources.reservations.devices,
        ),
    ];
    let mut gpus = BTreeMap::<&str, i64>::new();
    for (key, requests) in lists {
        for (index, request) in requests.iter().enumerate() {
            if let Some((resource, count)) = gpu(cx, request, &key.at(index)) {
                let total = gpus.entry(resource).or_default();
                *total = total.saturating_add(count);
            }
        }
    }

    for (resource, count) in gpus {
        limits[resource] = json!(count.to_string());
        template.is_exclusive = true;
    }
    json!({"limits": limits, "requests": amounts(cpu, memory)})
}

/// Returns the resource of a device plugin, and how many of it.
fn gpu(
    cx: &mut Context<'_>,
    request: &DeviceRequest,
    key: &Key<'_>,
) -> Option<(&'static str, i64)> {
    let resource = match request.driver.as_deref() {
        None | Some("nvidia") => "nvidia.com/gpu",
        Some("amd") => "amd.com/gpu",
        Some("cdi") => {
            cx.refuse(
                &key.at("driver"),
                "cannot name CDI devices; for a GPU, use driver: nvidia and count: 1",
            );
            return None;
        }
        Some(_) => {
            cx.refuse(
                &key.at("driver"),
                "must be nvidia or amd; for other devices, write manifests",
            );
            return None;
        }
    };

    if request
        .capabilities
        .iter()
        .any(|capability| capability != "gpu")
    {
        let message = "are ignored: the container gets a GPU as its device plugin configures it";
        cx.warn(&key.at("capabilities"), message);
    }
    if request.count < 1 {
        cx.warn(key, "the container gets one GPU, not all; set count");
    }
    Some((resource, request.count.max(1)))
}
