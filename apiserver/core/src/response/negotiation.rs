//! Content negotiation: chooses the form and encoding of a response from the `Accept` header.

use api::registry::{Resource, ResourceVerb};
use api::schema;
use http::HeaderMap;

use crate::errors::{self, ApiError};

/// Form of a response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OutputForm {
    /// The objects themselves.
    #[default]
    Plain,
    /// A table for display.
    Table,
    /// Metadata only.
    Partial,
    /// Identities of pods. The path selects this form, not the `Accept` header.
    PodIdentity,
    /// The peer view of Nodes: see [`crate::node_peer`].
    NodePeer,
    /// Aggregated discovery, version 2.
    DiscoveryV2,
    /// Aggregated discovery, version 2beta1.
    DiscoveryV2Beta1,
}

/// Result of the negotiation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NegotiatedOutput {
    /// Form of the response.
    pub form: OutputForm,
    /// Encoding of the response.
    pub encoding: Encoding,
    /// Whether tables and metadata have the version `meta.k8s.io/v1beta1`.
    pub is_beta: bool,
}

/// Encoding of a response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Encoding {
    /// JSON.
    #[default]
    Json,
    /// YAML.
    Yaml,
    /// Protobuf encoding of Kubernetes.
    Protobuf,
}

/// Media type in an `Accept` header, with the first value of each known parameter.
#[derive(Default)]
struct Clause<'a> {
    media: &'a str,
    quality: Option<&'a str>,
    kind: Option<&'a str>,
    group: Option<&'a str>,
    version: Option<&'a str>,
}

/// Quality of `q=1`.
const MAX_QUALITY: u32 = 1000;
const OFFERED: &str = "application/json, application/yaml, application/vnd.kubernetes.protobuf";

/// Returns the supported output that the client prefers. `protobuf` tells whether the requested
/// resource supports protobuf.
///
/// # Errors
///
/// Returns 406 if none of the accepted media types is supported.
pub fn accept(headers: &HeaderMap, protobuf: bool) -> Result<NegotiatedOutput, ApiError> {
    choose_output(headers, protobuf, true)
}

/// Like [`accept`], for a resource or subresource. A resource that can only be created, such as a
/// review, has no table.
pub(crate) fn accept_for(
    headers: &HeaderMap,
    resource: &Resource,
    subresource: &str,
) -> Result<NegotiatedOutput, ApiError> {
    let verbs = resource
        .subresource(subresource)
        .map_or(&resource.verbs, |subresource| &subresource.verbs);
    choose_output(
        headers,
        has_protobuf(resource),
        *verbs != [ResourceVerb::Create],
    )
}

/// Whether the client asks for the peer view of Nodes, which exists only as JSON.
pub(crate) fn requests_peer_view(headers: &HeaderMap) -> bool {
    headers
        .get(http::header::ACCEPT)
        .is_some_and(|value| value == "application/json;view=peer")
}

fn choose_output(
    headers: &HeaderMap,
    supports_protobuf: bool,
    supports_table: bool,
) -> Result<NegotiatedOutput, ApiError> {
    let is_supported = |accepted: &NegotiatedOutput| match accepted.form {
        OutputForm::Table => supports_table && accepted.encoding != Encoding::Protobuf,
        _ => supports_protobuf || accepted.encoding != Encoding::Protobuf,
    };

    let values = headers
        .get_all(http::header::ACCEPT)
        .iter()
        .filter_map(|value| value.to_str().ok());
    let mut clauses = values
        .flat_map(|value| value.split(','))
        .filter(|clause| !clause.trim().is_empty())
        .peekable();
    if clauses.peek().is_none() {
        return Ok(NegotiatedOutput::default());
    }

    let mut best = None;
    let mut best_quality = 0;
    for clause in clauses.map(Clause::parse) {
        // Of media types with the same quality, the first one wins.
        if clause.quality() > best_quality
            && let Some(accepted) = requested_output(&clause).filter(is_supported)
        {
            best = Some(accepted);
            best_quality = clause.quality();
        }
        if best_quality == MAX_QUALITY {
            break;
        }
    }
    best.ok_or_else(|| errors::not_acceptable(OFFERED))
}

/// Whether objects of a resource have a protobuf encoding.
pub fn has_protobuf(resource: &Resource) -> bool {
    resource.crd_version.is_none()
        && api::protobuf::MessageType::of_type(schema::builtin(), resource.schema).is_some()
}

// === impl Clause ===

impl<'a> Clause<'a> {
    fn parse(text: &'a str) -> Clause<'a> {
        let mut parts = text.split(';');
        let mut clause = Clause {
            media: parts.next().unwrap_or_default().trim(),
            ..Clause::default()
        };
        for (name, value) in parts.filter_map(|pair| pair.split_once('=')) {
            let parameter = match name.trim() {
                "q" => &mut clause.quality,
                "as" => &mut clause.kind,
                "g" => &mut clause.group,
                "v" => &mut clause.version,
                _ => continue,
            };
            parameter.get_or_insert(value.trim().trim_matches('"'));
        }
        clause
    }

    /// Returns the parameter `q` in thousandths. A missing or invalid value counts as 1.
    fn quality(&self) -> u32 {
        let quality = self
            .quality
            .and_then(|quality| quality.parse::<f32>().ok())
            .unwrap_or(1.0);
        (quality.clamp(0.0, 1.0) * MAX_QUALITY as f32) as u32
    }
}

fn requested_output(clause: &Clause<'_>) -> Option<NegotiatedOutput> {
    let encoding = match clause.media {
        "application/json" | "*/*" | "application/*" => Encoding::Json,
        "application/yaml" => Encoding::Yaml,
        "application/vnd.kubernetes.protobuf" => Encoding::Protobuf,
        _ => return None,
    };

    let version = clause.version.unwrap_or_default();
    let form = match (clause.kind, clause.group) {
        (None, _) => OutputForm::Plain,
        (Some("Table"), Some("meta.k8s.io")) if matches!(version, "v1" | "v1beta1") => {
            OutputForm::Table
        }
        (Some("PartialObjectMetadata" | "PartialObjectMetadataList"), Some("meta.k8s.io")) => {
            OutputForm::Partial
        }
        (Some("APIGroupDiscoveryList"), Some("apidiscovery.k8s.io")) if version == "v2" => {
            OutputForm::DiscoveryV2
        }
        (Some("APIGroupDiscoveryList"), Some("apidiscovery.k8s.io")) if version == "v2beta1" => {
            OutputForm::DiscoveryV2Beta1
        }
        _ => return None,
    };

    Some(NegotiatedOutput {
        form,
        encoding,
        is_beta: version == "v1beta1" && encoding != Encoding::Protobuf,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(header: &str, expected: Option<OutputForm>) {
        check_encoding(
            header,
            expected.map(|form| NegotiatedOutput {
                form,
                encoding: Encoding::Json,
                is_beta: false,
            }),
            false,
        );
    }

    fn check_encoding(header: &str, expected: Option<NegotiatedOutput>, protobuf: bool) {
        let mut headers = HeaderMap::new();
        headers.insert(http::header::ACCEPT, header.parse().expect("header"));
        assert_eq!(accept(&headers, protobuf).ok(), expected, "{header}");
    }

    #[test]
    fn protobuf_requires_support_by_the_resource() {
        let accepted = |form, encoding| {
            Some(NegotiatedOutput {
                form,
                encoding,
                is_beta: false,
            })
        };
        let both = "application/vnd.kubernetes.protobuf,application/json";
        check_encoding(both, accepted(OutputForm::Plain, Encoding::Protobuf), true);
        check_encoding(both, accepted(OutputForm::Plain, Encoding::Json), false);
        check_encoding(
            "application/vnd.kubernetes.protobuf;q=0.5,application/json",
            accepted(OutputForm::Plain, Encoding::Json),
            true,
        );
        check_encoding(
            "application/vnd.kubernetes.protobuf;stream=watch",
            accepted(OutputForm::Plain, Encoding::Protobuf),
            true,
        );
        check_encoding(
            "application/vnd.kubernetes.protobuf;as=PartialObjectMetadata;g=meta.k8s.io;v=v1",
            accepted(OutputForm::Partial, Encoding::Protobuf),
            true,
        );
        let table = "as=Table;v=v1;g=meta.k8s.io";
        check_encoding(
            &format!("application/vnd.kubernetes.protobuf;{table},application/json;{table}"),
            accepted(OutputForm::Table, Encoding::Json),
            true,
        );
        check_encoding("application/json;q=0", None, true);
    }

    #[test]
    fn picks_preferred_media_type() {
        check("application/json", Some(OutputForm::Plain));
        check("*/*", Some(OutputForm::Plain));
        check(
            "application/json;as=Table;v=v1;g=meta.k8s.io,application/json",
            Some(OutputForm::Table),
        );
        check(
            "application/vnd.kubernetes.protobuf,application/json",
            Some(OutputForm::Plain),
        );
        check("application/vnd.kubernetes.protobuf", None);
        check(
            "application/json;q=0.5,application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1",
            Some(OutputForm::Partial),
        );
        check(
            "application/json;as=Unknown;g=x;v=v1,application/json",
            Some(OutputForm::Plain),
        );
        check(
            "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList",
            Some(OutputForm::DiscoveryV2),
        );
        check("text/html", None);
        check(" , ", Some(OutputForm::Plain));
        let table = "application/json;as=Table;v=v1;g=meta.k8s.io";
        check(
            &format!("text/html,{table};q=0.5,application/json;q=0.5"),
            Some(OutputForm::Table),
        );
        check(
            &format!("{table};q=0.5;q=1,application/json;q=0.6"),
            Some(OutputForm::Plain),
        );
    }
}
