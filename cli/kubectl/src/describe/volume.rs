//! Describes the volumes of a pod, and the sources of PersistentVolumes.

use api::json::fields::{entries, items, number_at};
use serde_json::Value;

use super::text::{PrefixWriter, pairs, plain_or};
use crate::client_config::text_at;

/// Writes all volumes.
pub fn write_all(text: &mut PrefixWriter, volumes: Option<&Value>, level: usize) {
    let Some(volumes) = volumes
        .and_then(Value::as_array)
        .filter(|volumes| !volumes.is_empty())
    else {
        return text.field(level, "Volumes", "<none>");
    };
    text.line(level, "Volumes:");
    for volume in volumes {
        let indent = if level > 0 { " " } else { "" };
        text.line(1, format!("{indent}{}:", text_at(volume, "/name")));
        write(text, volume, 2);
    }
}

/// Writes the source in the spec of a PersistentVolume.
pub fn write_persistent_source(text: &mut PrefixWriter, spec: &Value) {
    if let Some(source) = spec.get("csi") {
        text.field(
            2,
            "Type",
            "CSI (a Container Storage Interface (CSI) volume source)",
        );
        text.field(2, "Driver", text_at(source, "/driver"));
        text.field(2, "FSType", text_at(source, "/fsType"));
        text.field(2, "VolumeHandle", text_at(source, "/volumeHandle"));
        text.field(2, "ReadOnly", source["readOnly"] == true);
        // kubectl indents these values.
        let attributes = pairs(source.get("volumeAttributes"), "=");
        let attributes: Vec<String> = attributes
            .iter()
            .map(|pair| format!("    {pair}"))
            .collect();
        text.lines(2, "VolumeAttributes", &attributes);
    } else if let Some(source) = spec.get("local") {
        text.field(
            2,
            "Type",
            "LocalVolume (a persistent volume backed by local storage on a node)",
        );
        text.field(2, "Path", text_at(source, "/path"));
    } else if spec.get("hostPath").or(spec.get("nfs")).is_some() {
        write(text, spec, 2);
    } else {
        text.line(1, "<unknown>");
    }
}

fn write(text: &mut PrefixWriter, volume: &Value, level: usize) {
    let optional = |source: &Value| {
        source
            .get("optional")
            .and_then(Value::as_bool)
            .unwrap_or(false)
    };
    if let Some(source) = volume.get("emptyDir") {
        text.field(
            level,
            "Type",
            "EmptyDir (a temporary directory that shares a pod's lifetime)",
        );
        text.field(level, "Medium", text_at(source, "/medium"));
        text.field(
            level,
            "SizeLimit",
            plain_or(&source["sizeLimit"], "<unset>"),
        );
    } else if let Some(source) = volume.get("hostPath") {
        text.field(level, "Type", "HostPath (bare host directory volume)");
        text.field(level, "Path", text_at(source, "/path"));
        text.field(level, "HostPathType", text_at(source, "/type"));
    } else if let Some(source) = volume.get("nfs") {
        text.field(
            level,
            "Type",
            "NFS (an NFS mount that lasts the lifetime of a pod)",
        );
        text.field(level, "Server", text_at(source, "/server"));
        text.field(level, "Path", text_at(source, "/path"));
        text.field(level, "ReadOnly", source["readOnly"] == true);
    } else if let Some(source) = volume.get("configMap") {
        text.field(
            level,
            "Type",
            "ConfigMap (a volume populated by a ConfigMap)",
        );
        text.field(level, "Name", text_at(source, "/name"));
        text.field(level, "Optional", optional(source));
    } else if let Some(source) = volume.get("secret") {
        text.field(level, "Type", "Secret (a volume populated by a Secret)");
        text.field(level, "SecretName", text_at(source, "/secretName"));
        text.field(level, "Optional", optional(source));
    } else if let Some(source) = volume.get("downwardAPI") {
        text.field(
            level,
            "Type",
            "DownwardAPI (a volume populated by information about the pod)",
        );
        text.line(level, "Items:");
        for item in items(&source["items"]) {
            let row = format!(
                "{} -> {}",
                text_at(item, "/fieldRef/fieldPath"),
                text_at(item, "/path")
            );
            text.line(level + 1, row);
        }
    } else if let Some(source) = volume.get("persistentVolumeClaim") {
        let description =
            "PersistentVolumeClaim (a reference to a PersistentVolumeClaim in the same namespace)";
        text.field(level, "Type", description);
        text.field(level, "ClaimName", text_at(source, "/claimName"));
        text.field(
            level,
            "ReadOnly",
            source
                .get("readOnly")
                .and_then(Value::as_bool)
                .unwrap_or(false),
        );
    } else if let Some(source) = volume.get("projected") {
        text.field(
            level,
            "Type",
            "Projected (a volume that contains injected data from multiple sources)",
        );
        for source in items(&source["sources"]) {
            if let Some(source) = source.get("serviceAccountToken") {
                text.field(
                    level,
                    "TokenExpirationSeconds",
                    number_at(source, "/expirationSeconds"),
                );
            } else if let Some(source) = source.get("configMap") {
                text.field(level, "ConfigMapName", text_at(source, "/name"));
                text.field(level, "Optional", optional(source));
            } else if let Some(source) = source.get("secret") {
                text.field(level, "SecretName", text_at(source, "/name"));
                text.field(level, "Optional", optional(source));
            } else if source.get("downwardAPI").is_some() {
                text.field(level, "DownwardAPI", true);
            }
        }
    } else {
        let kind = entries(volume)
            .map(|(name, _)| name)
            .find(|name| *name != "name");
        text.field(level, "Type", kind.unwrap_or("<unknown>"));
    }
}
