//! Tests of the blob API of a node.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use preconditions::wait::until;

use super::pulls::in_runtime;
use super::*;

/// Sends `METHOD PATH [RANGE]` on a new connection.
pub async fn send(blobs: &Arc<BlobStore>, line: &str, body: &[u8]) -> http::Response<Incoming> {
    let (near, far) = tokio::io::duplex(64 << 10);
    let blobs = Arc::clone(blobs);
    tokio::spawn(hosthttp::serve(
        &hyper::server::conn::http1::Builder::new(),
        far,
        move |request| {
            let blobs = Arc::clone(&blobs);
            async move { blobs.handle(request).await }
        },
    ));
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(near))
        .await
        .unwrap();
    tokio::spawn(connection);
    let parts: Vec<&str> = line.split(' ').collect();
    let request = http::Request::builder().method(parts[0]).uri(parts[1]);
    let request = parts[2..]
        .iter()
        .fold(request, |request, range| request.header("range", *range));
    sender
        .send_request(
            request
                .body(Full::new(Bytes::copy_from_slice(body)))
                .unwrap(),
        )
        .await
        .unwrap()
}

async fn call(blobs: &Arc<BlobStore>, line: &str, body: &str) -> (u16, String) {
    let response = send(blobs, line, body.as_bytes()).await;
    let status = response.status().as_u16();
    (
        status,
        String::from_utf8(
            response
                .into_body()
                .collect()
                .await
                .unwrap()
                .to_bytes()
                .into(),
        )
        .unwrap(),
    )
}

/// Sends requests, and compares the status and a part of the body. `$` in a path is the digest of "hello".
async fn check(blobs: &Arc<BlobStore>, steps: &[(&str, &str, u16, &str)]) {
    for (line, body, status, part) in steps {
        let response = call(blobs, &line.replace('$', &digest_of(b"hello")), body).await;
        assert!(
            response.0 == *status && response.1.contains(part),
            "{line}: {response:?}"
        );
    }
}

fn blob_path(dir: &Path, namespace: &str, content: &[u8]) -> PathBuf {
    dir.join("namespaces")
        .join(namespace)
        .join(oci::Digest::of(content).hex())
}

fn make_old(path: &Path) {
    std::fs::File::open(path)
        .unwrap()
        .set_modified(SystemTime::now() - Duration::from_secs(7200))
        .unwrap();
}

pub fn blobs_belong_to_a_namespace() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("blobs");
    let blobs = BlobStore::open(&dir).unwrap();
    in_runtime(async {
        let refused = [
            ("GET /blobs", "", 200, r#"{"blobs":[]}"#),
            ("HEAD /namespaces/a/blobs/$", "", 404, ""),
            ("PUT /namespaces/../blobs/$", "", 400, "invalid namespace"),
            (
                "PUT /namespaces/a/blobs/sha256:..",
                "",
                400,
                "invalid digest",
            ),
            ("POST /namespaces/a/uploads/..", "", 400, "invalid upload"),
        ];
        check(&blobs, &refused).await;
        assert!(!dir.exists());
        let steps = [
            ("PUT /namespaces/a/blobs/$", "other", 400, "has the digest"),
            ("PUT /namespaces/a/blobs/$", "hello", 200, ""),
            ("GET /namespaces/a/blobs/$", "", 200, "hello"),
            ("GET /namespaces/a/blobs/$ bytes=5-", "", 416, ""),
            ("GET /namespaces/b/blobs/$", "", 404, ""),
            ("GET /cache/$", "", 404, ""),
            ("POST /namespaces/a/blobs/$/verify", "", 200, ""),
            ("GET /blobs", "", 200, r#""namespace":"a""#),
        ];
        check(&blobs, &steps).await;
        let path = format!("/namespaces/a/blobs/{}", digest_of(b"hello"));
        assert_eq!(
            call(&blobs, &format!("GET {path} bytes=1-3"), "").await,
            (206, "ell".to_owned())
        );
        let delete = "DELETE /namespaces/a/blobs/$?minAgeSeconds=3600";
        make_old(&blob_path(&dir, "a", b"hello"));
        assert_eq!(
            send(&blobs, &format!("HEAD {path}"), b"").await.headers()["content-length"],
            "5"
        );
        check(&blobs, &[(delete, "", 412, "")]).await;
        make_old(&blob_path(&dir, "a", b"hello"));
        check(&blobs, &[(delete, "", 200, ""), (delete, "", 404, "")]).await;
    });
    assert_eq!(std::fs::read_dir(dir.join("tmp")).unwrap().count(), 0);
}

pub fn uploads_survive_a_restart_and_are_limited() {
    let dir = tempfile::tempdir().unwrap();
    let uploads = dir.path().join("uploads/a");
    in_runtime(async {
        let start = [
            ("PATCH /namespaces/a/uploads/1?offset=0", "he", 404, ""),
            ("POST /namespaces/a/uploads/1", "", 200, r#"{"size":0}"#),
            (
                "PATCH /namespaces/a/uploads/1?offset=0",
                "he",
                200,
                r#"{"size":2}"#,
            ),
            ("PATCH /namespaces/a/uploads/1?offset=0", "he", 416, ""),
            ("GET /namespaces/b/uploads/1", "", 404, ""),
        ];
        check(&BlobStore::open(dir.path()).unwrap(), &start).await;
        std::fs::create_dir(dir.path().join("tmp")).unwrap();
        std::fs::write(dir.path().join("tmp/0"), "leftover").unwrap();
        let blobs = BlobStore::open(dir.path()).unwrap();
        assert!(!dir.path().join("tmp/0").exists());
        let rest = [
            ("GET /namespaces/a/uploads/1", "", 200, r#"{"size":2}"#),
            (
                "PUT /namespaces/a/uploads/1?digest=$",
                "llo",
                200,
                r#"{"size":5}"#,
            ),
            ("GET /namespaces/a/blobs/$", "", 200, "hello"),
            ("POST /namespaces/a/uploads/2", "", 200, ""),
            ("PUT /namespaces/a/uploads/2?digest=$", "other", 400, ""),
            ("DELETE /namespaces/a/uploads/2", "", 404, ""),
        ];
        check(&blobs, &rest).await;
        (0..1000).for_each(|id| std::fs::write(uploads.join(id.to_string()), "").unwrap());
        let disk = rustix::fs::statvfs(&uploads).unwrap();
        std::fs::File::create(uploads.join("0"))
            .unwrap()
            .set_len(disk.f_blocks * disk.f_frsize / 3)
            .unwrap();
        let limited = [
            ("POST /namespaces/a/uploads/x", "", 429, ""),
            (
                "PATCH /namespaces/a/uploads/1?offset=0",
                "he",
                507,
                "unfinished uploads",
            ),
            ("POST /namespaces/b/uploads/x", "", 200, ""),
            ("PATCH /namespaces/b/uploads/x?offset=0", "he", 200, ""),
        ];
        check(&blobs, &limited).await;
    });
}

pub fn corrupt_copies_are_not_served() {
    let dir = tempfile::tempdir().unwrap();
    let blobs = BlobStore::open(dir.path()).unwrap();
    let large = vec![b'a'; 600_000];
    in_runtime(async {
        let line = format!(
            "GET /namespaces/a/blobs/{}",
            blobs.put("a", &large).await.unwrap()
        );
        assert!(call(&blobs, &line, "").await.1.as_bytes() == large);
        std::fs::write(blob_path(dir.path(), "a", &large), vec![b'b'; large.len()]).unwrap();
        assert!(
            send(&blobs, &line, b"")
                .await
                .into_body()
                .collect()
                .await
                .is_err()
        );
        assert!(!blob_path(dir.path(), "a", &large).exists());
        for (content, line) in [
            ("", "GET /namespaces/a/blobs/$"),
            ("jello", "POST /namespaces/a/blobs/$/verify"),
        ] {
            blobs.put("a", b"hello").await.unwrap();
            std::fs::write(blob_path(dir.path(), "a", b"hello"), content).unwrap();
            check(
                &blobs,
                &[
                    (line, "", 404, ""),
                    ("HEAD /namespaces/a/blobs/$", "", 404, ""),
                ],
            )
            .await;
        }
    });
}

pub fn maintenance_removes_only_what_is_corrupt_or_expired() {
    let dir = tempfile::tempdir().unwrap();
    let blobs = BlobStore::open(dir.path()).unwrap();
    let paths = [
        blob_path(dir.path(), "a", b"corrupt"),
        dir.path().join("uploads/a/expired"),
        blob_path(dir.path(), "a", b"intact"),
        dir.path().join("uploads/a/recent"),
    ];
    in_runtime(async {
        blobs.put("a", b"corrupt").await.unwrap();
        blobs.put("a", b"intact").await.unwrap();
        for id in ["expired", "recent"] {
            call(&blobs, &format!("POST /namespaces/a/uploads/{id}"), "").await;
        }
        std::fs::write(&paths[0], "changed").unwrap();
        paths[1..3].iter().for_each(|path| make_old(path));
        tokio::spawn(Arc::clone(&blobs).maintain());
        until("the blobs are verified", async || {
            dir.path().join("verified").exists() && !paths[1].exists()
        })
        .await;
    });
    assert_eq!(paths.map(|path| path.exists()), [false, false, true, true]);
}

pub fn full_disk_refuses_writes_and_loses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let blobs = BlobStore::open(&dir.path().join("blobs")).unwrap();
    let file = dir.path().join("layer");
    std::fs::write(&file, "hello").unwrap();
    in_runtime(async {
        let wrong = blobs.import("a", &oci::Digest::of(b""), &file).await;
        assert!(matches!(wrong, Err(BlobError::WrongDigest { .. })));
        blobs
            .import("a", &oci::Digest::of(b"hello"), &file)
            .await
            .unwrap();
        check(&blobs, &[("POST /namespaces/a/uploads/1", "", 200, "")]).await;
        let _full = FullDisk::start();
        let steps = [
            ("PUT /namespaces/b/blobs/$", "hello", 507, "too full"),
            (
                "PATCH /namespaces/a/uploads/1?offset=0",
                "he",
                507,
                "too full",
            ),
            ("POST /namespaces/a/uploads/2", "", 507, "too full"),
            ("GET /namespaces/a/blobs/$", "", 200, "hello"),
        ];
        check(&blobs, &steps).await;
    });
}
