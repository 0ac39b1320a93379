//! Describes PersistentVolumes, PersistentVolumeClaims and StorageClasses.

use api::component::storage::IS_DEFAULT_CLASS;
use api::json::fields::items;
use api::kinds::{short_access_modes, storage_class_name};
use jiff::Timestamp;
use serde_json::Value;

use super::text::{PrefixWriter, age_of, pairs, plain};
use super::volume;
use crate::client_config::text_at;

/// Writes a PersistentVolume.
pub fn persistent_volume(text: &mut PrefixWriter, volume: &Value, now: Timestamp) {
    let spec = &volume["spec"];
    text.metadata(volume);
    labels_and_finalizers(text, volume);
    text.field(
        0,
        "StorageClass",
        storage_class_name(volume).unwrap_or_default(),
    );
    text.field(0, "Status", status(volume, now));
    let claim = spec.get("claimRef").map(|reference| {
        format!(
            "{}/{}",
            plain(&reference["namespace"]),
            plain(&reference["name"])
        )
    });
    text.field(0, "Claim", claim.unwrap_or_default());
    text.field(
        0,
        "Reclaim Policy",
        text_at(spec, "/persistentVolumeReclaimPolicy"),
    );
    text.field(
        0,
        "Access Modes",
        plain(&short_access_modes(&spec["accessModes"])),
    );
    text.optional(0, "VolumeMode", spec.get("volumeMode").map(plain));
    text.field(0, "Capacity", text_at(spec, "/capacity/storage"));
    match spec.pointer("/nodeAffinity/required/nodeSelectorTerms") {
        None => text.field(0, "Node Affinity", "<none>"),
        Some(terms) => {
            text.field(0, "Node Affinity", "");
            text.field(1, "Required Terms", "");
            write_terms(text, 2, terms, "matchExpressions");
        }
    }
    text.field(0, "Message", text_at(volume, "/status/message"));
    text.line(0, "Source:");
    volume::write_persistent_source(text, spec);
}

/// Writes a PersistentVolumeClaim. `pods` are the pods in its namespace.
pub fn claim(text: &mut PrefixWriter, claim: &Value, pods: &[Value], now: Timestamp) {
    let spec = &claim["spec"];
    text.metadata(claim);
    text.field(
        0,
        "StorageClass",
        storage_class_name(claim).unwrap_or_default(),
    );
    text.field(0, "Status", status(claim, now));
    text.field(0, "Volume", text_at(spec, "/volumeName"));
    labels_and_finalizers(text, claim);
    text.field(0, "Capacity", text_at(claim, "/status/capacity/storage"));
    text.field(
        0,
        "Access Modes",
        plain(&short_access_modes(&claim["status"]["accessModes"])),
    );
    text.optional(0, "VolumeMode", spec.get("volumeMode").map(plain));
    if let Some(source) = spec.get("dataSource") {
        text.line(0, "DataSource:");
        for (title, field) in [("APIGroup", "apiGroup"), ("Kind", "kind"), ("Name", "name")] {
            text.optional(
                1,
                title,
                source
                    .get(field)
                    .filter(|value| !value.is_null())
                    .map(plain),
            );
        }
    }
    let uses_claim = |pod: &&Value| {
        items(&pod["spec"]["volumes"])
            .iter()
            .any(|volume| volume["persistentVolumeClaim"]["claimName"] == claim["metadata"]["name"])
            || super::owned_by(claim, pod)
    };
    let users: Vec<String> = pods
        .iter()
        .filter(uses_claim)
        .map(|pod| plain(&pod["metadata"]["name"]))
        .collect();
    text.lines(0, "Used By", &users);
    text.timed_conditions(
        claim,
        "LastProbeTime",
        "lastProbeTime",
        "0001-01-01T00:00:00Z",
    );
}

/// Writes a StorageClass.
pub fn class(text: &mut PrefixWriter, class: &Value) {
    let annotations = &class["metadata"]["annotations"];
    let is_default = IS_DEFAULT_CLASS
        .iter()
        .any(|key| annotations[*key] == "true");
    text.metadata(class);
    text.field(0, "IsDefaultClass", if is_default { "Yes" } else { "No" });
    text.field_or_none(0, "Annotations", &pairs(Some(annotations), "=").join(","));
    text.field(0, "Provisioner", text_at(class, "/provisioner"));
    text.field_or_none(
        0,
        "Parameters",
        &pairs(class.get("parameters"), "=").join(","),
    );
    let expansion = class["allowVolumeExpansion"].as_bool();
    let allows_expansion = expansion.map_or(
        "<unset>",
        |is_allowed| if is_allowed { "True" } else { "False" },
    );
    text.field(0, "AllowVolumeExpansion", allows_expansion);
    text.line(
        0,
        if class["mountOptions"][0].is_null() {
            "MountOptions:\t<none>"
        } else {
            "MountOptions:"
        },
    );
    items(&class["mountOptions"])
        .iter()
        .for_each(|option| text.line(1, plain(option)));
    text.optional(0, "ReclaimPolicy", class.get("reclaimPolicy").map(plain));
    text.optional(
        0,
        "VolumeBindingMode",
        class.get("volumeBindingMode").map(plain),
    );
    if let Some(terms) = class.get("allowedTopologies") {
        text.field(0, "AllowedTopologies", "");
        write_terms(text, 1, terms, "matchLabelExpressions");
    }
}

fn labels_and_finalizers(text: &mut PrefixWriter, object: &Value) {
    text.labels_and_annotations(object);
    text.field(
        0,
        "Finalizers",
        bracketed(&object["metadata"]["finalizers"], " "),
    );
}

fn status(object: &Value, now: Timestamp) -> String {
    match text_at(object, "/metadata/deletionTimestamp") {
        "" => text_at(object, "/status/phase").to_owned(),
        since => format!("Terminating (lasts {})", age_of(since, now)),
    }
}

/// Writes the terms of a node selector or a topology, whose requirements are in `field`.
fn write_terms(text: &mut PrefixWriter, level: usize, terms: &Value, field: &str) {
    let show = |requirement: &Value| {
        let operator = requirement["operator"]
            .as_str()
            .unwrap_or("In")
            .to_lowercase();
        let values = requirement
            .get("values")
            .map(|values| format!(" {}", bracketed(values, ", ")));
        format!(
            "{} {operator}{}",
            plain(&requirement["key"]),
            values.unwrap_or_default()
        )
    };
    for (index, term) in items(terms).iter().enumerate() {
        let requirements = items(&term[field]).iter().map(show).collect::<Vec<_>>();
        text.lines(level, &format!("Term {index}"), &requirements);
    }
}

fn bracketed(list: &Value, separator: &str) -> String {
    format!(
        "[{}]",
        items(list)
            .iter()
            .map(plain)
            .collect::<Vec<_>>()
            .join(separator)
    )
}
