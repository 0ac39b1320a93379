//! Hashes and labels of workload revisions: the ReplicaSets of a Deployment, and ControllerRevisions.

use serde_json::Value;

use crate::names;

/// Label of ReplicaSets and their pods with the hash of the pod template.
pub const POD_TEMPLATE_HASH: &str = "pod-template-hash";
/// Label of ControllerRevisions and their pods with the hash of the revision.
pub const CONTROLLER_REVISION_HASH: &str = "controller-revision-hash";
/// Annotation of Deployments and ReplicaSets with the number of the revision.
pub const DEPLOYMENT_REVISION: &str = "deployment.kubernetes.io/revision";

/// Returns the hash of a pod template or of another part of a workload. It can be part of a name. A different collision
/// count gives a different hash, for when another object has taken the name.
pub fn revision_hash(part: &Value, collision_count: Option<i32>) -> String {
    let mut hasher = Fnv(0x811c_9dc5);
    hash_value(part, &mut hasher);
    if let Some(count) = collision_count {
        hasher.write(&count.to_le_bytes());
    }
    // The letters form no words.
    names::safe_encode(&hasher.finish().to_string())
}

/// 32-bit FNV-1a.
struct Fnv(u32);

impl Fnv {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = (self.0 ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
        }
    }

    /// Similar inputs have similar FNV hashes: this final mix spreads them.
    fn finish(&self) -> u32 {
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 16)).wrapping_mul(0x85eb_ca6b);
        mixed = (mixed ^ (mixed >> 13)).wrapping_mul(0xc2b2_ae35);
        mixed ^ (mixed >> 16)
    }
}

/// Hashes a JSON value with sorted object members.
fn hash_value(value: &Value, hasher: &mut Fnv) {
    match value {
        Value::Object(map) => {
            let mut members: Vec<_> = map.iter().collect();
            members.sort_unstable_by_key(|(name, _)| name.as_str());
            hasher.write(b"{");
            for (name, member) in members {
                hasher.write(name.as_bytes());
                hasher.write(b":");
                hash_value(member, hasher);
            }
            hasher.write(b"}");
        }
        Value::Array(items) => {
            hasher.write(b"[");
            for item in items {
                hash_value(item, hasher);
                hasher.write(b",");
            }
            hasher.write(b"]");
        }
        other => hasher.write(other.to_string().as_bytes()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn hash_depends_on_content_and_collision_count() {
        let hash = |image: &str, count| {
            revision_hash(&json!({"spec": {"image": image, "args": ["a"]}}), count)
        };
        // A different hash for the same template would replace all pods after an upgrade.
        assert_eq!(hash("a", None), "65cb84796c");
        assert_ne!(hash("a", None), hash("b", None));
        assert_ne!(hash("a", None), hash("a", Some(1)));
    }
}
