//! Causes in the places of other pods: affinity, spread, host ports, and claims for a single pod.
//!
//! If those pods are the old ones of a rollout, the explanation of the Deployment adds that.

use api_typed::object::Object as _;
use api_typed::storage::claim_access_modes;
use api_typed::volume_transfer::IMPORTING;
use explain_types::fix::Fix;
use explain_types::{Finding, ObjectId};
use k8s_openapi::api::core::v1::Pod;
use scheduler_core::node::NodeInfo;
use scheduler_core::selector::PodSelector;

use super::cluster::PlacedPod;
use super::obstacle::Obstacle;
use super::{Unschedulable, enumerate};

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";

// === impl Unschedulable ===

impl Unschedulable<'_> {
    pub(super) fn anti_affinity(&self, node: &NodeInfo, topology: &str) -> Finding {
        let terms = self
            .info
            .affinity
            .anti_affinity
            .iter()
            .filter(|term| &*term.topology == topology);
        let selectors: Vec<&PodSelector> = terms.map(|term| &*term.pods).collect();
        let blockers =
            self.placed(|pod| selectors.iter().any(|selector| self.selects(selector, pod)));
        let message = format!(
            "has a required anti-affinity to the pods that already run in each usable {topology}"
        );
        let finding = self
            .about_template(
                "AntiAffinity",
                &format!("spec.affinity.podAntiAffinity.{REQUIRED}"),
                message,
            )
            .evidence(format!("it must avoid {}", self.names(&blockers)));
        let finding = self.with_fewer_replicas(finding, &blockers);
        finding.advice(format!(
            "add a node with another {topology} than {}, or make the rule a preference",
            node.name
        ))
    }

    pub(super) fn repelled(&self, node: &NodeInfo, topology: &str) -> Finding {
        let namespace = &self.info.key.namespace;
        let namespaces = &self.cluster.namespaces;
        let blockers = self.placed(|pod| {
            let mut terms = pod.info.affinity.anti_affinity.iter();
            terms.any(|term| {
                &*term.topology == topology
                    && term.pods.matches(namespace, &self.info.labels, namespaces)
            })
        });
        let message = format!(
            "is kept from {} by the required anti-affinity of other pods",
            node.name
        );
        let finding = self
            .about_template("RepelledByPods", "metadata.labels", message)
            .evidence(format!(
                "its labels match the rule of {}",
                self.names(&blockers)
            ));
        finding.advice("change the anti-affinity of those pods and replace them, or add a node")
    }

    pub(super) fn pod_affinity(&self, topology: &str) -> Finding {
        let all = self.info.affinity.affinity_all.as_deref();
        let wanted = self.placed(|pod| all.is_some_and(|selector| self.selects(selector, pod)));
        let message = if wanted.is_empty() {
            "has a required affinity to other pods, but none that match are on a node".to_owned()
        } else {
            format!(
                "must run in the same {topology} as {}, but fits on no node there",
                self.names(&wanted)
            )
        };
        let field = format!("spec.affinity.podAffinity.{REQUIRED}");
        let mut finding = self.about_template("PodAffinityNotMet", &field, message);
        let affinity = self
            .pod
            .spec
            .as_ref()
            .and_then(|spec| spec.affinity.as_ref()?.pod_affinity.as_ref());
        for term in affinity.iter().flat_map(|affinity| {
            affinity
                .required_during_scheduling_ignored_during_execution
                .iter()
                .flatten()
        }) {
            let selector = api_typed::component::label_selector(term.label_selector.as_ref());
            let is_local =
                term.namespace_selector.is_none() && term.namespaces.iter().all(Vec::is_empty);
            let scope = if is_local {
                ", in its own namespace only"
            } else {
                ""
            };
            finding = finding.evidence(format!("it looks for pods with {selector}{scope}"));
        }
        if !wanted.is_empty() {
            finding = finding.evidence(self.describe_label(topology));
        }
        finding.advice("start the pods that it needs, or correct the affinity")
    }

    pub(super) fn spread(&self, topology: &str) -> Finding {
        let mut constraints = self.info.spread.iter().enumerate();
        let found =
            constraints.find(|(_, spread)| spread.required && &*spread.term.topology == topology);
        let (index, skew) = found.map_or((0, 1), |(index, spread)| (index, spread.max_skew));
        let path = format!("spec.topologySpreadConstraints[{index}]");
        let message = format!(
            "must be spread over {topology} with a maxSkew of {skew}, which each usable node would exceed"
        );
        let mut finding = self.about_template("SpreadNotMet", &path, message);
        if let Some(min) = found.and_then(|(_, spread)| spread.min_domains) {
            finding = finding.evidence(format!(
                "it needs minDomains {min}; {}",
                self.describe_label(topology)
            ));
        }
        let has_room = |reasons: &[scheduler_core::Reason]| {
            reasons
                .iter()
                .all(|reason| Obstacle::of(reason) != Obstacle::Spread)
        };
        let emptier = enumerate(
            self.reasons
                .iter()
                .filter(|(_, reasons)| has_room(reasons))
                .map(|(node, _)| node.as_ref()),
        );
        if !emptier.is_empty() {
            finding = finding.evidence(format!(
                "the constraint allows {emptier}, where the pod does not fit for other reasons"
            ));
        }
        finding.fix(self.schedule_anyway(&path))
    }

    pub(super) fn host_port(&self, port: &str) -> Finding {
        let wanted = &self.info.ports;
        let blockers = self.placed(|pod| {
            pod.info
                .ports
                .iter()
                .any(|used| wanted.iter().any(|own| used.conflicts(own)))
        });
        let message = format!("needs the hostPort {port}, which is taken on each usable node");
        let finding = self
            .about_template("HostPortInUse", "spec.containers", message)
            .evidence(format!("it is used by {}", self.names(&blockers)));
        self.with_fewer_replicas(finding, &blockers)
            .advice("use a Service instead of hostPort or hostNetwork, or choose another port")
    }

    pub(super) fn claim_in_use(&self) -> Finding {
        for claim in self.claims() {
            let key = claim.key();
            let blockers = self.placed(|pod| pod.info.claims.iter().any(|other| other.key == key));
            if !blockers.is_empty()
                && claim_access_modes(&claim)
                    .iter()
                    .any(|mode| mode == "ReadWriteOncePod")
            {
                let message = format!(
                    "is ReadWriteOncePod, and in use by {}",
                    self.names(&blockers)
                );
                let finding = Finding::broken("ClaimInUse", ObjectId::of(&*claim), message)
                    .field("spec.accessModes");
                return self
                    .with_fewer_replicas(finding, &blockers)
                    .advice("stop the other pod, or give each pod a claim of its own");
            }
        }
        let message = "has a ReadWriteOncePod claim that is reserved for another pod";
        self.about_template("ClaimInUse", "spec.volumes", message)
    }

    pub(super) fn claim_in_transfer(&self) -> Finding {
        for claim in self.claims() {
            if let Some(command) = claim.annotation(IMPORTING) {
                let message = "has an unfinished import, so no pod may use it";
                let advice = format!(
                    "if the import was interrupted, repeat `{command}`, or give it up with `orlop \
                     volume import {} --abort -n {}`",
                    claim.name(),
                    claim.namespace()
                );
                return Finding::broken("ClaimInTransfer", ObjectId::of(&*claim), message)
                    .advice(advice);
            }
        }
        let message = "waits for `orlop volume import` or `orlop volume export` to end";
        self.about_template("ClaimInTransfer", "spec.volumes", message)
    }

    pub(super) fn address_in_use(&self, address: &str) -> Finding {
        let blockers = self.placed(|pod| pod.info.lan_addresses.iter().any(|used| used == address));
        let message = format!(
            "needs the LAN address {address}, which is in use by {}",
            self.names(&blockers)
        );
        let finding = self.about_template("AddressInUse", "metadata.annotations", message);
        self.with_fewer_replicas(finding, &blockers)
            .advice("stop the other pod, or choose another address; a Deployment needs the strategy Recreate")
    }

    /// Adds the fix to run only as many replicas as are placed, if these are what the pod conflicts with.
    fn with_fewer_replicas(&self, finding: Finding, blockers: &[&PlacedPod]) -> Finding {
        let workload = &self.template.object;
        let replicas = self
            .cx
            .get_json(workload)
            .ok()
            .flatten()
            .and_then(|object| object["spec"]["replicas"].as_u64());
        let placed = blockers
            .iter()
            .filter(|pod| self.is_of_workload(pod))
            .count() as u64;
        let Some(replicas) = replicas.filter(|replicas| placed > 0 && *replicas > placed) else {
            return finding;
        };
        let fix = Fix::simulated(format!("set the number of replicas to {placed}"))
            .set(workload.clone(), "spec.replicas", placed)
            .command(format!(
                "orlop scale {} --replicas {placed}",
                workload.arguments()
            ));
        finding
            .evidence(format!(
                "spec.replicas of {workload} is {replicas}, but there is room for {placed}"
            ))
            .fix(fix)
    }

    fn is_of_workload(&self, pod: &PlacedPod) -> bool {
        let key = &pod.info.key;
        key.namespace == self.info.key.namespace
            && matches!(self.cx.get::<Pod>(&key.namespace, &key.name),
                Ok(Some(pod)) if self.cx.pod_template(&pod).object == self.template.object)
    }

    fn placed(&self, filter: impl Fn(&PlacedPod) -> bool) -> Vec<&PlacedPod> {
        self.cluster
            .placed
            .values()
            .filter(|pod| filter(pod))
            .collect()
    }

    fn selects(&self, selector: &PodSelector, pod: &PlacedPod) -> bool {
        selector.matches(
            &pod.info.key.namespace,
            &pod.info.labels,
            &self.cluster.namespaces,
        )
    }

    fn names(&self, pods: &[&PlacedPod]) -> String {
        let name = |pod: &&PlacedPod| {
            let key = &pod.info.key;
            let name = if key.namespace == self.info.key.namespace {
                key.name.to_string()
            } else {
                key.to_string()
            };
            let state = if pod.info.terminating {
                ", stuck in Terminating"
            } else {
                ""
            };
            format!("pod {name} (on {}{state})", pod.node)
        };
        let names: Vec<String> = pods.iter().map(name).collect();
        enumerate(names.iter().map(String::as_str))
    }
}
