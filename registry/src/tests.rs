//! Tests of the registry with a fake API server and fake nodes. Time is simulated, so minutes pass at once.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderMap, Request};
use oci::{Descriptor, Digest, ImageName, Manifest, media_type};
use registry_core::Image;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::fake_cluster::FakeCluster;
use crate::clock;
use crate::{Caller, Options, Registry};

mod distribution;
mod fake_cluster;
mod fake_node;
mod isolation;
mod maintenance;
mod retention;

const GRACE: Duration = Duration::from_secs(60);

/// A client of a registry. See [`FakeCluster`] for what its name permits.
#[derive(Clone)]
struct Client {
    cluster: Arc<FakeCluster>,
    registry: Arc<Registry>,
    caller: Caller,
}

struct Answer {
    status: u16,
    headers: HeaderMap,
    body: Bytes,
}

impl Answer {
    fn header(&self, name: &str) -> &str {
        self.headers[name].to_str().unwrap()
    }

    /// Checks the status, and that the body contains a text.
    #[track_caller]
    fn expect(self, status: u16, text: &str) -> Self {
        let body = String::from_utf8_lossy(&self.body);
        assert!(
            self.status == status && body.contains(text),
            "expected {status} {text}: {} {body:.500}",
            self.status
        );
        self
    }
}

impl Client {
    /// Returns an administrator of a cluster with these nodes.
    fn new(nodes: &[&str]) -> Self {
        let cluster = FakeCluster::new(nodes);
        let registry = Registry::new(
            cluster.clone(),
            Options {
                grace_period: GRACE,
            },
        );
        Self {
            cluster,
            registry,
            caller: Caller {
                name: "admin".into(),
                node: None,
                identity: Arc::new(()),
            },
        }
    }

    fn as_user(&self, name: &str) -> Self {
        let node = name.strip_prefix("node:").map(str::to_owned);
        Self {
            caller: Caller {
                name: name.into(),
                node,
                identity: Arc::new(()),
            },
            ..self.clone()
        }
    }

    fn through_another_server(&self) -> Self {
        Self {
            registry: Registry::new(
                self.cluster.clone(),
                Options {
                    grace_period: GRACE,
                },
            ),
            ..self.clone()
        }
    }

    fn maintain(&self) -> DropGuard {
        let cancel = CancellationToken::new();
        tokio::spawn(self.registry.clone().maintain(cancel.clone()));
        cancel.drop_guard()
    }

    /// Sends a request such as `GET /v2/`.
    async fn open(&self, line: &str, headers: &[(&str, &str)], body: Body) -> http::Response<Body> {
        let (method, path) = line.split_once(' ').unwrap();
        let request = Request::builder().method(method).uri(path);
        let request = headers.iter().fold(request, |request, (name, value)| {
            request.header(*name, *value)
        });
        self.registry
            .handle(request.body(body).unwrap(), self.caller.clone())
            .await
    }

    async fn send(&self, line: &str, headers: &[(&str, &str)], body: &[u8]) -> Answer {
        let (head, body) = self
            .open(line, headers, Body::from(body.to_vec()))
            .await
            .into_parts();
        let body = axum::body::to_bytes(body, usize::MAX)
            .await
            .unwrap_or_else(|_| "aborted".into());
        Answer {
            status: head.status.as_u16(),
            headers: head.headers,
            body,
        }
    }

    async fn call(&self, line: &str) -> Answer {
        self.send(line, &[], b"").await
    }

    async fn upload(&self, repository: &str, bytes: &[u8]) -> Answer {
        self.send(
            &format!(
                "POST /v2/{repository}/blobs/uploads/?digest={}",
                Digest::of(bytes)
            ),
            &[],
            bytes,
        )
        .await
    }

    async fn put(&self, repository: &str, tag: &str, manifest: &Manifest) -> Answer {
        self.send(
            &format!("PUT /v2/{repository}/manifests/{tag}"),
            &[],
            &manifest.to_bytes(),
        )
        .await
    }

    /// Pushes an image with one layer as Docker does, and returns its digest.
    async fn push(&self, repository: &str, tag: &str, layer: &[u8]) -> Digest {
        for bytes in [CONFIG, layer] {
            if self
                .call(&format!(
                    "HEAD /v2/{repository}/blobs/{}",
                    Digest::of(bytes)
                ))
                .await
                .status
                != 200
            {
                self.upload(repository, bytes).await.expect(201, "");
            }
        }
        let answer = self
            .put(repository, tag, &manifest(layer))
            .await
            .expect(201, "");
        answer.header("docker-content-digest").parse().unwrap()
    }

    async fn pull(&self, repository: &str, reference: &str) {
        let answer = self
            .call(&format!("GET /v2/{repository}/manifests/{reference}"))
            .await
            .expect(200, "");
        for blob in Manifest::parse(&answer.body, None).unwrap().blobs() {
            let answer = self
                .call(&format!("GET /v2/{repository}/blobs/{}", blob.digest))
                .await
                .expect(200, "");
            assert_eq!(Digest::of(&answer.body), blob.digest);
        }
    }

    async fn image(&self, repository: &str) -> Image {
        self.registry
            .objects
            .image(&ImageName::from_path(repository).unwrap())
            .await
            .unwrap()
    }

    /// Returns the reasons of the conditions `Available` and `Replicated`.
    async fn reasons(&self, repository: &str) -> String {
        let conditions = self.image(repository).await.status.conditions;
        conditions
            .iter()
            .map(|condition| condition["reason"].as_str().unwrap())
            .collect::<Vec<_>>()
            .join(" ")
    }
}

const CONFIG: &[u8] = br#"{"os":"linux","architecture":"arm64"}"#;

fn manifest(layer: &[u8]) -> Manifest {
    Manifest::image(
        Descriptor::of(media_type::OCI_CONFIG, CONFIG),
        vec![Descriptor::of(media_type::OCI_LAYER, layer)],
    )
}

async fn wait(seconds: u64) {
    clock::sleep(Duration::from_secs(seconds)).await;
}
