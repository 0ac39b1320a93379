//! `/openapi/v2` and `/openapi/v3`. Documents are generated on first use, and cached until a CRD in
//! them changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Read as _,
    sync::Arc,
};

use api::{
    openapi,
    registry::{Resource, ResourceRegistry},
    schema,
};
use apiserver_core::cluster_state::{crd_index::CrdIndex, orlop_registry};
use apiserver_core::{ApiServerConfig, BodyChunks, Response as CoreResponse, errors};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use parking_lot::Mutex;

use crate::response_body::compression;

/// Content type of OpenAPI v2 in Protobuf. Old clients request it as `v2@v1.0` instead of
/// `v2.v1.0`, but cannot parse that spelling in a response.
const V2_PROTOBUF: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";
/// Part of [`V2_PROTOBUF`] that both spellings contain.
const V2_PROTOBUF_PART: &str = "proto-openapi.spec.v2";

/// Generated documents by path.
#[derive(Default)]
pub(crate) struct OpenApiCache(Mutex<BTreeMap<String, Arc<OpenApiDocument>>>);

struct OpenApiDocument {
    /// Revision of the CRDs in the document; 0 if it contains none.
    crd_revision: u64,
    content_type: &'static str,
    /// The document, compressed with gzip.
    compressed: Bytes,
    etag: String,
}

/// Whether the path belongs to an OpenAPI document.
pub(crate) fn is_openapi_path(path: &str) -> bool {
    path.starts_with("/openapi/")
}

// === impl OpenApiCache ===

impl OpenApiCache {
    /// Responds to a request. The first request of a document is slow. `aggregated_documents` lists
    /// the path and hash of each v3 document that another server serves.
    pub(crate) fn respond(
        &self,
        config: &ApiServerConfig,
        crds: &CrdIndex,
        aggregated_documents: &[(String, String)],
        path: &str,
        headers: &HeaderMap,
    ) -> CoreResponse {
        let path = path.trim_end_matches('/');
        if path == "/openapi/v3" {
            return v3_index(config, crds, aggregated_documents);
        }

        let as_protobuf = path == "/openapi/v2" && accepts_protobuf(headers);
        // The two encodings of v2 have the same path, so they need different cache keys.
        let key = if as_protobuf {
            "/openapi/v2 protobuf"
        } else {
            path
        };
        let crd_revision = crd_revision(crds, path);
        let cached_document = self.0.lock().get(key).cloned();
        if let Some(document) = cached_document
            && document.crd_revision == crd_revision
        {
            return document.response(headers);
        }

        let Some(document) = generate(config, crds, path, as_protobuf) else {
            return *errors::no_such_path();
        };
        let document = Arc::new(document);
        self.insert(key, document.clone(), crds.revision());
        document.response(headers)
    }

    /// Adds a document, and removes the documents with outdated CRDs. Otherwise the document of a
    /// deleted group would stay forever, because no request replaces it.
    fn insert(&self, key: &str, document: Arc<OpenApiDocument>, crd_revision: u64) {
        let mut documents = self.0.lock();
        documents.retain(|_, entry| entry.crd_revision == 0 || entry.crd_revision >= crd_revision);
        documents.insert(key.to_owned(), document);
    }
}

fn accepts_protobuf(headers: &HeaderMap) -> bool {
    headers
        .get_all(header::ACCEPT)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .any(|value| value.contains(V2_PROTOBUF_PART))
}

/// Returns the revision of the CRDs in a document; 0 if it contains none.
fn crd_revision(crds: &CrdIndex, path: &str) -> u64 {
    let has_crds = match path.strip_prefix("/openapi/v3/") {
        Some(requested_path) => crds
            .resources()
            .any(|resource| openapi::v3_path(&resource.group, &resource.version) == requested_path),
        None => crds.resources().next().is_some(),
    };
    if has_crds { crds.revision() } else { 0 }
}

/// Lists the v3 documents, each with a hash that changes whenever the document may have changed.
fn v3_index(
    config: &ApiServerConfig,
    crds: &CrdIndex,
    aggregated_documents: &[(String, String)],
) -> CoreResponse {
    let version = format!("{}+{}", config.kubernetes_version, config.program_version);
    let mut local_documents = Vec::new();
    for (path, ..) in v3_paths(crds) {
        let crd_revision = crd_revision(crds, &format!("/openapi/v3/{path}"));
        let hash = openapi::hash(format!("{version} {crd_revision} {path}").as_bytes());
        local_documents.push((path, hash));
    }

    let documents = local_documents
        .iter()
        .chain(aggregated_documents)
        .map(|(path, hash)| (path.as_str(), hash.as_str()));
    CoreResponse::document(StatusCode::OK, &openapi::v3_index(documents))
}

/// Returns (path, group, version) of all v3 documents.
fn v3_paths(crds: &CrdIndex) -> impl Iterator<Item = (String, String, String)> {
    let mut versions: BTreeSet<(String, String)> = orlop_registry::stored()
        .map(|resource| (resource.group.to_string(), resource.version.to_string()))
        .collect();
    for group in crds.groups() {
        for version in &group.versions {
            versions.insert((group.name.to_string(), version.to_string()));
        }
    }

    versions
        .into_iter()
        .map(|(group, version)| (openapi::v3_path(&group, &version), group, version))
}

/// Generates the document at `path`. Returns `None` if there is no such document.
fn generate(
    config: &ApiServerConfig,
    crds: &CrdIndex,
    path: &str,
    as_protobuf: bool,
) -> Option<OpenApiDocument> {
    let schemas = schema::builtin();
    let registry = ResourceRegistry::builtin();
    let version = format!("v{}", config.kubernetes_version);

    let (content_type, bytes) = match path.strip_prefix("/openapi/v3/") {
        Some(requested_path) => {
            let (_, group, api_version) =
                v3_paths(crds).find(|(path, ..)| path == requested_path)?;
            let orlop_resources = orlop_registry::stored()
                .filter(|resource| resource.group == group && resource.version == api_version);
            let resources: Vec<&Resource> = registry
                .of_version(&group, &api_version)
                .chain(crds.of_version(&group, &api_version))
                .chain(orlop_resources)
                .collect();
            let document = schemas.openapi_v3(&resources, &version);
            ("application/json", document.to_string().into_bytes())
        }
        None if path == "/openapi/v2" => {
            let custom_resources: Vec<&Resource> =
                crds.resources().chain(orlop_registry::stored()).collect();
            let document = schemas.openapi_v2(registry, &custom_resources, &version);
            if as_protobuf {
                (V2_PROTOBUF, openapi::encode_v2(&document))
            } else {
                ("application/json", document.to_string().into_bytes())
            }
        }
        None => return None,
    };

    let etag = format!("\"{}\"", openapi::hash(&bytes));
    let compressed = compression::gzip(&bytes)?;
    Some(OpenApiDocument {
        crd_revision: crd_revision(crds, path),
        content_type,
        compressed,
        etag,
    })
}

// === impl OpenApiDocument ===

impl OpenApiDocument {
    /// Returns the document in an encoding that the client accepts, or 304 if the client has it.
    fn response(&self, headers: &HeaderMap) -> CoreResponse {
        let not_modified = headers
            .get(header::IF_NONE_MATCH)
            .is_some_and(|etag| etag.as_bytes() == self.etag.as_bytes());
        let mut response = CoreResponse {
            status: StatusCode::OK,
            content_type: self.content_type,
            headers: vec![(
                header::VARY,
                HeaderValue::from_static("Accept-Encoding, Accept"),
            )],
            body: BodyChunks::One(Bytes::new()),
        };
        // A quoted hash is always a valid header value.
        if let Ok(etag) = HeaderValue::from_str(&self.etag) {
            response.headers.push((header::ETAG, etag));
        }

        if not_modified {
            response.status = StatusCode::NOT_MODIFIED;
            return response;
        }

        if compression::accepts_gzip(headers) {
            response
                .headers
                .push((header::CONTENT_ENCODING, HeaderValue::from_static("gzip")));
            response.body = BodyChunks::One(self.compressed.clone());
            return response;
        }

        let mut plain = Vec::new();
        match flate2::read::GzDecoder::new(&self.compressed[..]).read_to_end(&mut plain) {
            Ok(_) => response.body = BodyChunks::One(plain.into()),
            Err(error) => return *errors::internal(&error.to_string()),
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use apiserver_core::jwt::SigningKey;

    use super::*;

    #[test]
    fn documents_with_outdated_crds_are_removed() {
        let cache = OpenApiCache::default();
        for (key, crd_revision) in [
            ("built-in", 0),
            ("deleted", 1),
            ("current", 2),
            ("other", 2),
        ] {
            let (compressed, etag) = Default::default();
            let document = OpenApiDocument {
                crd_revision,
                content_type: "",
                compressed,
                etag,
            };
            cache.insert(key, Arc::new(document), crd_revision);
        }
        assert_eq!(
            Vec::from_iter(cache.0.lock().keys()),
            ["built-in", "current", "other"]
        );
    }

    #[test]
    fn indexed_documents_exist_and_support_etags() {
        let config = ApiServerConfig::new(vec![SigningKey::from_seed(&[7; 32]).expect("a key")]);
        let documents = OpenApiCache::default();
        let get = |path: &str, headers: &HeaderMap| {
            documents.respond(&config, &CrdIndex::default(), &[], path, headers)
        };
        let index: serde_json::Value =
            serde_json::from_slice(&get("/openapi/v3", &HeaderMap::new()).body.to_bytes())
                .expect("JSON");
        let paths = index["paths"].as_object().expect("paths");
        assert!(
            paths.contains_key("apis/apps/v1") && paths.contains_key("api/v1"),
            "{index}"
        );
        let apps = get("/openapi/v3/apis/apps/v1", &HeaderMap::new());
        let parsed: serde_json::Value =
            serde_json::from_slice(&apps.body.to_bytes()).expect("JSON");
        assert_eq!(parsed["openapi"], "3.0.0");
        let (_, etag) = apps
            .headers
            .iter()
            .find(|(name, _)| name == header::ETAG)
            .expect("an ETag");
        let mut headers = HeaderMap::new();
        headers.insert(header::IF_NONE_MATCH, etag.clone());
        assert_eq!(
            get("/openapi/v3/apis/apps/v1", &headers).status,
            StatusCode::NOT_MODIFIED
        );
        assert!(paths.contains_key("apis/orlop.dev/v1"), "{index}");
        let own = get("/openapi/v3/apis/orlop.dev/v1", &HeaderMap::new())
            .body
            .to_bytes();
        assert!(String::from_utf8_lossy(&own).contains("dev.orlop.v1.Image"));
        assert_eq!(
            get("/openapi/v3/apis/nonsense/v1", &headers).status,
            StatusCode::NOT_FOUND
        );
    }

    #[test]
    fn documents_change_with_crds() {
        let config = ApiServerConfig::new(vec![SigningKey::from_seed(&[7; 32]).expect("a key")]);
        let documents = OpenApiCache::default();
        let get = |crds: &CrdIndex, path: &str| {
            documents
                .respond(&config, crds, &[], path, &HeaderMap::new())
                .body
                .to_bytes()
        };
        let definition = |color: &str| {
            let definition = serde_json::json!({
                "metadata": {"name": "widgets.example.com"},
                "spec": {"group": "example.com", "scope": "Cluster", "versions": [{"name": "v1", "served": true,
                    "storage": true, "schema": {"openAPIV3Schema": {"type": "object",
                        "properties": {color: {"type": "string"}}}}}]},
                "status": {"conditions": [{"type": "Established", "status": "True"}], "storedVersions": ["v1"],
                    "acceptedNames": {"plural": "widgets", "kind": "Widget", "listKind": "WidgetList"}}});
            Bytes::from(definition.to_string())
        };
        let key = Bytes::from("widgets");
        let mut crds = CrdIndex::default();
        let path = "/openapi/v3/apis/example.com/v1";
        crds.put(&key, &definition("red"), None, 1);
        let index = get(&crds, "/openapi/v3");
        let first = get(&crds, path);
        assert!(String::from_utf8_lossy(&first).contains("\"red\""));
        assert!(
            String::from_utf8_lossy(&get(&crds, "/openapi/v2")).contains("com.example.v1.Widget")
        );
        crds.put(&key, &definition("blue"), Some(&definition("red")), 2);
        assert_ne!(get(&crds, "/openapi/v3"), index);
        assert!(String::from_utf8_lossy(&get(&crds, path)).contains("\"blue\""));
        crds.remove(&key, 3);
        assert!(!String::from_utf8_lossy(&get(&crds, "/openapi/v3")).contains("example.com"));
        assert!(
            !String::from_utf8_lossy(&get(&crds, "/openapi/v2")).contains("com.example.v1.Widget")
        );
    }
}
