//! Refusals by a ResourceQuota.

use api::quantity::{Quantity, QuantityFormat};
use api::quota::{Quota, ResourceList};
use api_typed::component::amounts;
use explain_types::fix::{Fix, Risk, Write};
use explain_types::{Finding, ObjectId};
use k8s_openapi::api::core::v1::{Container, ResourceQuota};

use super::Refusal;
use crate::context::Context;

/// Reason of the finding that a quota has no room.
pub const QUOTA_EXCEEDED: &str = "QuotaExceeded";
/// CPU that is proposed for a container, in millicores.
const PROPOSED_CPU: i64 = 250;
/// Memory that is proposed for a container, in MiB.
const PROPOSED_MEMORY: i64 = 256;
const MIB: i64 = 1 << 20;

/// Returns the finding that a quota has no room; `None` if it has by now.
pub fn exceeded(cx: &Context<'_>, refusal: &Refusal<'_>, name: &str) -> Option<Finding> {
    let id = ObjectId::named::<ResourceQuota>(refusal.namespace, name);
    let mut finding =
        Finding::broken(QUOTA_EXCEEDED, id.clone(), "has no room for them").field("spec.hard");
    let quota = match cx.get_json(&id) {
        Ok(quota) => Quota::of(&quota?),
        Err(_) => return Some(finding.evidence(refusal.message)),
    };
    let requested = refusal
        .between("requested: ", ", used")
        .unwrap_or_default()
        .split(',');
    let requested = requested.filter_map(|item| {
        let (resource, amount) = item.split_once('=')?;
        Some((resource, amount.parse::<Quantity>().ok()?))
    });
    let mut fix = Fix::simulated("raise the quota").risk(Risk::AffectsOthers);
    for (resource, amount) in requested {
        let used = quota.used.get(resource).copied().unwrap_or_default();
        let Some(hard) = quota
            .hard
            .get(resource)
            .filter(|hard| used + amount > **hard)
        else {
            continue;
        };
        finding.evidence.push(format!(
            "{resource}: {used} of {hard} are used, and one more needs {amount}"
        ));
        let all = amount
            .milli_value()
            .saturating_mul(i64::try_from(refusal.count).unwrap_or(1));
        let needed = used + Quantity::from_milli(all, amount.format());
        fix = fix.set(
            id.clone(),
            format!("spec.hard[{resource}]"),
            needed.to_string(),
        );
    }
    for scope in &quota.scopes {
        let (why, advice) = membership(refusal, &scope.name);
        finding.evidence.push(format!(
            "it counts only the scope {}, and {why}",
            scope.name
        ));
        finding = finding.advice(format!("{advice}, so that this quota does not count them"));
    }
    (!fix.writes.is_empty()).then(|| finding.fix(fix))
}

/// Returns why the refused objects are in a scope of the quota, and how they can leave it.
fn membership(refusal: &Refusal<'_>, scope: &str) -> (String, &'static str) {
    let spec = refusal.pod.as_ref().and_then(|(pod, _)| pod.spec.as_ref());
    let class = spec
        .and_then(|spec| spec.priority_class_name.as_deref())
        .filter(|class| !class.is_empty());
    let (why, advice) = match scope {
        "BestEffort" => (
            "the pods have no requests or limits of CPU or memory",
            "set resources.requests of CPU or memory in the template",
        ),
        "NotBestEffort" => (
            "the pods have requests or limits of CPU or memory",
            "if the pods need no guaranteed resources, run them without requests and limits",
        ),
        "Terminating" => (
            "the pods have activeDeadlineSeconds",
            "remove activeDeadlineSeconds from the spec of the pods",
        ),
        "NotTerminating" => (
            "the pods have no activeDeadlineSeconds",
            "if the pods run to completion, set activeDeadlineSeconds in their spec",
        ),
        "CrossNamespacePodAffinity" => (
            "an affinity term of the pods has namespaces or a namespaceSelector",
            "limit the affinity terms to the namespace of the pods",
        ),
        "PriorityClass" => {
            let class = class.map_or("no priorityClassName".to_owned(), |name| {
                format!("the priorityClassName {name}")
            });
            return (
                format!("their template has {class}"),
                "choose another priorityClassName",
            );
        }
        "VolumeAttributesClass" => (
            "it matches the volumeAttributesClassName of the claims",
            "choose another volumeAttributesClassName",
        ),
        _ => ("they match it", "change them"),
    };
    (why.to_owned(), advice)
}

/// Returns the finding that a quota counts a request or limit that containers lack.
pub fn unspecified(cx: &Context<'_>, refusal: &Refusal<'_>, name: &str) -> Finding {
    let id = ObjectId::named::<ResourceQuota>(refusal.namespace, name);
    let missing = refusal.after("must specify ").unwrap_or_default();
    let message = format!("lacks what {id} requires of every container: {missing}");
    let Some((pod, template)) = &refusal.pod else {
        return Finding::broken("QuotaRequires", id, refusal.message);
    };
    let mut finding = Finding::broken("QuotaRequires", template.object.clone(), message);
    let (Some(spec), Ok(Some(quota))) = (&pod.spec, cx.get_json(&id)) else {
        return finding;
    };
    let quota = Quota::of(&quota);
    let init_containers = spec.init_containers.as_deref().unwrap_or_default();
    // A rollout needs room for one more pod.
    let shares = (refusal.count + 1) * (spec.containers.len() + init_containers.len());
    let mut writes = Vec::new();
    let mut values = Vec::new();
    for (counted, names) in missing
        .split("; ")
        .filter_map(|part| part.split_once(" for: "))
    {
        let (list, resource) = counted.split_once('.').unwrap_or(("requests", counted));
        for (field, containers) in [
            ("containers", spec.containers.as_slice()),
            ("initContainers", init_containers),
        ] {
            let lacking = containers
                .iter()
                .enumerate()
                .filter(|(_, container)| names.split(',').any(|name| name == container.name));
            for (index, container) in lacking {
                let path = template.field(&format!("spec.{field}[{index}].resources"));
                let amount = proposal(&quota, container, resource, shares).to_string();
                values.push(format!(
                    "{list}.{resource} of {} to {amount}",
                    container.name
                ));
                writes.push(Write::set(
                    template.object.clone(),
                    format!("{path}.{list}.{resource}"),
                    amount,
                ));
                finding.field = path;
            }
        }
    }
    if writes.is_empty() {
        return finding;
    }
    finding.fix(Fix {
        writes,
        ..Fix::guess(format!("set {}", values.join(", ")))
    })
}

/// Returns an amount of `cpu` or `memory` that fits the quota, and is not below the request of the container.
fn proposal(quota: &Quota, container: &Container, resource: &str, shares: usize) -> Quantity {
    let is_cpu = resource == "cpu";
    let units = |list: &ResourceList, name: &str| {
        list.get(name).map_or(0, |amount| {
            if is_cpu {
                amount.milli_value()
            } else {
                amount.value() / MIB
            }
        })
    };
    let counted = quota
        .hard
        .keys()
        .filter(|name| name.rsplit('.').next() == Some(resource));
    let free = counted
        .map(|name| units(&quota.hard, name).saturating_sub(units(&quota.used, name)))
        .min();
    let share = free.unwrap_or(i64::MAX) / i64::try_from(shares).unwrap_or(1).max(1);
    let amount = if is_cpu {
        Quantity::from_milli(share.clamp(1, PROPOSED_CPU), QuantityFormat::DecimalSi)
    } else {
        Quantity::from_value(
            share.clamp(1, PROPOSED_MEMORY) * MIB,
            QuantityFormat::BinarySi,
        )
    };
    let requests = amounts(
        container
            .resources
            .as_ref()
            .and_then(|resources| resources.requests.as_ref()),
    );
    requests
        .get(resource)
        .map_or(amount, |request| amount.max(*request))
}
