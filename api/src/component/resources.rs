//! Requests and limits of whole pods.
//! <https://kubernetes.io/docs/concepts/workloads/pods/sidecar-containers/#resource-sharing-within-containers>

use std::collections::BTreeMap;

use crate::names;
use crate::quantity::Quantity;

/// Amounts by resource name.
pub type ResourceList<'a> = BTreeMap<&'a str, Quantity>;

/// One of the two lists of a container's or pod's resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum ResourceKind {
    /// `resources.requests`
    Requests,
    /// `resources.limits`
    Limits,
}

/// Requests or limits of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContainerResources<'a> {
    /// Whether the container is a sidecar: an init container with `restartPolicy: Always`.
    pub is_sidecar: bool,
    /// Amounts in the spec.
    pub desired: ResourceList<'a>,
    /// Requests that the node has granted (`allocatedResources` in the status).
    pub allocated: Option<ResourceList<'a>>,
    /// Amounts of the running container (`resources` in the status).
    pub actuated: Option<ResourceList<'a>>,
}

/// Requests or limits of a pod and its containers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodResources<'a> {
    /// Whether these are requests or limits.
    pub kind: ResourceKind,
    /// Regular containers.
    pub containers: Vec<ContainerResources<'a>>,
    /// Init containers and sidecars, in the order of the spec.
    pub init_containers: Vec<ContainerResources<'a>>,
    /// Amounts for the whole pod (`spec.resources`). They replace the sum of the containers.
    pub pod_level: ResourceList<'a>,
    /// Total that is in effect on the node, with the overhead (`status.resources`).
    pub actuated: ResourceList<'a>,
    /// Resources that the pod needs in addition to its containers (`spec.overhead`).
    pub overhead: ResourceList<'a>,
    /// Whether the node can never grant the amounts in the spec (condition `PodResizePending`, reason `Infeasible`).
    pub is_resize_infeasible: bool,
}

// === impl ResourceKind ===

impl ResourceKind {
    /// Returns the name of the list.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

// === impl ContainerResources ===

impl<'a> ContainerResources<'a> {
    fn desired(&self, _: &PodResources<'a>) -> Option<&ResourceList<'a>> {
        Some(&self.desired)
    }

    /// Returns the desired amounts if the status has none, unless the node can never grant them.
    fn allocated(&self, pod: &PodResources<'a>) -> Option<&ResourceList<'a>> {
        self.allocated
            .as_ref()
            .or_else(|| (!pod.is_resize_infeasible).then_some(&self.desired))
    }

    fn actuated(&self, pod: &PodResources<'a>) -> Option<&ResourceList<'a>> {
        self.actuated.as_ref().or_else(|| self.allocated(pod))
    }
}

// === impl PodResources ===

impl<'a> PodResources<'a> {
    /// Returns the total that the spec asks for.
    pub fn desired(&self) -> ResourceList<'a> {
        self.total(self.desired_by_containers())
    }

    /// Returns the total that the containers ask for, without pod-level resources and overhead.
    pub fn desired_by_containers(&self) -> ResourceList<'a> {
        self.sum(ContainerResources::desired)
    }

    /// Returns the total that counts on the node and in quotas. During a resize, the larger amount counts: a smaller
    /// size frees nothing before it has taken effect.
    pub fn effective(&self) -> ResourceList<'a> {
        let mut total = self.total(self.effective_by_containers());
        for (name, actuated) in self
            .actuated
            .iter()
            .filter(|(name, _)| self.pod_level.contains_key(*name))
        {
            let amount = total.entry(name).or_default();
            if self.is_resize_infeasible || *amount < *actuated {
                *amount = *actuated;
            }
        }
        total
    }

    fn effective_by_containers(&self) -> ResourceList<'a> {
        let mut all = self.containers.iter().chain(&self.init_containers);
        if all.all(|container| container.allocated.is_none() && container.actuated.is_none()) {
            return self.desired_by_containers();
        }
        let mut sum = self.sum(ContainerResources::actuated);
        raise_to_max(&mut sum, &self.sum(ContainerResources::allocated));
        if !self.is_resize_infeasible {
            raise_to_max(&mut sum, &self.sum(ContainerResources::desired));
        }
        sum
    }

    /// Sets the amounts of containers that do not specify these resources.
    pub fn set_defaults(&mut self, defaults: &ResourceList<'a>) {
        for container in self.containers.iter_mut().chain(&mut self.init_containers) {
            let lists = [
                Some(&mut container.desired),
                container.allocated.as_mut(),
                container.actuated.as_mut(),
            ];
            for list in lists.into_iter().flatten() {
                for (name, amount) in defaults {
                    list.entry(name).or_insert(*amount);
                }
            }
        }
    }

    /// Returns the sum of all containers and sidecars, or the peak during initialization if that is more.
    fn sum(
        &self,
        amounts: for<'s> fn(
            &'s ContainerResources<'a>,
            &PodResources<'a>,
        ) -> Option<&'s ResourceList<'a>>,
    ) -> ResourceList<'a> {
        let mut running = ResourceList::new();
        for container in &self.containers {
            add(&mut running, amounts(container, self));
        }
        let mut sidecars = ResourceList::new();
        let mut peak = ResourceList::new();
        for container in &self.init_containers {
            let own = amounts(container, self);
            let mut step = sidecars.clone();
            add(&mut step, own);
            raise_to_max(&mut peak, &step);
            if container.is_sidecar {
                add(&mut running, own);
                sidecars = step;
            }
        }
        raise_to_max(&mut running, &peak);
        running
    }

    /// Applies the pod-level amounts and the overhead. The overhead does not count where there is no limit.
    fn total(&self, mut sum: ResourceList<'a>) -> ResourceList<'a> {
        let is_supported =
            |name: &str| matches!(name, "cpu" | "memory") || name.starts_with("hugepages-");
        sum.extend(self.pod_level.iter().filter(|(name, _)| is_supported(name)));
        for (name, overhead) in &self.overhead {
            match self.kind {
                ResourceKind::Requests => *sum.entry(name).or_default() += *overhead,
                ResourceKind::Limits => {
                    if let Some(limit) = sum.get_mut(name).filter(|limit| !limit.is_zero()) {
                        *limit += *overhead;
                    }
                }
            }
        }
        sum
    }
}

/// Returns whether Kubernetes itself defines the resource with this name.
pub(crate) fn is_native(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

/// Returns whether a name denotes an extended resource, such as `example.com/gpu`.
pub fn is_extended(name: &str) -> bool {
    !is_native(name)
        && !name.starts_with("requests.")
        && names::is_qualified_name(&format!("requests.{name}"))
}

fn add<'a>(to: &mut ResourceList<'a>, more: Option<&ResourceList<'a>>) {
    for (name, amount) in more.into_iter().flatten() {
        *to.entry(name).or_default() += *amount;
    }
}

fn raise_to_max<'a>(to: &mut ResourceList<'a>, other: &ResourceList<'a>) {
    for (name, amount) in other {
        let current = to.entry(name).or_insert(*amount);
        *current = (*current).max(*amount);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::component::json;

    /// Formats amounts as `cpu=1,memory=2Gi`.
    fn text(amounts: &ResourceList<'_>) -> String {
        let parts: Vec<String> = amounts
            .iter()
            .map(|(name, amount)| format!("{name}={amount}"))
            .collect();
        parts.join(",")
    }

    /// Container with the same requests and limits.
    fn container(name: &str, amounts: Value) -> Value {
        json!({"name": name, "resources": {"requests": amounts, "limits": amounts}})
    }

    fn sidecar(name: &str, amounts: Value) -> Value {
        let mut container = container(name, amounts);
        container["restartPolicy"] = "Always".into();
        container
    }

    #[track_caller]
    fn check(spec: Value, requests: &str, limits: &str) {
        let pod = json!({ "spec": spec });
        let total = |kind| text(&json::pod_resources(&pod, kind).effective());
        assert_eq!(
            (
                total(ResourceKind::Requests).as_str(),
                total(ResourceKind::Limits).as_str()
            ),
            (requests, limits)
        );
    }

    #[test]
    fn total_is_sum_or_peak_during_initialization() {
        let cpu = |amount: &str| json!({ "cpu": amount });
        let containers = [
            container("a", json!({"cpu": "1", "memory": "1Gi"})),
            container("b", cpu("500m")),
        ];
        check(
            json!({"containers": containers}),
            "cpu=1500m,memory=1Gi",
            "cpu=1500m,memory=1Gi",
        );
        check(
            json!({"containers": containers, "initContainers": [container("i", cpu("2")), container("j", cpu("1"))]}),
            "cpu=2,memory=1Gi",
            "cpu=2,memory=1Gi",
        );
        // Only the sidecars that started earlier run during an init container.
        let early = sidecar("s", cpu("1"));
        let late = sidecar("t", cpu("250m"));
        let init = container("i", cpu("2"));
        check(
            json!({"containers": [containers[1]], "initContainers": [early, init, late]}),
            "cpu=3",
            "cpu=3",
        );
        check(
            json!({"containers": [containers[1]], "initContainers": [init, late]}),
            "cpu=2",
            "cpu=2",
        );
        check(
            json!({"containers": [containers[1]], "initContainers": [early, late]}),
            "cpu=1750m",
            "cpu=1750m",
        );
    }

    #[test]
    fn pod_level_resources_replace_sum_and_overhead_is_added() {
        let containers = [
            container("a", json!({"cpu": "1", "example.com/gpu": "1"})),
            json!({"name": "b"}),
        ];
        let overhead = json!({"cpu": "100m", "memory": "10Mi"});
        check(
            json!({"containers": containers, "overhead": overhead}),
            "cpu=1100m,example.com/gpu=1,memory=10Mi",
            "cpu=1100m,example.com/gpu=1",
        );
        let resources = json!({
            "requests": {"memory": "1Gi", "hugepages-2Mi": "4Mi"}, "limits": {"cpu": "3", "example.com/gpu": "7"}});
        check(
            json!({"containers": containers, "overhead": overhead, "resources": resources}),
            "cpu=1100m,example.com/gpu=1,hugepages-2Mi=4Mi,memory=1034Mi",
            "cpu=3100m,example.com/gpu=1",
        );
    }

    #[test]
    fn larger_amount_counts_during_resize() {
        let check = |desired: &str, status: Value, reason: &str, expected: &str| {
            let mut status = status;
            status["name"] = "a".into();
            let pod = json!({
                "spec": {"containers": [container("a", json!({ "cpu": desired }))]},
                "status": {"containerStatuses": [status],
                    "conditions": [{"type": "PodResizePending", "status": "True", "reason": reason}]}});
            let requests = json::pod_resources(&pod, ResourceKind::Requests);
            assert_eq!(
                text(&requests.effective()),
                format!("cpu={expected}"),
                "{pod}"
            );
            assert_eq!(text(&requests.desired()), format!("cpu={desired}"), "{pod}");
        };
        let status = |allocated: &str, actuated: &str| json!({"allocatedResources": {"cpu": allocated}, "resources": {"requests": {"cpu": actuated}}});
        check("1", json!({}), "", "1");
        check("1", status("2", "2"), "", "2");
        check("1", status("1", "2"), "", "2");
        check("3", status("2", "2"), "Deferred", "3");
        check("3", status("2", "2"), "Infeasible", "2");
    }

    #[test]
    fn larger_pod_level_amount_counts_during_resize() {
        let check = |desired: &str, reason: &str, expected: &str| {
            let pod = json!({
                "spec": {"resources": {"requests": {"cpu": desired}}, "overhead": {"cpu": "100m"}},
                "status": {"resources": {"requests": {"cpu": "2100m"}},
                    "conditions": [{"type": "PodResizePending", "status": "True", "reason": reason}]}});
            let requests = json::pod_resources(&pod, ResourceKind::Requests);
            assert_eq!(
                text(&requests.effective()),
                format!("cpu={expected}"),
                "{pod}"
            );
        };
        check("2", "", "2100m");
        check("1", "", "2100m");
        check("3", "Deferred", "3100m");
        check("3", "Infeasible", "2100m");
    }
}
