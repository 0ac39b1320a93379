//! Causes in the requests of a pod: larger than a node, or than what other pods have left.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use api::quantity::{Quantity, QuantityFormat};
use explain_types::{Finding, ObjectId};
use k8s_openapi::api::core::v1::Node;
use scheduler_core::node::NodeInfo;
use scheduler_core::resources::Resources;

use super::Unschedulable;
use super::cluster::PlacedPod;
use crate::kinds::volumes::size;

/// Number of pods that are named as the largest on a node.
const LARGEST_PODS: usize = 3;

/// Field with the largest part of a request.
struct Request {
    field: String,
    /// Value as it is stored.
    text: String,
}

// === impl Unschedulable ===

impl Unschedulable<'_> {
    pub(super) fn too_large(&self, node: &NodeInfo, resource: &str) -> Finding {
        let wanted = amount(&self.info.requests.exact, resource);
        let request = self.request(resource);
        let sizes = self
            .cluster
            .nodes
            .values()
            .map(|node| amount(&node.allocatable, resource));
        let largest = sizes.max().unwrap_or(0);
        let requests = format!(
            "requests {} of {resource} for each pod",
            show(wanted, resource)
        );
        if largest == 0 {
            let message = format!("{requests}, but no node has any");
            let advice = format!(
                "install the device plugin that provides {resource}, or remove the request"
            );
            return self
                .about_template("NoNodeWithResource", &request.field, message)
                .advice(advice);
        }
        let message = if wanted > largest {
            format!(
                "{requests}, more than any node has: the largest has {}",
                show(largest, resource)
            )
        } else {
            let own = show(amount(&node.allocatable, resource), resource);
            format!(
                "{requests}, but {} has at most {own}, and the larger nodes are excluded",
                node.name
            )
        };
        let mut finding = self.about_template("RequestTooLarge", &request.field, message);
        let meant = smaller_unit(resource, &request.text);
        let text = &request.text;
        if let Some(meant) = meant
            && wanted / 8 > largest
        {
            finding = finding.evidence(format!("check the unit of {text}: {meant} may be meant"));
            finding = finding.advice(format!("request {meant} of {resource}, if that is meant"));
        }
        self.with_origin(finding, resource)
            .advice("request what the program needs, or add a larger node")
    }

    pub(super) fn insufficient(&self, node: &NodeInfo, resource: &str) -> Finding {
        let requested = |pod: &PlacedPod| amount(&pod.info.requests.exact, resource);
        let mut used: BTreeMap<&str, i64> = BTreeMap::new();
        for pod in self.cluster.placed.values() {
            let sum = used.entry(&*pod.node).or_default();
            *sum = sum.saturating_add(requested(pod));
        }
        let free = |node: &NodeInfo| {
            amount(&node.allocatable, resource)
                .saturating_sub(used.get(&*node.name).copied().unwrap_or(0))
                .max(0)
        };
        let contended = self.contended_nodes();
        let candidates = contended
            .iter()
            .filter_map(|name| self.cluster.nodes.get(*name));
        let wanted = amount(&self.info.requests.exact, resource);
        let node = candidates
            .filter(|node| free(node) < wanted)
            .max_by_key(|node| free(node))
            .unwrap_or(node);
        let mut others: Vec<&PlacedPod> = self
            .cluster
            .placed
            .values()
            .filter(|pod| pod.node == node.name)
            .collect();
        others.sort_by_key(|pod| Reverse(requested(pod)));
        let largest = others
            .iter()
            .take(LARGEST_PODS)
            .map(|pod| format!("{} ({})", pod.info.key, show(requested(pod), resource)));
        let wanted = show(wanted, resource);
        let left = show(free(node), resource);
        let message = format!(
            "requests {wanted} of {resource} for each pod, but at most {left} is left, on {}",
            node.name
        );
        let finding = self
            .about_template(
                "InsufficientResource",
                &self.request(resource).field,
                message,
            )
            .evidence(format!(
                "requests count, not usage; the largest there: {}",
                largest.collect::<Vec<_>>().join(", ")
            ));
        self.with_origin(finding, resource).advice(
            "lower the requests of this or other workloads, run fewer replicas, or add a node",
        )
    }

    pub(super) fn too_many_pods(&self, node: &NodeInfo) -> Finding {
        let message = format!("already runs its maximum of {} pods", node.max_pods);
        Finding::broken(
            "TooManyPods",
            ObjectId::named::<Node>("", &node.name),
            message,
        )
        .field("status.allocatable.pods")
        .advice("remove pods that are not needed, or add a node")
    }

    /// Adds where a request comes from, if the template does not have it.
    fn with_origin(&self, finding: Finding, resource: &str) -> Finding {
        let Ok(Some(object)) = self.cx.get_json(&self.template.object) else {
            return finding;
        };
        let template = self
            .template
            .prefix
            .split_terminator('.')
            .fold(&object, |value, key| &value[key]);
        let lists = [
            &template["spec"]["containers"],
            &template["spec"]["initContainers"],
        ];
        let mut owners = lists
            .into_iter()
            .filter_map(|list| list.as_array())
            .flatten()
            .chain([&template["spec"]]);
        if owners.any(|owner| !owner["resources"]["requests"][resource].is_null()) {
            return finding;
        }
        finding.evidence(
            "its template has no such request: it defaults to the limit, or to that of a LimitRange",
        )
    }

    fn request(&self, resource: &str) -> Request {
        let mut fields = Vec::new();
        if let Some(spec) = &self.pod.spec {
            for (list, containers) in [
                (
                    "initContainers",
                    spec.init_containers.as_deref().unwrap_or_default(),
                ),
                ("containers", spec.containers.as_slice()),
            ] {
                let indexed = containers.iter().enumerate();
                fields.extend(indexed.map(|(index, container)| {
                    (format!("spec.{list}[{index}]"), &container.resources)
                }));
            }
            fields.push(("spec".to_owned(), &spec.resources));
        }
        let requests = fields.into_iter().filter_map(|(path, resources)| {
            let text = resources
                .as_ref()?
                .requests
                .as_ref()?
                .get(resource)?
                .0
                .clone();
            let key = if resource.contains('.') {
                format!("[{resource}]")
            } else {
                format!(".{resource}")
            };
            Some(Request {
                field: format!("{path}.resources.requests{key}"),
                text,
            })
        });
        let largest = requests.max_by_key(|request| {
            request
                .text
                .parse::<Quantity>()
                .map_or(0, |value| value.milli_value())
        });
        largest.unwrap_or_else(|| Request {
            field: "spec.overhead".to_owned(),
            text: String::new(),
        })
    }
}

fn amount(resources: &Resources, name: &str) -> i64 {
    match name {
        "cpu" => resources.cpu,
        "memory" => resources.memory,
        "ephemeral-storage" => resources.storage,
        _ => resources.extended.get(name).copied().unwrap_or(0),
    }
}

fn show(amount: i64, resource: &str) -> String {
    match resource {
        "cpu" => Quantity::from_milli(amount, QuantityFormat::DecimalSi).to_string(),
        _ if ["memory", "ephemeral-storage"].contains(&resource)
            || resource.starts_with("hugepages-") =>
        {
            size(amount)
        }
        _ => amount.to_string(),
    }
}

/// Returns a quantity with the next smaller unit.
fn smaller_unit(resource: &str, text: &str) -> Option<String> {
    if resource == "cpu" {
        return text.parse::<u64>().ok().map(|cores| format!("{cores}m"));
    }
    let mut units = [("Ti", "Gi"), ("Gi", "Mi"), ("T", "G"), ("G", "M")].into_iter();
    units.find_map(|(unit, smaller)| Some(format!("{}{smaller}", text.strip_suffix(unit)?)))
}
