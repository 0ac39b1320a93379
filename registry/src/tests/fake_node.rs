//! The blob API of a node, in memory.

use std::collections::BTreeMap;

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use http::{StatusCode, header, request};
use oci::Digest;
use registry_core::node_api::{self, Inventory, StoredBlob};
use serde_json::json;

use crate::clock::Instant;

#[derive(Default)]
pub(super) struct FakeNode {
    pub(super) is_connected: bool,
    pub(super) is_full: bool,
    /// Whether it accepts connections and never answers.
    pub(super) hangs: bool,
    /// Whether it takes forever to store a blob.
    pub(super) is_slow: bool,
    /// Content, and when it was touched.
    pub(super) blobs: BTreeMap<(String, Digest), (Bytes, Instant)>,
    pub(super) uploads: BTreeMap<String, Vec<u8>>,
    /// The state of every public layer, or else its content.
    pub(super) cache: Option<&'static str>,
}

impl FakeNode {
    pub(super) fn insert(&mut self, namespace: &str, bytes: &[u8]) {
        self.blobs.insert(
            (namespace.into(), Digest::of(bytes)),
            (bytes.to_vec().into(), Instant::now()),
        );
    }

    pub(super) fn serve(&mut self, head: &request::Parts, body: &[u8]) -> Response {
        let parameter = head
            .uri
            .query()
            .and_then(|query| query.split_once('='))
            .map_or("", |(_, value)| value);
        let result = match head.uri.path().split('/').skip(1).collect::<Vec<_>>()[..] {
            _ if self.is_full && matches!(head.method.as_str(), "PUT" | "POST") => {
                Err(StatusCode::INSUFFICIENT_STORAGE)
            }
            ["blobs"] => Ok(self.inventory()),
            ["cache", _] => match self.cache {
                Some(state @ (node_api::WANTED | node_api::DOWNLOADING)) => {
                    Ok((StatusCode::ACCEPTED, [(node_api::STATE_HEADER, state)]).into_response())
                }
                content => content
                    .map(|content| content.into_response())
                    .ok_or(StatusCode::NOT_FOUND),
            },
            ["namespaces", _, "prune", _] => Ok(json!({"size": 1000}).to_string().into_response()),
            ["namespaces", namespace, "uploads", _] => {
                self.upload(head, namespace, parameter, body)
            }
            ["namespaces", namespace, "blobs", digest] if head.method == "PUT" => {
                self.store(namespace, digest, body)
            }
            ["namespaces", namespace, "blobs", digest, ..] => self.blob(
                head,
                &(namespace.into(), digest.parse().unwrap()),
                parameter,
            ),
            _ => panic!("unexpected path {}", head.uri),
        };
        result.into_response()
    }

    fn inventory(&self) -> Response {
        let blobs = self
            .blobs
            .iter()
            .map(|((namespace, digest), (bytes, touched))| StoredBlob {
                namespace: namespace.clone(),
                digest: digest.clone(),
                size: bytes.len() as u64,
                age_seconds: touched.elapsed().as_secs(),
            });
        json!(Inventory {
            blobs: blobs.collect(),
            is_disk_short: self.is_full
        })
        .to_string()
        .into_response()
    }

    fn store(
        &mut self,
        namespace: &str,
        digest: &str,
        bytes: &[u8],
    ) -> Result<Response, StatusCode> {
        if Digest::of(bytes).as_str() != digest {
            return Err(StatusCode::BAD_REQUEST);
        }
        self.insert(namespace, bytes);
        Ok(StatusCode::CREATED.into_response())
    }

    fn upload(
        &mut self,
        head: &request::Parts,
        namespace: &str,
        parameter: &str,
        body: &[u8],
    ) -> Result<Response, StatusCode> {
        let path = head.uri.path();
        if head.method == "POST" {
            self.uploads.insert(path.into(), Vec::new());
        }
        let bytes = self.uploads.get_mut(path).ok_or(StatusCode::NOT_FOUND)?;
        bytes.extend(body);
        let answer = json!({"size": bytes.len()}).to_string().into_response();
        if matches!(head.method.as_str(), "PUT" | "DELETE") {
            let bytes = self.uploads.remove(path).unwrap();
            if head.method == "PUT" {
                return self.store(namespace, parameter, &bytes);
            }
        }
        Ok(answer)
    }

    fn blob(
        &mut self,
        head: &request::Parts,
        key: &(String, Digest),
        parameter: &str,
    ) -> Result<Response, StatusCode> {
        let (bytes, touched) = self.blobs.get_mut(key).ok_or(StatusCode::NOT_FOUND)?;
        let length = [(header::CONTENT_LENGTH, bytes.len())];
        if let Some(range) = head.headers.get(header::RANGE) {
            let (first, last) = range.to_str().unwrap()["bytes=".len()..]
                .split_once('-')
                .unwrap();
            let part = bytes.slice(first.parse::<usize>().unwrap()..=last.parse().unwrap());
            return Ok((StatusCode::PARTIAL_CONTENT, part).into_response());
        }
        match head.method.as_str() {
            "HEAD" => {
                *touched = Instant::now();
                Ok(length.into_response())
            }
            "DELETE" if touched.elapsed().as_secs() < parameter.parse().unwrap() => {
                Err(StatusCode::PRECONDITION_FAILED)
            }
            "DELETE" => self
                .blobs
                .remove(key)
                .map(|_| Response::default())
                .ok_or(StatusCode::NOT_FOUND),
            _ if Digest::of(bytes) == key.1 => Ok(bytes.clone().into_response()),
            method => {
                let (bytes, _) = self.blobs.remove(key).unwrap();
                let cut = Body::from_stream(futures::stream::iter([std::io::Result::Ok(
                    bytes.slice(1..),
                )]));
                if method == "GET" {
                    Ok((length, cut).into_response())
                } else {
                    Err(StatusCode::NOT_FOUND)
                }
            }
        }
    }
}
