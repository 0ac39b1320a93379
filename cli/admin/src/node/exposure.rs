//! What a host knew: the Secrets and service accounts that its node could read.

use std::collections::BTreeSet;

use api::component::pod_references::references;
use api_typed::storage::claim_key;
use gateway_core::fragment::{self, Fragment};
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Secret, ServiceAccount};
use kubectl::client_config::text_at;
use kubectl::error::{Error, Result};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// What a host knew. It is stored in the cluster, because its Node, server and pods are deleted.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Exposure {
    /// UID of its Node, which tells it from a later host with the same name.
    pub node_uid: Option<String>,
    /// Whether it ran a server.
    pub is_server: bool,
    /// Secrets, and service accounts for which it could get tokens, as `KIND NAMESPACE/NAME`.
    pub objects: BTreeSet<String>,
}

// === impl Exposure ===

impl Exposure {
    /// Adds what the Node authorizer allows because of a pod. `volumes` are all PersistentVolumes.
    pub fn add_pod(&mut self, pod: &Value, volumes: &[PersistentVolume]) {
        let namespace = text_at(pod, "/metadata/namespace");
        for reference in references(pod)
            .iter()
            .filter(|reference| !reference.name.is_empty())
        {
            let key = format!("{namespace}/{}", reference.name);
            match reference.resource {
                Secret::URL_PATH_SEGMENT => self.objects.extend([format!("Secret {key}")]),
                ServiceAccount::URL_PATH_SEGMENT => {
                    self.objects.extend([format!("ServiceAccount {key}")])
                }
                PersistentVolumeClaim::URL_PATH_SEGMENT => self.add_claim(&key, volumes),
                _ => {}
            }
        }
    }

    /// Adds the Secrets that nodes pass to the CSI driver of the volume of the claim `NAMESPACE/NAME`.
    fn add_claim(&mut self, claim: &str, volumes: &[PersistentVolume]) {
        let is_bound = |volume: &&PersistentVolume| {
            claim_key(volume).is_some_and(|key| key.to_string() == claim)
        };
        for csi in volumes
            .iter()
            .filter(is_bound)
            .filter_map(|volume| volume.spec.as_ref()?.csi.as_ref())
        {
            let secrets = [
                &csi.node_stage_secret_ref,
                &csi.node_publish_secret_ref,
                &csi.node_expand_secret_ref,
            ];
            for secret in secrets.into_iter().flatten() {
                self.objects.insert(format!(
                    "Secret {}",
                    key_of(&secret.namespace, &secret.name)
                ));
            }
        }
    }

    /// Adds the Secrets whose TLS keys are in a fragment of the gateway, which all nodes read.
    pub fn add_fragment(&mut self, secret: &Secret) -> Result<()> {
        let Some(json) = secret
            .data
            .as_ref()
            .and_then(|data| data.get(fragment::SECRET_KEY))
        else {
            return Ok(());
        };
        let fragment: Fragment = serde_json::from_slice(&json.0).map_err(|error| {
            let key = key_of(&secret.metadata.namespace, &secret.metadata.name);
            Error::Message(format!(
                "cannot read the Secret {key} of the gateway: {error}; delete it"
            ))
        })?;
        self.objects.extend(
            fragment
                .certificates
                .keys()
                .map(|key| format!("Secret {key}")),
        );
        Ok(())
    }
}

/// Returns `NAMESPACE/NAME`.
fn key_of(namespace: &Option<String>, name: &Option<String>) -> String {
    format!(
        "{}/{}",
        namespace.as_deref().unwrap_or_default(),
        name.as_deref().unwrap_or_default()
    )
}

#[cfg(test)]
mod tests {
    use gateway_core::model::Certificate;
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
        let certificate = Certificate {
            chain_pem: String::new(),
            key_pem: String::new(),
        };
        let certificates = [("blog/tls".to_owned(), certificate)].into();
        let json = ByteString(
            serde_json::to_vec(&Fragment {
                certificates,
                ..Fragment::default()
            })
            .unwrap(),
        );
        let data = [(fragment::SECRET_KEY.to_owned(), json)];

        let mut exposure = Exposure::default();
        exposure.add_pod(&pod, &[volume("data"), volume("other")]);
        exposure
            .add_fragment(&Secret {
                data: Some(data.into()),
                ..Secret::default()
            })
            .unwrap();

        let expected = [
            "Secret blog/tls",
            "Secret csi/data",
            "Secret shop/env",
            "Secret shop/pull",
            "ServiceAccount shop/web",
        ];
        assert_eq!(Vec::from_iter(exposure.objects), expected);
    }
}
