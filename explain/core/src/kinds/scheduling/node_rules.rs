//! Causes that do not depend on other pods: taints, labels of nodes, and the places of volumes.

use api::component::platform::ARCHITECTURES;
use api::component::taints::PREFER_NO_SCHEDULE;
use api_typed::local_volume::node_of;
use api_typed::network_attachment::INTERFACE_LABEL;
use api_typed::node::is_condition_taint;
use api_typed::object::Object as _;
use api_typed::shared_volume::{SERVER_LABEL, is_shared};
use api_typed::size::human_size;
use api_typed::storage::{bound_volume_name, requested_bytes, volume_node_affinity};
use explain_types::fix::{Fix, Risk};
use explain_types::shell::quote;
use explain_types::{Finding, ObjectId};
use k8s_openapi::api::core::v1::{Node, NodeSelectorRequirement, PersistentVolume};
use scheduler_core::Reason;
use scheduler_core::node::NodeInfo;
use serde_json::json;

use super::obstacle::{Obstacle, describe};
use super::{Unschedulable, change, enumerate};
use crate::kinds::volumes;
use crate::near_match::closest;

const NODE_AFFINITY: &str =
    "spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution";
/// Labels that state facts about a node. Its agent sets them, so nobody is advised to change them.
const AGENT_LABELS: [&str; 5] = [
    "kubernetes.io/arch",
    "kubernetes.io/os",
    "kubernetes.io/hostname",
    "beta.kubernetes.io/arch",
    "beta.kubernetes.io/os",
];

// === impl Unschedulable ===

impl Unschedulable<'_> {
    pub(super) fn taints(&self, node: &NodeInfo) -> Vec<Finding> {
        let id = ObjectId::named::<Node>("", &node.name);
        let class = &self.info.equivalence_class;
        let taints = node
            .taints
            .iter()
            .filter(|taint| taint.effect != PREFER_NO_SCHEDULE && !class.tolerates(taint));
        let (of_conditions, deliberate): (Vec<_>, Vec<_>) =
            taints.partition(|taint| is_condition_taint(&taint.key));
        let mut findings = if of_conditions.is_empty() {
            Vec::new()
        } else {
            self.cx.causes(&id)
        };
        if findings.is_empty()
            && let Some(taint) = of_conditions.first()
        {
            let message = format!(
                "has the taint {}, although it reports no problem",
                taint.key
            );
            findings
                .push(Finding::unknown("TaintWithoutCondition", id, message).field("spec.taints"));
        }
        let Some(first) = deliberate.first() else {
            return findings;
        };
        let mut texts = Vec::new();
        let mut tolerate = Fix::simulated(format!(
            "let the pods run on {} despite the taint",
            node.name
        ));
        // Tolerations can be added to a pod, but not to the template of a Job.
        let (object, field) = if self.template.is_mutable() {
            (
                self.template.object.clone(),
                self.template.field("spec.tolerations[-]"),
            )
        } else {
            (ObjectId::of(self.pod), "spec.tolerations[-]".to_owned())
        };
        for taint in &deliberate {
            let equals = if taint.value.is_empty() { "" } else { "=" };
            texts.push(format!(
                "{}{equals}{}:{}",
                taint.key, taint.value, taint.effect
            ));
            let toleration = json!({"key": taint.key, "operator": "Equal", "value": taint.value, "effect": taint.effect});
            tolerate = tolerate.set(object.clone(), field.as_str(), toleration);
        }
        let untaint = format!(
            "orlop taint node {} {}",
            quote(&node.name),
            quote(&format!("{}-", first.key))
        );
        let message = format!(
            "does not tolerate the taint {} of {}",
            texts.join(", "),
            node.name
        );
        let mut finding = self.about_template("TaintNotTolerated", "spec.tolerations", message);
        if let Some(near) = class
            .tolerations
            .iter()
            .find(|near| near.key.as_ref() == Some(&first.key))
        {
            let value = near.value.as_deref().unwrap_or_default();
            let effect = near.effect.as_deref().unwrap_or_default();
            finding = finding.evidence(format!(
                "its toleration of {} has the value {value:?} and the effect {effect:?}",
                first.key
            ));
        }
        let untaint = Fix::guess("remove the taint, if it is obsolete").command(untaint);
        findings.push(
            finding
                .fix(tolerate.risk(Risk::AffectsOthers))
                .fix(untaint.risk(Risk::AffectsOthers)),
        );
        findings
    }

    pub(super) fn selectors(&self, node: &NodeInfo) -> Vec<Finding> {
        let required = &self.info.equivalence_class.required;
        let missing = required
            .node_selector
            .iter()
            .filter(|(key, value)| node.labels.get(*key) != Some(*value));
        let mut findings: Vec<Finding> = missing
            .map(|(key, value)| self.missing_label(node, key, value))
            .collect();
        if required.terms.as_ref().is_some_and(|terms| {
            !terms
                .iter()
                .any(|term| term.matches(&node.name, &node.labels))
        }) {
            findings.push(self.node_affinity(node));
        }
        findings.extend(self.other_architecture(node));
        findings
    }

    pub(super) fn no_parent(&self, node: &NodeInfo, parent: &str) -> Finding {
        let own = enumerate(
            node.labels
                .keys()
                .filter_map(|key| key.strip_prefix(INTERFACE_LABEL)),
        );
        let message = format!(
            "needs the parent interface {parent}, which {} does not have",
            node.name
        );
        self.about_template("NoParentInterface", "metadata.annotations", message)
            .evidence(format!(
                "the usable interfaces of {} are [{own}]",
                node.name
            ))
            .advice(
                "correct master in the NetworkAttachmentDefinition, or parent in the Compose file",
            )
    }

    fn other_architecture(&self, node: &NodeInfo) -> Option<Finding> {
        let class = &self.info.equivalence_class;
        let own = class.missing_architecture(&node.labels)?;
        let message = format!(
            "has an image that is not built for {own}, the architecture of {}",
            node.name
        );
        let common = class
            .architectures
            .as_deref()
            .filter(|names| !names.is_empty())
            .unwrap_or("no architecture");
        let images = enumerate(class.images.iter().map(String::as_str));
        let finding = self
            .about_template("OtherArchitecture", "spec.containers", message)
            .evidence(format!(
                "the pod runs on {common}, by its annotation {ARCHITECTURES}; its images: {images}"
            ))
            .advice(format!(
                "build or pull the image for the platform linux/{own}, and replace the pod"
            ))
            .advice("add a node with the architecture of the image");
        Some(finding)
    }

    fn missing_label(&self, node: &NodeInfo, key: &str, value: &str) -> Finding {
        let field = format!("spec.nodeSelector[{key}]");
        let remove = change(
            self.template,
            &format!("remove {key} from the node selector"),
            &field,
            None,
        );
        let having = self.nodes_with(key, value);
        if !having.is_empty() {
            let message = format!(
                "selects nodes with the label {key}={value}, which {} does not have",
                node.name
            );
            let finding = self.about_template("NodeNotSelected", &field, message);
            return finding
                .evidence(format!(
                    "it is on {having}, where the pod does not fit for other reasons"
                ))
                .fix(remove);
        }
        let message = format!("selects nodes with the label {key}={value}, which no node has");
        let finding = self.about_template("NoNodeWithLabel", &field, message);
        let label = format!(
            "orlop label node {} {}",
            quote(&node.name),
            quote(&format!("{key}={value}"))
        );
        let label =
            Fix::guess("label the nodes that are meant, or remove the selector").command(label);
        let same_value = self
            .cluster
            .nodes
            .values()
            .flat_map(|node| &node.labels)
            .filter(|(_, other)| *other == value);
        if let Some(meant) = closest(value, self.values_of(key)) {
            let fix = self.set(&format!("select {key}={meant}"), &field, meant);
            finding
                .evidence(format!(
                    "{key}={meant} is on {}",
                    self.nodes_with(key, meant)
                ))
                .fix(fix)
        } else if let Some(meant) = closest(key, same_value.map(|(key, _)| key.as_str())) {
            let mut selector = self.info.equivalence_class.required.node_selector.clone();
            selector.remove(key);
            selector.insert(meant.to_owned(), value.to_owned());
            let fix = self.set(
                &format!("select {meant}={value}"),
                "spec.nodeSelector",
                json!(selector),
            );
            finding
                .evidence(format!(
                    "{meant}={value} is on {}",
                    self.nodes_with(meant, value)
                ))
                .fix(fix)
        } else if let Some(own) = node.labels.get(key) {
            // Other workloads may select the present value, so the node keeps it.
            let summary = format!("select {key}={own}, if the pods can run on such a node");
            finding
                .evidence(self.describe_label(key))
                .fix(self.set(&summary, &field, own.as_str()))
                .advice(format!("add a node with {key}={value}"))
        } else if AGENT_LABELS.contains(&key) {
            finding.evidence(self.describe_label(key)).fix(remove)
        } else {
            finding.evidence(self.describe_label(key)).fix(label)
        }
    }

    fn node_affinity(&self, node: &NodeInfo) -> Finding {
        let affinity = self
            .pod
            .spec
            .as_ref()
            .and_then(|spec| spec.affinity.as_ref()?.node_affinity.as_ref());
        let required = affinity.and_then(|affinity| {
            affinity
                .required_during_scheduling_ignored_during_execution
                .as_ref()
        });
        let message = format!(
            "requires a node affinity that {} does not satisfy",
            node.name
        );
        let mut finding = self.about_template("NodeAffinityNotMet", NODE_AFFINITY, message);
        for (term_index, term) in required
            .iter()
            .flat_map(|required| &required.node_selector_terms)
            .enumerate()
        {
            for field in term.match_fields.iter().flatten() {
                finding = finding.evidence(format!("it requires {}", describe_requirement(field)));
            }
            for (index, wanted) in term.match_expressions.iter().flatten().enumerate() {
                finding = finding.evidence(format!(
                    "it requires {}; {}",
                    describe_requirement(wanted),
                    self.describe_label(&wanted.key)
                ));
                let values = match wanted.values.as_deref() {
                    Some(values) if wanted.operator == "In" => values,
                    _ => &[],
                };
                let existing = self.values_of(&wanted.key);
                let meant = values
                    .iter()
                    .find_map(|value| closest(value, existing.iter().copied()));
                if let Some(meant) = meant
                    && !values
                        .iter()
                        .any(|value| existing.contains(&value.as_str()))
                {
                    let field = format!(
                        "{NODE_AFFINITY}.nodeSelectorTerms[{term_index}].matchExpressions[{index}].values"
                    );
                    let summary = format!("require {}={meant}", wanted.key);
                    finding = finding.fix(self.set(&summary, &field, json!([meant])));
                }
            }
        }
        finding.advice("change the node affinity, or provide a node that satisfies it")
    }

    pub(super) fn no_topology_label(&self, node: &NodeInfo, key: &str) -> Finding {
        let index = self
            .info
            .spread
            .iter()
            .position(|spread| spread.required && &*spread.term.topology == key);
        let path = format!("spec.topologySpreadConstraints[{}]", index.unwrap_or(0));
        let message = format!(
            "must be spread over {key}, but {} has no such label",
            node.name
        );
        self.about_template("NoTopologyLabel", &format!("{path}.topologyKey"), message)
            .evidence(self.describe_label(key))
            .fix(self.schedule_anyway(&path))
            .advice(format!("give the nodes the label {key}"))
    }

    /// Explains why a node cannot have the volumes of the pod.
    pub(super) fn storage(&self, node: &NodeInfo, reason: &Reason) -> Finding {
        let names = enumerate(self.info.claims.iter().map(|claim| &*claim.key.name));
        let message = format!(
            "cannot have its volumes on {}: {}",
            node.name,
            describe(reason, &names)
        );
        let mut finding = self.about_template("VolumesDoNotFit", "spec.volumes", message);
        let mut first_move = None;
        for claim in self.claims() {
            let local = volumes::local_volume(self.cx, &claim);
            if first_move.is_none()
                && local.is_some_and(|volume| node_of(&volume) != Some(&*node.name))
            {
                first_move = Some(volumes::files::move_command(&claim, &node.name));
            }

            let detail = match bound_volume_name(&claim) {
                Some(volume) => {
                    finding = finding.because(self.volume_without_node(volume, claim.name()));
                    self.nodes_of_volume(volume).map(|nodes| {
                        format!("has a volume for {nodes} (spec.nodeAffinity of persistentvolume/{volume})")
                    })
                }
                None => {
                    volumes::last_warning(self.cx, &claim, "ProvisioningFailed").or_else(|| {
                        Some(format!(
                            "requests {}",
                            volumes::size(requested_bytes(&claim))
                        ))
                    })
                }
            };
            finding
                .evidence
                .extend(detail.map(|detail| format!("claim {}: {detail}", claim.name())));
        }
        if !finding.causes.is_empty() {
            return finding;
        }
        if Obstacle::of(reason) == Obstacle::VolumeElsewhere {
            let fix = Fix::guess("bring all volumes of the pod to one node");
            return finding.fix(first_move.into_iter().fold(fix, Fix::command));
        }
        if let Some(space) = node.local_space {
            let free = human_size(space.available_bytes);
            finding = finding.evidence(format!(
                "{} has about {free} free for local volumes",
                node.name
            ));
        }
        finding.advice("request less storage, or provide more of it")
    }

    /// Returns the evidence that a claim for many writers keeps its pods from other nodes.
    pub(super) fn shared_local_claim(&self) -> Option<String> {
        self.reasons
            .values()
            .flatten()
            .find(|reason| Obstacle::of(reason) == Obstacle::VolumeElsewhere)?;
        self.claims().find_map(|claim| {
            let volume = self.cx.get::<PersistentVolume>("", bound_volume_name(&claim)?).ok()??;
            let name = claim.name();
            let node = api_typed::local_volume::node_of(&volume)?;
            let can_serve = self.cluster.nodes.values().any(|candidate| &*candidate.name == node && candidate.labels.contains_key(SERVER_LABEL));
            is_shared(&volume).then(|| {
                if can_serve {
                    format!("claim {name} is shared from {node}, but only with nodes whose kernel has the NFS client (module nfsv4)")
                } else {
                    format!("claim {name} is shared, but its pods must all run on {node}, whose kernel has no NFS server (module nfsd)")
                }
            })
        })
    }

    /// Returns the finding that the node affinity of a volume matches no node.
    fn volume_without_node(&self, name: &str, claim: &str) -> Option<Finding> {
        let volume = self.cx.get::<PersistentVolume>("", name).ok()??;
        let required = volume
            .spec
            .as_ref()?
            .node_affinity
            .as_ref()?
            .required
            .as_ref()?;
        if self.nodes_of_volume(name).is_some() {
            return None;
        }
        let mut terms = Vec::new();
        let mut evidence = Vec::new();
        for term in &required.node_selector_terms {
            let all = term
                .match_expressions
                .iter()
                .chain(&term.match_fields)
                .flatten();
            terms.push(
                all.map(describe_requirement)
                    .collect::<Vec<_>>()
                    .join(" and "),
            );
            evidence.extend(
                term.match_expressions
                    .iter()
                    .flatten()
                    .map(|requirement| self.describe_label(&requirement.key)),
            );
        }
        evidence.dedup();
        let message = format!(
            "is the volume of claim {claim}, and needs a node with {}, but there is none",
            terms.join(", or ")
        );
        let finding = Finding::broken(
            "VolumeHasNoNode",
            ObjectId::named::<PersistentVolume>("", name),
            message,
        )
        .field("spec.nodeAffinity")
        .advice("bring that node back, or create the volume again for the node that has its data");
        Some(Finding {
            evidence,
            ..finding
        })
    }

    fn nodes_of_volume(&self, name: &str) -> Option<String> {
        let volume = self.cx.get::<PersistentVolume>("", name).ok()??;
        let affinity = volume_node_affinity(&volume);
        let nodes = self
            .cluster
            .nodes
            .values()
            .filter(|node| affinity.matches(&node.name, &node.labels));
        Some(enumerate(nodes.map(|node| &*node.name))).filter(|nodes| !nodes.is_empty())
    }

    /// Returns the different values that a label has on the nodes.
    fn values_of(&self, key: &str) -> Vec<&str> {
        let values = self
            .cluster
            .nodes
            .values()
            .filter_map(|node| node.labels.get(key));
        let mut values: Vec<&str> = values.map(String::as_str).collect();
        values.sort_unstable();
        values.dedup();
        values
    }

    pub(super) fn describe_label(&self, key: &str) -> String {
        let values = self.values_of(key);
        if values.is_empty() {
            format!("no node has the label {key}")
        } else {
            format!(
                "the nodes have these values of {key}: {}",
                enumerate(values)
            )
        }
    }

    fn nodes_with(&self, key: &str, value: &str) -> String {
        let has_label = |node: &&NodeInfo| node.labels.get(key).is_some_and(|other| other == value);
        enumerate(
            self.cluster
                .nodes
                .values()
                .filter(has_label)
                .map(|node| &*node.name),
        )
    }
}

fn describe_requirement(requirement: &NodeSelectorRequirement) -> String {
    let values = enumerate(requirement.values.iter().flatten().map(String::as_str));
    format!("{} {} {values}", requirement.key, requirement.operator)
        .trim_end()
        .to_owned()
}
