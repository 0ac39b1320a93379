//! Rules of Dynamic Resource Allocation that API server, scheduler and controllers share, for objects as JSON.
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/dynamic-resource-allocation/>

use serde_json::Value;

use super::resources::is_extended;
use super::taints::{Taint, Toleration};
use crate::json::fields::{items, text};

/// Finalizer that keeps an allocated ResourceClaim until it is deallocated.
pub const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// Annotation of a generated ResourceClaim: the name of its entry in the pod's `resourceClaims`.
pub const POD_CLAIM_ANNOTATION: &str = "resource.kubernetes.io/pod-claim-name";
/// Annotation, with the value `true`, of the ResourceClaim that the scheduler creates for a pod's extended resources.
pub const EXTENDED_CLAIM_ANNOTATION: &str = "resource.kubernetes.io/extended-resource-claim";
/// Prefix of the extended resource that each DeviceClass has implicitly. The name of the class follows.
const CLASS_RESOURCE_PREFIX: &str = "deviceclass.resource.kubernetes.io/";
/// Label that a namespace needs, with the value `true`, for requests with `adminAccess`.
pub const ADMIN_ACCESS_LABEL: &str = "resource.kubernetes.io/admin-access";
/// Maximum number of devices in the allocation of a claim.
pub const MAX_ALLOCATED_DEVICES: usize = 32;
/// Maximum number of entries in `reservedFor`.
pub const MAX_CONSUMERS: usize = 256;

/// Identity of a device in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DeviceId<'a> {
    /// Name of the driver.
    pub driver: &'a str,
    /// Name of the pool.
    pub pool: &'a str,
    /// Name of the device in its pool.
    pub device: &'a str,
}

// === impl DeviceId ===

impl<'a> DeviceId<'a> {
    /// Returns the device of an allocation result or of an entry in `status.devices`.
    pub fn of(entry: &'a Value) -> Self {
        Self {
            driver: text(&entry["driver"]),
            pool: text(&entry["pool"]),
            device: text(&entry["device"]),
        }
    }

    /// Whether a DeviceTaintRule applies to the device. A rule without a selector applies to none.
    pub fn is_selected_by(&self, rule: &Value) -> bool {
        let selector = &rule["spec"]["deviceSelector"];
        let fields = [
            ("driver", self.driver),
            ("pool", self.pool),
            ("device", self.device),
        ];
        selector.is_object()
            && fields
                .iter()
                .all(|(field, own)| selector[*field].as_str().is_none_or(|name| name == *own))
    }
}

/// Whether a DeviceClass can provide the resource with this name (KEP-5004).
pub fn is_extended_resource(name: &str) -> bool {
    name.starts_with(CLASS_RESOURCE_PREFIX) || is_extended(name)
}

/// Returns the extended resources that stand for the devices of a class: the implicit one, and `extendedResourceName`.
/// `class` is null if the class does not exist.
pub fn extended_resources(name: &str, class: &Value) -> Vec<String> {
    let explicit = class["spec"]["extendedResourceName"]
        .as_str()
        .map(str::to_owned);
    explicit
        .into_iter()
        .chain([format!("{CLASS_RESOURCE_PREFIX}{name}")])
        .collect()
}

/// Returns the allocated devices in `status.allocation` of a claim.
pub fn results(allocation: &Value) -> &[Value] {
    items(&allocation["devices"]["results"])
}

/// Whether an entry of `status.devices` is about a device, or a share of one, in this allocation.
pub fn is_allocated(allocation: &Value, entry: &Value) -> bool {
    let is_same = |candidate: &Value| {
        DeviceId::of(candidate) == DeviceId::of(entry)
            && text(&candidate["shareID"]) == text(&entry["shareID"])
    };
    results(allocation).iter().any(is_same)
}

/// Returns the alternatives of a request in the order of preference. A request with `exactly` has one.
pub fn alternatives(request: &Value) -> &[Value] {
    match &request["exactly"] {
        Value::Null => items(&request["firstAvailable"]),
        exactly => std::slice::from_ref(exactly),
    }
}

/// Splits the name of an attribute or capacity into domain and identifier. The default domain is the driver's name.
pub fn qualify<'a>(name: &'a str, driver: &'a str) -> (&'a str, &'a str) {
    name.split_once('/').unwrap_or((driver, name))
}

/// Returns the tolerations that match a taint of a device.
pub fn matching_tolerations<'a>(
    tolerations: &'a Value,
    taint: &'a Value,
) -> impl Iterator<Item = &'a Value> {
    let taint = Taint {
        key: text(&taint["key"]),
        value: text(&taint["value"]),
        effect: text(&taint["effect"]),
    };
    items(tolerations).iter().filter(move |one| {
        let [key, operator, value, effect] =
            ["key", "operator", "value", "effect"].map(|field| text(&one[field]));
        Toleration {
            key,
            operator,
            value,
            effect,
        }
        .tolerates(&taint)
    })
}
