//! What a host knew: the Secrets and service accounts that its node could read, and the keys of its server.

use std::collections::{BTreeMap, BTreeSet};

use api::component::pod_references::references;
use api_typed::storage::claim_ref;
use gateway_core::fragment;
use k8s_openapi::api::core::v1::{PersistentVolume, Secret};
use kubectl::client_config::text_at;
use kubectl::error::{Error, Result};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// What a host knew. It is stored in the cluster, because its Node, server and pods are deleted.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Exposure {
    /// UID of its Node, which tells it from a later host with the same name.
    pub node_uid: Option<String>,
    /// IDs of the keys that its server had. Empty for a host without a server.
    pub keys: Vec<String>,
    /// Secrets, as `NAMESPACE/NAME`.
    pub secrets: BTreeSet<String>,
    /// Service accounts for which it could get tokens, as `NAMESPACE/NAME`.
    pub service_accounts: BTreeSet<String>,
}

/// Part of a fragment of the gateway that names Secrets.
#[derive(Deserialize)]
struct FragmentCertificates {
    #[serde(default)]
    certificates: BTreeMap<String, IgnoredAny>,
}

// === impl Exposure ===

impl Exposure {
    /// Whether the host ran a server.
    pub fn is_server(&self) -> bool {
        !self.keys.is_empty()
    }

    /// Adds what the Node authorizer allows because of a pod. `volumes` are all PersistentVolumes.
    pub fn add_pod(&mut self, pod: &Value, volumes: &[PersistentVolume]) {
        let namespace = text_at(pod, "/metadata/namespace");
        for reference in references(pod).iter().filter(|it| !it.name.is_empty()) {
            let key = format!("{namespace}/{}", reference.name);
            match reference.resource {
                "secrets" => self.secrets.extend([key]),
                "serviceaccounts" => self.service_accounts.extend([key]),
                "persistentvolumeclaims" => self.add_claim(&key, volumes),
                _ => {}
            }
        }
    }

    /// Adds the Secrets that nodes pass to the CSI driver of the volume of the claim `NAMESPACE/NAME`.
    fn add_claim(&mut self, claim: &str, volumes: &[PersistentVolume]) {
        let is_bound = |volume: &&PersistentVolume| {
            claim_ref(volume).is_some_and(|it| key_of(&it.namespace, &it.name) == claim)
        };
        for csi in volumes.iter().filter(is_bound).filter_map(|it| it.spec.as_ref()?.csi.as_ref()) {
            let secrets =
                [&csi.node_stage_secret_ref, &csi.node_publish_secret_ref, &csi.node_expand_secret_ref];
            self.secrets.extend(secrets.into_iter().flatten().map(|it| key_of(&it.namespace, &it.name)));
        }
    }

    /// Adds the Secrets whose TLS keys are in a fragment of the gateway, which all nodes read.
    pub fn add_fragment(&mut self, secret: &Secret) -> Result<()> {
        let Some(json) = secret.data.as_ref().and_then(|data| data.get(fragment::SECRET_KEY)) else {
            return Ok(());
        };
        let fragment: FragmentCertificates = serde_json::from_slice(&json.0).map_err(|error| {
            let key = key_of(&secret.metadata.namespace, &secret.metadata.name);
            Error::Message(format!("cannot read the Secret {key} of the gateway: {error}; delete it"))
        })?;
        self.secrets.extend(fragment.certificates.into_keys());
        Ok(())
    }

    /// Returns a line for each Secret and service account.
    pub fn lines(&self) -> Vec<String> {
        let secrets = self.secrets.iter().map(|key| format!("exposed: Secret {key}"));
        let accounts = self.service_accounts.iter().map(|key| format!("exposed: ServiceAccount {key}"));
        secrets.chain(accounts).collect()
    }
}

/// Returns `NAMESPACE/NAME`.
pub fn key_of(namespace: &Option<String>, name: &Option<String>) -> String {
    format!("{}/{}", namespace.as_deref().unwrap_or_default(), name.as_deref().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn secrets_of_pods_volumes_and_the_gateway_are_exposed() {
        let volume = |claim: &str| -> PersistentVolume {
            let secret = json!({"namespace": "csi", "name": claim});
            let csi = json!({"driver": "d", "volumeHandle": "h", "nodeStageSecretRef": secret});
            let spec = json!({"claimRef": {"namespace": "shop", "name": claim}, "csi": csi});
            from_value(json!({"metadata": {}, "spec": spec})).unwrap()
        };
        let pod = json!({"metadata": {"namespace": "shop"}, "spec": {
            "serviceAccountName": "web",
            "imagePullSecrets": [{"name": "pull"}],
            "containers": [{"envFrom": [{"secretRef": {"name": "env"}}, {"configMapRef": {"name": "plain"}}]}],
            "volumes": [{"persistentVolumeClaim": {"claimName": "data"}}],
        }});
        let json = ByteString(br#"{"certificates": {"blog/tls": {}}}"#.to_vec());
        let data = [(fragment::SECRET_KEY.to_owned(), json)];

        let mut exposure = Exposure::default();
        exposure.add_pod(&pod, &[volume("data"), volume("other")]);
        exposure.add_fragment(&Secret { data: Some(data.into()), ..Secret::default() }).unwrap();

        let expected = [
            "exposed: Secret blog/tls",
            "exposed: Secret csi/data",
            "exposed: Secret shop/env",
            "exposed: Secret shop/pull",
            "exposed: ServiceAccount shop/web",
        ];
        assert_eq!(exposure.lines(), expected);
    }
}
