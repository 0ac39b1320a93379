//! Quality of service (QoS) class of a pod.
//! <https://kubernetes.io/docs/concepts/workloads/pods/pod-qos/>

use crate::quantity::Quantity;

/// Quality of service class of a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
pub enum QosClass {
    /// Limits equal requests in every container.
    Guaranteed,
    /// At least one container has a request or limit.
    Burstable,
    /// No container has requests or limits.
    BestEffort,
}

/// Request and limit of one resource; `None` if missing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestAndLimit {
    /// Request.
    pub request: Option<Quantity>,
    /// Limit. It is also the request if that is missing.
    pub limit: Option<Quantity>,
}

/// CPU and memory of a container or pod: the resources that determine the class.
pub type ComputeResources = [RequestAndLimit; 2];

/// Names of the [`ComputeResources`].
pub const COMPUTE: [&str; 2] = ["cpu", "memory"];

/// Returns the class of a pod, given the resources of its init containers and containers. Pod-level resources
/// (`spec.resources`) take precedence over them, unless they are empty.
pub fn qos_class(
    pod_level: Option<ComputeResources>,
    containers: impl IntoIterator<Item = ComputeResources>,
) -> QosClass {
    match pod_level.filter(|resources| *resources != ComputeResources::default()) {
        Some(resources) => class_of(resources),
        None => common_class(containers.into_iter().map(class_of)),
    }
}

fn class_of(resources: ComputeResources) -> QosClass {
    common_class(
        resources
            .into_iter()
            .map(|RequestAndLimit { request, limit }| {
                let limit = limit.unwrap_or_default();
                match request.unwrap_or(limit) {
                    request if request != limit => QosClass::Burstable,
                    request if request.is_zero() => QosClass::BestEffort,
                    _ => QosClass::Guaranteed,
                }
            }),
    )
}

/// Returns the class that all parts have in common. Different classes make `Burstable`.
fn common_class(classes: impl Iterator<Item = QosClass>) -> QosClass {
    classes
        .reduce(|one, other| {
            if one == other {
                one
            } else {
                QosClass::Burstable
            }
        })
        .unwrap_or(QosClass::BestEffort)
}

// === impl QosClass ===

impl QosClass {
    /// Returns the name, as in `status.qosClass`.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Parses the name.
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::Guaranteed, Self::Burstable, Self::BestEffort]
            .into_iter()
            .find(|class| class.as_str() == name)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::component::json;

    #[track_caller]
    fn check(spec: Value, expected: QosClass) {
        assert_eq!(json::qos_class(&spec), expected, "{spec}");
    }

    /// Checks a pod with one container for each element of `resources`.
    #[track_caller]
    fn check_containers(resources: &[Value], expected: QosClass) {
        let containers: Vec<Value> = resources
            .iter()
            .map(|resources| json!({ "resources": resources }))
            .collect();
        check(json!({ "containers": containers }), expected);
    }

    #[test]
    fn class_depends_on_cpu_and_memory_of_all_containers() {
        let full = json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "1000m", "memory": "1Gi"}});
        let limits = json!({"limits": {"cpu": "1", "memory": "1Gi"}});
        let only_cpu = json!({"limits": {"cpu": "1"}, "requests": {"cpu": "1"}});
        let gpu = json!({"limits": {"example.com/gpu": "1"}});
        let zero = json!({"limits": {"cpu": "0"}, "requests": {"memory": "0"}});
        let zero_request =
            json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "0"}});
        check(json!({}), QosClass::BestEffort);
        check_containers(&[json!({})], QosClass::BestEffort);
        check_containers(&[gpu, zero], QosClass::BestEffort);
        check_containers(&[full.clone(), limits], QosClass::Guaranteed);
        check_containers(&[full.clone(), json!({})], QosClass::Burstable);
        check_containers(&[only_cpu], QosClass::Burstable);
        check_containers(&[zero_request], QosClass::Burstable);
        check_containers(
            &[json!({"requests": {"memory": "1Gi"}})],
            QosClass::Burstable,
        );
        let init = json!({"initContainers": [{"name": "i"}], "containers": [{"resources": full}]});
        check(init, QosClass::Burstable);
    }

    #[test]
    fn pod_level_resources_take_precedence() {
        let spec = |resources: Value, container: Value| json!({"resources": resources, "containers": [{"resources": container}]});
        let one = json!({"limits": {"cpu": "1", "memory": "1Gi"}});
        let two = json!({"requests": {"cpu": "1"}});
        check(spec(one.clone(), two.clone()), QosClass::Guaranteed);
        check(spec(two, one.clone()), QosClass::Burstable);
        check(spec(json!({}), one), QosClass::Guaranteed);
    }

    #[test]
    fn names_are_parsed() {
        assert_eq!(QosClass::from_name("Burstable"), Some(QosClass::Burstable));
        assert_eq!(QosClass::from_name(""), None);
    }
}
