//! Claims without a volume: why none is bound or provisioned.

use std::sync::Arc;

use api::component::storage::PROVISIONED_BY;
use api_typed::local_volume::{self, DRIVER, Placement, Unsupported};
use api_typed::object::Object as _;
use api_typed::pod::{is_terminal, node_name};
use api_typed::storage::{
    Mismatch, capacity_bytes, check_match, claim_access_modes, claim_class, claim_key, claim_ref,
    default_class, find_class, is_released, is_reserved_for, reclaim_policy, requested_bytes,
    selected_node, volume_access_modes, volume_class, volume_name, waits_for_first_consumer,
};
use explain_types::fix::{Fix, Risk, Write};
use explain_types::{Finding, ObjectId, Verdict};
use jiff::SignedDuration;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::{CSIDriver, StorageClass};
use serde_json::{Value, json};

use super::{last_warning, size, users};
use crate::context::{Context, ExplainResult};
use crate::kinds::scheduling::{change, enumerate};
use crate::near_match::closest;
use crate::view::Unreadable;

/// Time in which a provisioner that runs reacts to a claim.
const FIRST_ATTEMPT: SignedDuration = SignedDuration::from_secs(4);
/// Time in which a volume is expected to be provisioned.
const PROVISIONING: SignedDuration = SignedDuration::from_secs(180);
/// Maximum number of volumes that are described.
const MAX_VOLUMES: usize = 3;
const CLASS_FIELD: &str = "spec.storageClassName";

/// Claim without a volume, and what it can get one from.
struct Unbound<'a> {
    cx: &'a Context<'a>,
    claim: &'a PersistentVolumeClaim,
    classes: Vec<Arc<StorageClass>>,
    volumes: &'a [Arc<PersistentVolume>],
    /// Pods that name the claim and have not ended.
    pods: Vec<Arc<Pod>>,
}

/// All volumes of the cluster.
struct Volumes(Result<Vec<Arc<PersistentVolume>>, Unreadable>);

pub(super) fn explain(cx: &Context<'_>, claim: &PersistentVolumeClaim) -> ExplainResult {
    let volumes = cx.cached("", || Volumes(cx.list("")));
    let (classes, volumes) = match (cx.list::<StorageClass>(""), &volumes.0) {
        (Ok(classes), Ok(volumes)) => (classes, volumes),
        (Err(error), _) => return reported(cx, claim).ok_or(error),
        (_, Err(error)) => return reported(cx, claim).ok_or_else(|| error.clone()),
    };
    let mut pods = users(cx, claim)?;
    pods.retain(|pod| !is_terminal(pod));
    let unbound = Unbound {
        cx,
        claim,
        classes,
        volumes,
        pods,
    };
    Ok(unbound.finding().into_iter().collect())
}

/// Returns the finding that the built-in provisioner refuses a class.
pub fn class_problem(class: &StorageClass) -> Option<Finding> {
    if class.provisioner != DRIVER {
        return None;
    }

    let error = local_volume::check_class(class).err()?;
    let field = if matches!(error, Unsupported::ImmediateBinding(_)) {
        "volumeBindingMode"
    } else {
        "parameters"
    };
    let finding = Finding::broken(
        "UnsupportedClass",
        ObjectId::of(class),
        "cannot provision volumes",
    );
    let advice = format!("correct {field}, and create the class again");
    Some(
        finding
            .field(field)
            .evidence(error.to_string())
            .advice(advice),
    )
}

/// Returns what the controllers have reported, for a caller who may not read classes and volumes.
fn reported(cx: &Context<'_>, claim: &PersistentVolumeClaim) -> Option<Vec<Finding>> {
    let reasons = ["ProvisioningFailed", "VolumeMismatch", "FailedBinding"];
    let warning = reasons
        .into_iter()
        .find_map(|reason| last_warning(cx, claim, reason))?;
    Some(vec![
        Finding::broken("NotBound", ObjectId::of(claim), "is not bound to a volume")
            .evidence(warning),
    ])
}

// === impl Unbound ===

impl Unbound<'_> {
    /// Returns `None` if the claim only waits for the scheduler.
    fn finding(&self) -> Option<Finding> {
        if let Some(name) = volume_name(self.claim) {
            return Some(self.requested_volume(name));
        }
        let name = claim_class(self.claim);
        let class = match name {
            Some(name) => find_class(name, self.classes.iter().map(AsRef::as_ref)),
            None => self.default_class(),
        };
        let is_delayed =
            class.is_some_and(waits_for_first_consumer) && selected_node(self.claim).is_none();
        let is_free = |volume: &PersistentVolume| {
            claim_ref(volume).is_none() || is_reserved_for(volume, self.claim)
        };
        let volume = self
            .volumes
            .iter()
            .find(|volume| is_free(volume) && check_match(volume, self.claim).is_ok());
        let provisions = class.filter(|class| !class.provisioner.starts_with("kubernetes.io/"));
        match (volume, provisions) {
            (Some(volume), _) if !is_delayed || claim_ref(volume).is_some() => {
                Some(self.binding(volume))
            }
            (Some(_), _) => self.scheduler_bypassed(),
            (None, Some(class)) => self.unsupported(class).or_else(|| {
                if is_delayed {
                    self.scheduler_bypassed()
                } else {
                    Some(self.provisioning(class))
                }
            }),
            (None, None) => Some(self.no_volume(class)),
        }
    }

    fn requested_volume(&self, name: &str) -> Finding {
        let message = format!("cannot be bound to the volume {name}");
        let finding = self.broken("VolumeNotUsable", "spec.volumeName", message);
        let Some(volume) = self.volumes.iter().find(|volume| volume.name() == name) else {
            return finding.because([self
                .cx
                .not_found(&ObjectId::named::<PersistentVolume>("", name))]);
        };
        match (claim_key(volume), check_match(volume, self.claim)) {
            _ if is_reserved_for(volume, self.claim) => self.binding(volume),
            (None, Ok(())) => self.binding(volume),
            (Some(_), _) if is_released(volume) => finding.because([self.released(volume)]),
            (Some(owner), _) => finding.evidence(format!("it belongs to the claim {owner}")),
            (None, Err(mismatch)) => {
                let finding = finding
                    .field(field_of(mismatch))
                    .evidence(self.describe(volume, mismatch));
                finding.optional_fix(self.adapt_to(volume, mismatch))
            }
        }
    }

    /// Explains a claim for which nothing provisions, and that no volume satisfies.
    fn no_volume(&self, class: Option<&StorageClass>) -> Finding {
        let name = claim_class(self.claim).unwrap_or_default();
        let of_class = |volume: &&PersistentVolume| volume_class(volume) == name;
        let mut volumes: Vec<&PersistentVolume> = self
            .volumes
            .iter()
            .map(AsRef::as_ref)
            .filter(of_class)
            .collect();
        // The volume of an earlier claim with this name is the one that is meant.
        volumes.sort_by_key(|volume| {
            (
                claim_key(volume) != Some(self.claim.key()),
                claim_ref(volume).is_some(),
            )
        });
        if let Some(volume) = volumes
            .iter()
            .find(|volume| is_released(volume) && check_match(volume, self.claim).is_ok())
        {
            return self
                .broken("NoVolume", "", "finds no available volume")
                .because([self.released(volume)]);
        }
        let Some(first) = volumes.first() else {
            return self.no_class(name, class);
        };
        let mismatch = check_match(first, self.claim).err();
        let message = format!(
            "matches none of the {} volumes of its class, and nothing provisions one",
            volumes.len()
        );
        let mut finding = self.broken(
            "NoMatchingVolume",
            mismatch.map_or(CLASS_FIELD, field_of),
            message,
        );
        for volume in volumes.iter().take(MAX_VOLUMES) {
            finding
                .evidence
                .push(match (check_match(volume, self.claim), claim_key(volume)) {
                    (Ok(()), Some(owner)) => {
                        format!("volume {} belongs to the claim {owner}", volume.name())
                    }
                    (Ok(()), None) => continue,
                    (Err(mismatch), _) => self.describe(volume, mismatch),
                });
        }
        let adapt = match mismatch {
            Some(mismatch) if claim_ref(first).is_none() => self.adapt_to(first, mismatch),
            _ => None,
        };
        finding
            .optional_fix(adapt)
            .advice("create a PersistentVolume that satisfies the claim")
    }

    /// Explains a claim whose class has neither a provisioner nor volumes.
    fn no_class(&self, name: &str, class: Option<&StorageClass>) -> Finding {
        let (reason, message) = match (class, claim_class(self.claim)) {
            (Some(class), _) => (
                "NoProvisioner",
                format!(
                    "has the StorageClass {name}, which has no volumes, and whose provisioner {} creates none",
                    class.provisioner
                ),
            ),
            (None, None) => (
                "NoDefaultClass",
                "names no StorageClass, and none is the default".to_owned(),
            ),
            (None, Some("")) => (
                "NoVolume",
                "asks for a volume without a StorageClass, and there is none".to_owned(),
            ),
            (None, Some(_)) => (
                "ClassNotFound",
                format!("asks for the StorageClass {name}, which does not exist"),
            ),
        };
        let names = || self.classes.iter().map(|class| class.name());
        let mut finding = self.broken(reason, CLASS_FIELD, message);
        if !self.classes.is_empty() {
            finding = finding.evidence(format!(
                "the cluster has these StorageClasses: {}",
                enumerate(names())
            ));
        }
        let is_selected = |volume: &&Arc<PersistentVolume>| {
            is_near(volume_class(volume), name) && claim_ref(volume).is_none()
        };
        if let Some(volume) = self.volumes.iter().find(is_selected) {
            finding = finding.evidence(self.describe(volume, Mismatch::StorageClass));
            return finding.optional_fix(self.adapt_to(volume, Mismatch::StorageClass));
        }
        let similar = if class.is_none() {
            closest(name, names())
        } else {
            None
        };
        let only = if self.classes.len() == 1 {
            names().next()
        } else {
            None
        };
        let meant = similar
            .or(self.default_class().map(|class| class.name()))
            .or(only)
            .filter(|meant| *meant != name);
        finding.optional_fix(meant.map(|meant| self.use_class(meant)))
    }

    fn unsupported(&self, class: &StorageClass) -> Option<Finding> {
        if let Some(cause) = class_problem(class) {
            return Some(
                self.broken("ClassNotUsable", CLASS_FIELD, "gets no volume")
                    .because([cause]),
            );
        }
        if class.provisioner != DRIVER {
            return None;
        }

        let error = local_volume::check_claim(self.claim).err()?;
        let field = if error == Unsupported::Selector {
            "selector"
        } else {
            "volumeAttributesClassName"
        };
        let finding = self.broken(
            "UnsupportedClaim",
            &format!("spec.{field}"),
            "gets no local volume",
        );
        let fix = self.recreate(&format!("without {field}"), field, Value::Null);
        Some(finding.evidence(error.to_string()).fix(fix))
    }

    /// Explains a claim that has been passed to its provisioner.
    fn provisioning(&self, class: &StorageClass) -> Finding {
        let id = ObjectId::of(self.claim);
        let provisioner = &class.provisioner;
        let node = selected_node(self.claim)
            .map(|node| self.cx.node_causes(node))
            .unwrap_or_default();
        if Verdict::of(&node) == Verdict::Broken {
            return self
                .broken(
                    "NodeCannotProvision",
                    "",
                    "waits for its node to create the volume",
                )
                .because(node);
        }
        // After a failure on one node, the built-in provisioner tries another.
        let is_retry = Placement::of(self.claim).is_some();
        if let Some(failure) = last_warning(self.cx, self.claim, "ProvisioningFailed")
            && !is_retry
        {
            // The binder writes this one for a claim that was created before its class.
            if !failure.starts_with("storageclass.storage.k8s.io") {
                return self
                    .broken(
                        "ProvisioningFailed",
                        "",
                        format!("gets no volume from {provisioner}"),
                    )
                    .evidence(failure);
            }
        }
        let pod_times = self.pods.iter().map(|pod| pod.creation_timestamp());
        let created = self.claim.creation_timestamp();
        let waiting_since = match pod_times.min() {
            Some(first_pod) if waits_for_first_consumer(class) => first_pod.max(created),
            _ => created,
        };
        let age = self.cx.age(waiting_since);
        if age >= FIRST_ATTEMPT && !self.is_installed(provisioner) {
            let message = format!(
                "has the StorageClass {}, whose provisioner {provisioner} does not seem to be installed",
                class.name()
            );
            let default = self
                .default_class()
                .filter(|default| default.provisioner != *provisioner);
            let finding = self.broken("ProvisionerNotInstalled", CLASS_FIELD, message).evidence(
                "it has no CSIDriver, has not reacted to the claim, and has created no other volume",
            );
            let fix = default.map(|default| self.use_class(default.name()));
            return finding
                .optional_fix(fix)
                .advice(format!("install {provisioner}"));
        }
        if age < PROVISIONING {
            let message = format!("waits for {provisioner} to create its volume");
            return Finding::starting("Provisioning", id, message);
        }
        let message = format!("has no volume yet, and {provisioner} has reported no error");
        Finding::unknown("NotProvisioned", id, message).fix(Fix::guess(format!(
            "check that {provisioner} runs, and read its log"
        )))
    }

    /// Whether there is a sign of a provisioner. If that cannot be checked, it counts as installed.
    fn is_installed(&self, provisioner: &str) -> bool {
        provisioner == DRIVER
            || !matches!(self.cx.get::<CSIDriver>("", provisioner), Ok(None))
            || self
                .volumes
                .iter()
                .any(|volume| volume.annotation(PROVISIONED_BY) == Some(provisioner))
            || self.cx.events(self.claim).ok().is_none_or(|events| {
                events
                    .iter()
                    .any(|event| event.reason.as_deref() == Some("Provisioning"))
            })
    }

    /// Returns the finding that no scheduler will select a node, because all pods of the claim name their own.
    fn scheduler_bypassed(&self) -> Option<Finding> {
        if self.pods.iter().any(|pod| node_name(pod).is_none()) {
            return None;
        }

        let pod = self.pods.first()?;
        let node = node_name(pod)?;
        let template = self.cx.pod_template(pod);
        let mut fix = change(
            &template,
            &format!("select {node} with a nodeSelector instead"),
            "spec.nodeName",
            None,
        );
        if !fix.writes.is_empty() {
            let field = template.field("spec.nodeSelector[kubernetes.io/hostname]");
            fix = fix.write(Write::set(template.object.clone(), field, node));
        }
        let message = "names its node, so the scheduler never sees the pod";
        let cause = Finding::broken("SchedulerBypassed", template.object.clone(), message)
            .field(template.field("spec.nodeName"))
            .fix(fix);
        let message = "is only bound when the scheduler selects a node (WaitForFirstConsumer)";
        Some(self.broken("NoNodeSelected", "", message).because([cause]))
    }

    fn released(&self, volume: &PersistentVolume) -> Finding {
        let previous = claim_key(volume);
        let name = previous
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default();
        let message =
            format!("is Released: it still refers to the deleted claim {name}, and keeps its data");
        let finding =
            Finding::broken("Released", ObjectId::of(volume), message).field("spec.claimRef");
        if reclaim_policy(volume) == "Delete" {
            return finding.evidence("its reclaim policy is Delete, so it is about to be deleted");
        }
        // Without a `claimRef`, any other claim could get the data.
        let reference = json!({"namespace": self.claim.namespace(), "name": self.claim.name()});
        let fix = Fix::simulated("reserve the volume with its data for the claim");
        let is_own =
            previous.is_some_and(|previous| &*previous.namespace == self.claim.namespace());
        finding.fix_field(
            if is_own {
                fix
            } else {
                fix.risk(Risk::WeakensSecurity)
            },
            reference,
        )
    }

    fn describe(&self, volume: &PersistentVolume, mismatch: Mismatch) -> String {
        let (offered, wanted) = match mismatch {
            Mismatch::TooSmall => (
                size(capacity_bytes(volume)),
                size(requested_bytes(self.claim)),
            ),
            Mismatch::AccessMode => (
                volume_access_modes(volume).join(", "),
                claim_access_modes(self.claim).join(", "),
            ),
            Mismatch::StorageClass => (
                format!("the class {:?}", volume_class(volume)),
                format!("{:?}", claim_class(self.claim).unwrap_or_default()),
            ),
            _ => return format!("volume {}: {mismatch}", volume.name()),
        };
        format!(
            "volume {} has {offered}, but the claim asks for {wanted}",
            volume.name()
        )
    }

    /// Returns the fix that makes the claim ask for what a volume has.
    fn adapt_to(&self, volume: &PersistentVolume, mismatch: Mismatch) -> Option<Fix> {
        let spec = volume.spec.as_ref()?;
        let (field, value) = match mismatch {
            Mismatch::TooSmall => ("resources", json!({"requests": spec.capacity})),
            Mismatch::AccessMode => ("accessModes", json!(spec.access_modes)),
            Mismatch::StorageClass => ("storageClassName", json!(volume_class(volume))),
            _ => return None,
        };
        Some(self.recreate(
            &format!("with the {field} of the volume {}", volume.name()),
            field,
            value,
        ))
    }

    fn use_class(&self, class: &str) -> Fix {
        if claim_class(self.claim).is_none() {
            let write = Write::set(ObjectId::of(self.claim), CLASS_FIELD, class);
            return Fix::simulated(format!("use the StorageClass {class}")).write(write);
        }
        self.recreate(
            &format!("with the StorageClass {class}"),
            "storageClassName",
            class.into(),
        )
    }

    /// Returns the fix that replaces the claim by one with another field of its spec, which is immutable.
    fn recreate(&self, how: &str, field: &str, value: Value) -> Fix {
        let is_generated = |pod: &Arc<Pod>| {
            pod.controller()
                .is_some_and(|owner| owner.kind == "StatefulSet")
                && self.claim.name().ends_with(pod.name())
        };
        if self.claim.controller().is_some() || self.pods.iter().any(is_generated) {
            return Fix::guess(format!(
                "create the workload again, with a claim template {how}, and delete this claim"
            ));
        }
        let mut spec = json!(self.claim.spec);
        if let Some(fields) = spec.as_object_mut() {
            fields.insert(field.to_owned(), value);
            fields.retain(|_, value| !value.is_null());
        }
        // Annotations of Kubernetes record the state of the binding, and the previous spec.
        let mut annotations = self.claim.metadata.annotations.clone().unwrap_or_default();
        annotations.retain(|key, _| !key.contains("kubernetes.io/"));
        let metadata = json!({"labels": self.claim.metadata.labels.clone().unwrap_or_default(), "annotations": annotations});
        let id = ObjectId::of(self.claim);
        Fix::simulated(format!("create the claim again {how}; it has no data yet"))
            .write(Write::delete(id.clone()))
            .write(Write::create(
                id,
                json!({"metadata": metadata, "spec": spec}),
            ))
    }

    fn binding(&self, volume: &PersistentVolume) -> Finding {
        let message = format!("is being bound to the volume {}", volume.name());
        Finding::starting("Binding", ObjectId::of(self.claim), message)
    }

    fn default_class(&self) -> Option<&StorageClass> {
        default_class(self.classes.iter().map(AsRef::as_ref))
    }

    fn broken(&self, reason: &str, field: &str, message: impl Into<String>) -> Finding {
        Finding::broken(reason, ObjectId::of(self.claim), message).field(field)
    }
}

/// Whether the class of a volume is probably the one that a claim means. A claim without a class may mean any.
fn is_near(of_volume: &str, of_claim: &str) -> bool {
    of_claim.is_empty() || closest(of_claim, [of_volume]).is_some()
}

fn field_of(mismatch: Mismatch) -> &'static str {
    match mismatch {
        Mismatch::Terminating | Mismatch::StorageClass => CLASS_FIELD,
        Mismatch::TooSmall => "spec.resources.requests.storage",
        Mismatch::AttributesClass => "spec.volumeAttributesClassName",
        Mismatch::VolumeMode => "spec.volumeMode",
        Mismatch::AccessMode => "spec.accessModes",
        Mismatch::Selector => "spec.selector",
    }
}
