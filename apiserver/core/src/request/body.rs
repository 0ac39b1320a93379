//! Decodes the body of a request, with the field validation that the client requests.

use api::json::MAX_DEPTH;
use api::registry::Resource;
use api::schema::{Schemas, TypeId};
use api::status::Status;
use api::work;
use serde_json::Value;
use serde_saphyr::DuplicateKeyPolicy;

use crate::errors::{self, ApiError};
use crate::request::document_keys::{self, YAML_WORK};
use crate::request::{FieldValidation, ParsedRequest};

/// Supported media types of a body.
pub(crate) const ACCEPTED: &[&str] = &[
    "application/json",
    "application/yaml",
    "application/vnd.kubernetes.protobuf",
];

/// Media types that are read as JSON.
const JSON_TYPES: [&str; 3] = ["application/json", "", "*/*"];

/// Media type of an applied configuration, which is YAML or JSON.
pub(crate) const APPLY_PATCH: &str = "application/apply-patch+yaml";

/// Number of YAML nodes that aliases may add to any body.
const MIN_ALIASED_NODES: usize = 2000;
/// Number of bytes that aliases may add to any body.
const MIN_ALIASED_BYTES: usize = 64 << 10;

/// A decoded body.
pub(crate) struct DecodedBody {
    /// The document, without unknown fields.
    pub object: Value,
    /// Unknown and duplicate fields, as texts for `Warning` headers.
    pub warnings: Vec<String>,
}

/// Required kind of a body.
#[derive(Clone, Copy)]
pub(crate) struct ExpectedKind<'a> {
    pub group: &'a str,
    pub version: &'a str,
    pub kind: &'a str,
    /// Schemas that contain the type.
    pub schemas: &'a Schemas,
    pub schema: TypeId,
}

// === impl ExpectedKind ===

impl<'a> ExpectedKind<'a> {
    pub fn for_resource(resource: &'a Resource) -> ExpectedKind<'a> {
        ExpectedKind {
            group: &resource.group,
            version: &resource.version,
            kind: &resource.kind,
            schemas: resource.schemas(),
            schema: resource.schema,
        }
    }

    /// Returns a built-in kind that is the body of a subresource, such as `Scale`.
    pub fn builtin(group: &'a str, version: &'a str, kind: &'a str) -> ExpectedKind<'a> {
        let schemas = api::schema::builtin();
        let schema = schemas.type_of(group, version, kind).unwrap_or_default();
        ExpectedKind {
            group,
            version,
            kind,
            schemas,
            schema,
        }
    }

    pub fn api_version(&self) -> String {
        api::registry::api_version(self.group, self.version).into_owned()
    }
}

/// Returns the media type of the body, without parameters.
pub(crate) fn media_type(request: &ParsedRequest) -> &str {
    let value = request
        .headers
        .get(http::header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok());
    value
        .and_then(|value| value.split(';').next())
        .map_or("", str::trim)
}

/// Decodes a whole object.
pub(crate) fn read(
    request: &ParsedRequest,
    expected: ExpectedKind<'_>,
) -> Result<DecodedBody, ApiError> {
    let mut warnings = Vec::new();
    let mut object = document(request, &mut warnings)?;
    check_type_meta(&mut object, expected)?;
    decode(request, expected, &mut object, &mut warnings)?;
    Ok(DecodedBody { object, warnings })
}

/// Parses the body according to its content type. Duplicate fields are added to `warnings`.
pub(crate) fn document(
    request: &ParsedRequest,
    warnings: &mut Vec<String>,
) -> Result<Value, ApiError> {
    let bytes = &request.body;
    match media_type(request) {
        media if JSON_TYPES.contains(&media) => json(bytes, warnings),
        "application/yaml" | "application/x-yaml" | "text/yaml" => parse_yaml(bytes, warnings),
        "application/vnd.kubernetes.protobuf" => decode_protobuf(bytes).and_then(check_depth),
        _ => Err(Status::unsupported_media_type(ACCEPTED).into()),
    }
}

/// Decodes a protobuf body.
fn decode_protobuf(bytes: &[u8]) -> Result<Value, ApiError> {
    let document = api::protobuf::decode_object(bytes);
    document
        .map(|document| document.value)
        .map_err(|error| errors::bad_request(&error.to_string()))
}

/// Rejects a document that is nested more deeply than JSON bodies may be.
fn check_depth(document: Value) -> Result<Value, ApiError> {
    if api::json::depth(&document) > MAX_DEPTH {
        return Err(errors::bad_request(
            "the object provided is nested too deeply: exceeded max depth",
        ));
    }
    Ok(document)
}

/// Parses JSON.
pub(crate) fn json(bytes: &[u8], warnings: &mut Vec<String>) -> Result<Value, ApiError> {
    let parsed = api::json::parse(bytes).map_err(|error| {
        errors::bad_request(&format!(
            "the object provided is unrecognized (must be of type JSON): {error}"
        ))
    })?;
    for path in &parsed.duplicates {
        warnings.push(format!("duplicate field \"{path}\""));
    }
    Ok(parsed.value)
}

/// Parses an applied configuration, which is YAML or JSON.
pub(crate) fn apply_config(
    request: &ParsedRequest,
    warnings: &mut Vec<String>,
) -> Result<Value, ApiError> {
    let bytes = &request.body;
    let config = match api::json::parse(bytes) {
        Ok(parsed) if parsed.duplicates.is_empty() => parsed.value,
        Ok(parsed) => {
            warnings.extend(document_keys::duplicates(bytes));
            parsed.value
        }
        // The flow style of YAML allows more than JSON, such as trailing commas. If the body is not
        // valid YAML either, report the JSON error.
        Err(error) if bytes.trim_ascii_start().starts_with(b"{") => parse_yaml(bytes, warnings)
            .map_err(|_| errors::bad_request(&format!("error decoding YAML: {error}")))?,
        Err(_) => parse_yaml(bytes, warnings)?,
    };

    match request.info.options.field_validation {
        FieldValidation::Ignore => warnings.clear(),
        FieldValidation::Strict if !warnings.is_empty() => {
            return Err(errors::bad_request(&format!(
                "error strict decoding patch: {}",
                warnings.join(", ")
            )));
        }
        FieldValidation::Warn | FieldValidation::Strict => {}
    }

    if !config.is_object() {
        return Err(errors::bad_request(
            "error decoding YAML: the configuration must be an object",
        ));
    }
    Ok(config)
}

/// Parses YAML with the same rules as kubectl. If a key is repeated, its last value counts, and a
/// warning is added.
fn parse_yaml(bytes: &[u8], warnings: &mut Vec<String>) -> Result<Value, ApiError> {
    let text = std::str::from_utf8(bytes)
        .map_err(|_| errors::bad_request("error converting YAML to JSON: the body is not UTF-8"))?;
    work::charge(bytes.len() * YAML_WORK);

    // Aliases can stand for much more than the body: limit what they add to about its own size.
    let max_nodes = MIN_ALIASED_NODES + bytes.len();
    let options = |policy| {
        serde_saphyr::options! {
            duplicate_keys: policy,
            legacy_octal_numbers: true,
            strict_booleans: false,
            budget: serde_saphyr::budget! {
                max_recorded_anchor_events: max_nodes,
                max_total_scalar_bytes: MIN_ALIASED_BYTES + 2 * bytes.len(),
            },
            alias_limits: serde_saphyr::alias_limits! { max_total_replayed_events: max_nodes },
        }
    };

    // Duplicate keys are rare, so look for their positions only if a strict parse has found some.
    let mut parsed = formats::yaml::parse(text, options(DuplicateKeyPolicy::Error));
    if let Err(error) = &parsed
        && matches!(
            error.without_snippet(),
            serde_saphyr::Error::DuplicateMappingKey { .. }
        )
    {
        work::charge(bytes.len() * YAML_WORK);
        parsed = formats::yaml::parse(text, options(DuplicateKeyPolicy::LastWins));
        if parsed.is_ok() {
            warnings.extend(document_keys::duplicates(bytes));
        }
    }

    // The audit log contains the message at every level, so it must not quote the lines of a
    // Secret.
    parsed
        .map_err(|error| {
            errors::bad_request(&format!(
                "error converting YAML to JSON: {}",
                error.without_snippet()
            ))
        })
        .and_then(check_depth)
}

/// Checks `apiVersion` and `kind`. Sets them if they are missing.
pub(crate) fn check_type_meta(
    object: &mut Value,
    expected: ExpectedKind<'_>,
) -> Result<(), ApiError> {
    let api_version = api::registry::api_version(expected.group, expected.version);
    let Value::Object(map) = object else {
        return Err(errors::bad_request(
            "the object provided is unrecognized (must be a JSON object)",
        ));
    };

    let text = |field: &str| map.get(field).and_then(Value::as_str).unwrap_or_default();
    let version = text("apiVersion");
    let kind = text("kind");
    if version == api_version && kind == expected.kind {
        return Ok(());
    }

    if !kind.is_empty() && kind != expected.kind {
        let bare_version = version.rsplit('/').next().unwrap_or_default();
        return Err(errors::bad_request(&format!(
            "{kind} in version {bare_version:?} cannot be handled as a {}: the kind in the data \
             ({kind}) does not match the expected kind ({})",
            expected.kind, expected.kind
        )));
    }
    // Clients from before Kubernetes 1.22 send this version, and kube-apiserver still accepts it.
    let is_old_eviction = expected.kind == "Eviction" && version == "policy/v1beta1";
    if !version.is_empty() && version != api_version && !is_old_eviction {
        return Err(errors::bad_request(&format!(
            "the API version in the data ({version}) does not match the expected API version \
             ({api_version})"
        )));
    }

    map.insert("apiVersion".into(), api_version.into());
    map.insert("kind".into(), expected.kind.into());
    Ok(())
}

/// Decodes a document with its schema. Unknown fields are dropped and added to `warnings`, invalid
/// values are errors.
pub(crate) fn decode(
    request: &ParsedRequest,
    expected: ExpectedKind<'_>,
    object: &mut Value,
    warnings: &mut Vec<String>,
) -> Result<(), ApiError> {
    let outcome = expected.schemas.decode(expected.schema, object);
    if !outcome.errors.is_empty() {
        let why: Vec<String> = outcome.errors.iter().map(ToString::to_string).collect();
        return Err(Status::cannot_decode(expected.kind, expected.version, why.join("; ")).into());
    }

    for path in &outcome.unknown {
        warnings.push(format!("unknown field \"{path}\""));
    }

    // Kubernetes reports the fields of a built-in kind while it reads JSON, so these warnings must
    // be in document order.
    if std::ptr::eq(expected.schemas, api::schema::builtin())
        && JSON_TYPES.contains(&media_type(request))
    {
        document_keys::sort_by_position(&request.body, warnings);
    }

    match request.info.options.field_validation {
        FieldValidation::Ignore => warnings.clear(),
        FieldValidation::Warn => {}
        FieldValidation::Strict if warnings.is_empty() => {}
        FieldValidation::Strict => {
            let why = format!("strict decoding error: {}", warnings.join(", "));
            return Err(Status::cannot_decode(expected.kind, expected.version, why).into());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use api::registry::ResourceRegistry;
    use api::schema;
    use http::{HeaderMap, Method};
    use serde_json::json;

    use super::*;
    use crate::RequestInfo;

    #[test]
    fn decodes_protobuf_body() {
        let resource = ResourceRegistry::builtin()
            .resource("", "v1", "configmaps")
            .expect("configmaps");
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"x": "1"}});
        let bytes = api::protobuf::encode_object(schema::builtin(), resource.schema, &object);
        let mut headers = HeaderMap::new();
        headers.insert(
            "content-type",
            "application/vnd.kubernetes.protobuf"
                .parse()
                .expect("header"),
        );
        let info = RequestInfo::parse(&Method::POST, "/api/v1/namespaces/default/configmaps", "")
            .expect("info");
        let request = ParsedRequest {
            info,
            headers,
            body: bytes.into(),
        };
        let decoded = read(&request, ExpectedKind::for_resource(resource)).expect("decodes");
        assert_eq!(decoded.object["data"], object["data"]);
        assert_eq!(decoded.object["metadata"]["name"], "a");
    }

    #[test]
    fn flow_style_can_have_trailing_commas_and_tabs() {
        let text = b"{\n\t\"a\": [{\n\t\t\"b\": 80\n\t},],\n\t\"c\": \"y\",\n\t}";
        assert_eq!(
            parse_yaml(text, &mut Vec::new()).ok(),
            Some(json!({"a": [{"b": 80}], "c": "y"}))
        );
    }

    #[test]
    fn yaml_errors_do_not_quote_the_body() {
        let error =
            parse_yaml(b"password: hunter2\na: b: c\n", &mut Vec::new()).expect_err("invalid YAML");
        assert!(!String::from_utf8_lossy(&error.body.to_bytes()).contains("hunter2"));
    }

    #[test]
    fn yaml_aliases_are_limited_by_the_size_of_the_body() {
        let parse_yaml = |bytes: &[u8]| parse_yaml(bytes, &mut Vec::new());
        let nested = |levels: usize| {
            let start = "a0: &a0 [0,0,0,0,0,0,0,0,0]\n".to_owned();
            (1..levels).fold(start, |text, n| {
                format!(
                    "{text}a{n}: &a{n} [{}]\n",
                    vec![format!("*a{}", n - 1); 9].join(",")
                )
            })
        };
        assert_eq!(
            parse_yaml(nested(3).as_bytes())
                .ok()
                .map(|value| value["a2"][8][8][8].clone()),
            Some(json!(0))
        );
        // 59,049 values.
        assert!(parse_yaml(nested(5).as_bytes()).is_err());
        let text = format!(
            "a: &a {}\nb: [{}]",
            "x".repeat(10_000),
            vec!["*a"; 1500].join(",")
        );
        assert!(parse_yaml(text.as_bytes()).is_err(), "15 MB of text");
        let template = "t: &t {image: a, ports: [{name: http, port: 80}], args: [a, b, c]}\n";
        let uses: String = (0..50)
            .map(|n| format!("c{n}: {{<<: *t, name: c{n}}}\n"))
            .collect();
        assert!(
            parse_yaml(format!("{template}{uses}").as_bytes()).is_ok(),
            "templates are common"
        );
    }
}
