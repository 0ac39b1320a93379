//! Content of a `clusterTrustBundle` source of a projected volume (KEP-3257).

use std::collections::BTreeSet;

use api_typed::component::label_selector;
use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::ClusterTrustBundleProjection;
use pem::{EncodeConfig, LineEnding, Pem};

/// Reason why a source selects no bundle.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TrustBundleError {
    /// No bundle has this name.
    #[error("clustertrustbundle {0:?} not found")]
    NotFound(String),
    /// No bundle has the signer and the labels.
    #[error("combination of signerName and labelSelector matched zero ClusterTrustBundles")]
    NoMatch,
}

/// Returns the certificates of the bundles that a source selects, each once, in PEM format.
///
/// # Errors
/// If it selects no bundle and is not optional.
pub fn trust_anchors<'a>(
    source: &ClusterTrustBundleProjection,
    bundles: impl Iterator<Item = &'a ClusterTrustBundle>,
) -> Result<String, TrustBundleError> {
    let selector = label_selector(source.label_selector.as_ref());
    let is_selected = |bundle: &&ClusterTrustBundle| match source.name {
        Some(_) => bundle.metadata.name == source.name,
        None => {
            bundle.spec.signer_name == source.signer_name
                && selector.matches(&bundle.metadata.labels.as_ref())
        }
    };

    let anchors: BTreeSet<String> = bundles
        .filter(is_selected)
        .flat_map(|bundle| certificates(&bundle.spec.trust_bundle))
        .collect();
    if !anchors.is_empty() || source.optional == Some(true) {
        return Ok(anchors.into_iter().collect());
    }

    match &source.name {
        Some(name) => Err(TrustBundleError::NotFound(name.clone())),
        None => Err(TrustBundleError::NoMatch),
    }
}

/// Returns the certificates of a PEM document that the API server has validated, without headers
/// and comments.
pub(crate) fn certificates(text: &str) -> impl Iterator<Item = String> {
    let format = EncodeConfig::new().set_line_ending(LineEnding::LF);
    // Error ignored: the API server has validated the document.
    let blocks = pem::parse_many(text).unwrap_or_default().into_iter();
    blocks.map(move |block| {
        pem::encode_config(&Pem::new("CERTIFICATE", block.into_contents()), format)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pem(contents: &[&str]) -> String {
        let block = |content| {
            format!("-----BEGIN CERTIFICATE-----\n{content}\n-----END CERTIFICATE-----\n")
        };
        contents.iter().map(block).collect()
    }

    #[test]
    fn bundles_are_selected_by_name_or_by_signer_and_labels() {
        let bundle = |name: &str, signer: &str, contents: &[&str]| {
            let spec = json!({"signerName": signer, "trustBundle": format!("# comment\n{}", pem(contents))});
            serde_json::from_value(
                json!({"metadata": {"name": name, "labels": {"n": name}}, "spec": spec}),
            )
            .unwrap()
        };
        let bundles = [
            bundle("a", "s", &["AAAA"]),
            bundle("b", "s", &["BBBB", "AAAA"]),
            bundle("c", "t", &["CCCC"]),
        ];
        let check = |source: Value, expected: Option<&[&str]>| {
            let found = trust_anchors(
                &serde_json::from_value(source.clone()).unwrap(),
                bundles.iter(),
            );
            assert_eq!(found.ok(), expected.map(pem), "{source}");
        };
        check(json!({"name": "c"}), Some(&["CCCC"]));
        check(json!({"name": "d"}), None);
        check(json!({"name": "d", "optional": true}), Some(&[]));
        check(json!({"signerName": "s"}), None);
        check(
            json!({"signerName": "s", "labelSelector": {}}),
            Some(&["AAAA", "BBBB"]),
        );
        check(
            json!({"signerName": "s", "labelSelector": {"matchLabels": {"n": "a"}}}),
            Some(&["AAAA"]),
        );
    }
}
