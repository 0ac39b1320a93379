//! Fake registry and API server on loopback, for the tests of the commands.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use client::{Client, kube};
use http::request::Parts;
use http::{Request, Response};
use kubectl::client_config::CliSession;
use oci::{Descriptor, Digest, Manifest, Platform, media_type};
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};

/// The `Authorization` header for `user:secret`.
const BASIC: &str = "Basic dXNlcjpzZWNyZXQ=";

pub struct FakeRegistry {
    /// `127.0.0.1:PORT`.
    pub host: String,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
pub struct State {
    /// Bodies by the path of a `GET`: manifests, blobs, and whatever a test adds.
    pub paths: BTreeMap<String, Bytes>,
    /// `METHOD PATH?QUERY` of all requests.
    pub requests: Vec<String>,
    /// Whether requests need a token, which needs the password of `user`.
    pub needs_token: bool,
    /// Number of uploads that fail with 503.
    pub failing_uploads: usize,
    /// Path that is answered with 403.
    pub forbidden: String,
    uploads: Vec<Vec<u8>>,
}

/// Serves a router on loopback, and returns `127.0.0.1:PORT`.
pub async fn serve(router: axum::Router) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let host = listener.local_addr().unwrap().to_string();
    tokio::spawn(async { axum::serve(listener, router).await });
    host
}

/// Returns a session in the namespace `shop`.
pub fn session(host: &str) -> CliSession {
    let mut config = kube::Config::new(format!("http://{host}").parse().unwrap());
    // The certificates of the host are slow to load, and may be missing.
    config.root_cert = Some(Vec::new());
    CliSession::with_client(Client::from_config(config).unwrap(), "shop")
}

/// Returns a tar file. A content that starts with `-> ` is the target of a link.
pub fn tar(files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (path, content) in files {
        let mut header = tar::Header::new_gnu();
        if let Some(target) = content.strip_prefix(b"-> ") {
            header.set_entry_type(tar::EntryType::Symlink);
            header.set_size(0);
            archive
                .append_link(&mut header, path, str::from_utf8(target).unwrap())
                .unwrap();
        } else {
            header.set_size(content.len() as u64);
            archive.append_data(&mut header, path, *content).unwrap();
        }
    }
    archive.into_inner().unwrap()
}

fn reply(status: u16, headers: &[(&str, &str)], body: impl Into<Body>) -> Response<Body> {
    let response = headers
        .iter()
        .fold(Response::builder(), |response, (name, value)| {
            response.header(*name, *value)
        });
    response.status(status).body(body.into()).unwrap()
}

impl FakeRegistry {
    pub async fn start() -> Self {
        let state = Arc::new(Mutex::new(State::default()));
        let shared = state.clone();
        let handle = move |request: Request<Body>| async move {
            let (parts, body) = request.into_parts();
            let body = axum::body::to_bytes(body, usize::MAX)
                .await
                .unwrap_or_default();
            shared.lock().handle(&parts, body)
        };
        Self {
            host: serve(axum::Router::new().fallback(handle)).await,
            state,
        }
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub fn set(&self, path: &str, value: Value) {
        self.state()
            .paths
            .insert(path.to_owned(), value.to_string().into());
    }

    pub fn manifest(&self, repository: &str, reference: &str) -> Option<(Digest, Manifest)> {
        let bytes = self
            .state()
            .paths
            .get(&format!("/v2/{repository}/manifests/{reference}"))?
            .clone();
        Some((Digest::of(&bytes), Manifest::parse(&bytes, None).unwrap()))
    }

    pub fn config(&self, repository: &str, tag: &str) -> Value {
        let digest = self
            .manifest(repository, tag)
            .unwrap()
            .1
            .config
            .unwrap()
            .digest;
        serde_json::from_slice(&self.state().paths[&format!("/v2/{repository}/blobs/{digest}")])
            .unwrap()
    }

    /// Adds an index with the tag `v1`, and an image with one layer for each architecture.
    pub fn add_index(&self, repository: &str, architectures: &[&str]) -> Digest {
        let add = |collection: &str, media_type: &str, bytes: Vec<u8>| {
            let descriptor = Descriptor::of(media_type, &bytes);
            self.state().paths.insert(
                format!("/v2/{repository}/{collection}/{}", descriptor.digest),
                bytes.into(),
            );
            descriptor
        };
        let image = |architecture: &&str| {
            let layer = add(
                "blobs",
                media_type::OCI_LAYER,
                tar(&[(architecture, &[7; 3000])]),
            );
            let history = json!([{"created_by": format!("RUN {}", "x".repeat(50))}, {"created_by": "CMD", "empty_layer": true}]);
            let config = json!({
                "os": "linux", "architecture": architecture, "config": {"Cmd": ["app"], "OnBuild": ["RUN x"]},
                "rootfs": {"type": "layers", "diff_ids": [layer.digest]}, "history": history,
            });
            let config = add("blobs", media_type::OCI_CONFIG, config.to_string().into());
            let manifest = add(
                "manifests",
                media_type::OCI_MANIFEST,
                Manifest::image(config, vec![layer]).to_bytes(),
            );
            let platform = Platform {
                os: "linux".into(),
                architecture: (*architecture).into(),
                variant: String::new(),
            };
            Descriptor {
                platform: Some(platform),
                ..manifest
            }
        };
        let index = Manifest::index(architectures.iter().map(image).collect()).to_bytes();
        self.state().paths.insert(
            format!("/v2/{repository}/manifests/v1"),
            index.clone().into(),
        );
        add("manifests", media_type::OCI_INDEX, index).digest
    }
}

impl State {
    #[allow(clippy::too_many_lines, reason = "one arm for each endpoint")]
    fn handle(&mut self, request: &Parts, body: Bytes) -> Response<Body> {
        let method = request.method.as_str();
        let path = request.uri.path();
        self.requests.push(format!("{method} {}", request.uri));
        let header = |name: &str| {
            request
                .headers
                .get(name)
                .map(|value| value.to_str().unwrap())
                .unwrap_or_default()
        };
        let query: BTreeMap<_, _> =
            url::form_urlencoded::parse(request.uri.query().unwrap_or("").as_bytes()).collect();
        if path == self.forbidden {
            return reply(
                403,
                &[],
                r#"{"kind": "Status", "status": "Failure", "reason": "Forbidden", "code": 403}"#,
            );
        }
        if path == "/token" {
            return reply(
                if header("authorization") == BASIC {
                    200
                } else {
                    401
                },
                &[],
                r#"{"token": "t"}"#,
            );
        }
        if self.needs_token && header("authorization") != "Bearer t" {
            return reply(
                401,
                &[(
                    "www-authenticate",
                    &format!(r#"Bearer realm="http://{}/token""#, header("host")),
                )],
                "",
            );
        }
        let (repository, upload) = path.split_once("/blobs/uploads/").unwrap_or_default();
        match method {
            "POST" if path.starts_with("/v2/_prune/") => reply(200, &[], self.paths[path].clone()),
            "POST" => {
                let mounted = query.get("mount").and_then(|digest| {
                    Some((
                        digest,
                        self.paths
                            .get(&format!("/v2/{}/blobs/{digest}", query["from"]))?
                            .clone(),
                    ))
                });
                if let Some((digest, bytes)) = mounted {
                    self.paths
                        .insert(format!("{repository}/blobs/{digest}"), bytes);
                    return reply(201, &[], "");
                }
                self.uploads.push(Vec::new());
                reply(
                    202,
                    &[(
                        "location",
                        &format!("{path}{}?state=1", self.uploads.len() - 1),
                    )],
                    "",
                )
            }
            "PATCH" => {
                let content = &mut self.uploads[upload.parse::<usize>().unwrap()];
                assert_eq!(
                    header("content-range"),
                    format!("{}-{}", content.len(), content.len() + body.len() - 1)
                );
                content.extend(body);
                reply(202, &[("location", path)], "")
            }
            "PUT" if upload.is_empty() => self.put_manifest(path, body),
            "PUT" if self.failing_uploads > 0 => {
                self.failing_uploads -= 1;
                reply(503, &[], "")
            }
            "PUT" => {
                let content = [&self.uploads[upload.parse::<usize>().unwrap()], &body[..]].concat();
                if Digest::of(&content).as_str() != query["digest"] {
                    return reply(400, &[], "");
                }
                self.paths.insert(
                    format!("{repository}/blobs/{}", query["digest"]),
                    content.into(),
                );
                reply(201, &[], "")
            }
            "DELETE" => reply(
                if self.paths.remove(path).is_some() {
                    202
                } else {
                    404
                },
                &[],
                "",
            ),
            _ => match self.paths.get(path) {
                Some(bytes) => reply(200, &[], bytes.clone()),
                None => reply(404, &[], r#"{"errors": [{"message": "unknown"}]}"#),
            },
        }
    }

    fn put_manifest(&mut self, path: &str, body: Bytes) -> Response<Body> {
        let repository = path.split_once("/manifests/").unwrap().0;
        let manifest = Manifest::parse(&body, None).unwrap();
        let blobs = manifest
            .blobs()
            .map(|blob| format!("{repository}/blobs/{}", blob.digest));
        let children = manifest
            .manifests
            .iter()
            .map(|child| format!("{repository}/manifests/{}", child.digest));
        if !blobs
            .chain(children)
            .all(|path| self.paths.contains_key(&path))
        {
            return reply(400, &[], "");
        }
        self.paths.insert(
            format!("{repository}/manifests/{}", Digest::of(&body)),
            body.clone(),
        );
        self.paths.insert(path.to_owned(), body);
        reply(201, &[], "")
    }
}
