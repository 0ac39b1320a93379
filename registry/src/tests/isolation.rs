//! Tests with hostile clients.

use axum::body::Body;
use bytes::Bytes;
use futures::stream;
use oci::Digest;
use serde_json::json;

use super::{CONFIG, Client, manifest, wait};
use crate::clock::{Instant, simulate};
use crate::registry::{MAX_READS, MAX_WRITES};

#[test]
fn another_namespace_cannot_pull_mount_or_poison_an_image() {
    simulate(async {
        let admin = Client::new(&["a", "b"]);
        let secret = Digest::of(b"secret");
        admin.push("prod/shop", "v1", b"secret").await;
        let evil = admin.as_user("get,list,update,delete/evil");
        let blob = format!("blobs/{secret}");
        for (method, path) in [
            ("GET", &*blob),
            ("DELETE", &blob),
            ("GET", "manifests/v1"),
            ("PUT", "manifests/v1"),
            ("GET", "tags/list"),
            ("POST", "blobs/uploads/"),
        ] {
            evil.call(&format!("{method} /v2/prod/shop/{path}"))
                .await
                .expect(403, "DENIED");
        }
        evil.call("GET /v2/_catalog").await.expect(403, "DENIED");
        evil.call(&format!("GET /v2/evil/..%2Fprod/shop/{blob}"))
            .await
            .expect(400, "NAME_INVALID");
        evil.call(&format!("GET /v2/evil/shop/{blob}"))
            .await
            .expect(404, "BLOB_UNKNOWN");
        let mount = format!("POST /v2/evil/shop/blobs/uploads/?mount={secret}&from=prod/shop");
        evil.call(&mount).await.expect(202, "");
        evil.send(
            &format!("POST /v2/evil/shop/blobs/uploads/?digest={secret}"),
            &[],
            b"poison",
        )
        .await
        .expect(400, "");
        evil.upload("evil/shop", CONFIG).await.expect(201, "");
        evil.put("evil/shop", "v1", &manifest(b"secret"))
            .await
            .expect(400, "MANIFEST_BLOB_UNKNOWN");
        let forged = json!({"spec": {"repository": "forged"}, "status": admin.image("prod/shop").await.status});
        admin.cluster.insert("images", "evil", "forged", forged);
        evil.call(&format!("GET /v2/evil/forged/{blob}"))
            .await
            .expect(404, "BLOB_UNKNOWN");
        admin.pull("prod/shop", "v1").await;

        admin.call(&mount).await.expect(201, "");
        evil.call(&format!("GET /v2/evil/shop/{blob}"))
            .await
            .expect(200, "secret");
    });
}

#[test]
fn permissions_apply_to_one_repository_and_verb() {
    simulate(async {
        let admin = Client::new(&["a"]);
        admin.push("dev/private", "v1", b"secret").await;
        let user = admin.as_user("get,update/dev/shop");
        user.push("dev/shop", "v1", b"layer").await;
        user.call("DELETE /v2/dev/shop/manifests/v1")
            .await
            .expect(403, "cannot delete");
        user.call(&format!(
            "POST /v2/dev/shop/blobs/uploads/?mount={}&from=dev/private",
            Digest::of(b"secret")
        ))
        .await
        .expect(202, "");
        user.put("dev/shop", "v2", &manifest(b"secret"))
            .await
            .expect(400, "MANIFEST_BLOB_UNKNOWN");
        let upload = admin.call("POST /v2/dev/private/blobs/uploads/").await;
        user.call(&format!(
            "GET {}",
            upload.header("location").replace("private", "shop")
        ))
        .await
        .expect(404, "");

        let node = admin.as_user("node:a");
        node.pull("dev/shop", "v1").await;
        node.put("dev/shop", "v2", &manifest(b"layer"))
            .await
            .expect(403, "");
        node.call("GET /v2/prod/shop/manifests/v1")
            .await
            .expect(403, "");

        admin.cluster.insert("namespaces", "", "dev", json!({}));
        assert_eq!(
            node.call("GET /v2/_namespaces/dev")
                .await
                .expect(200, "")
                .body,
            "dev"
        );
        node.call("GET /v2/_namespaces/prod").await.expect(403, "");
        user.call("GET /v2/_namespaces/dev").await.expect(403, "");
    });
}

#[test]
fn stalled_clients_hold_up_only_their_namespace_and_not_for_long() {
    simulate(async {
        let client = Client::new(&["a"]);
        let large = vec![0; 1 << 20];
        client.upload("evil/shop", &large).await.expect(201, "");
        let mut unread = Vec::new();
        for _ in 0..MAX_READS {
            unread.push(
                client
                    .open(
                        &format!("GET /v2/evil/shop/blobs/{}", Digest::of(&large)),
                        &[],
                        Body::empty(),
                    )
                    .await,
            );
        }
        for _ in 0..MAX_WRITES {
            let client = client.clone();
            let line = format!(
                "POST /v2/evil/shop/blobs/uploads/?digest={}",
                Digest::of(b"")
            );
            let endless = Body::from_stream(stream::pending::<std::io::Result<Bytes>>());
            tokio::spawn(async move { client.open(&line, &[], endless).await });
        }
        wait(30).await;
        let start = Instant::now();
        client.push("dev/shop", "v1", b"layer").await;
        assert_eq!(start.elapsed().as_secs(), 0);
        let write = async {
            (
                client.upload("evil/shop", b"layer").await.status,
                start.elapsed().as_secs() > 25,
            )
        };
        let read = async {
            (
                client.call("GET /v2/evil/shop/tags/list").await.status,
                start.elapsed().as_secs() > 25,
            )
        };
        assert_eq!(tokio::join!(write, read), ((201, true), (200, true)));
        assert!(
            axum::body::to_bytes(unread.remove(0).into_body(), usize::MAX)
                .await
                .is_err()
        );
    });
}

#[test]
fn concurrent_pushes_stay_within_the_quota_and_a_refused_blob_is_deleted() {
    simulate(async {
        let client = Client::new(&["a", "b"]);
        let quota = serde_json::json!({"spec": {"hard": {"orlop.dev/image-storage": "1k"}}});
        client
            .cluster
            .insert("resourcequotas", "dev", "images", quota);
        let (a, b) = tokio::join!(
            client.upload("dev/a", &[1; 600]),
            client.upload("dev/b", &[2; 600])
        );
        let (refused, accepted) = if a.status == 201 {
            (b, [1; 600])
        } else {
            (a, [2; 600])
        };
        refused.expect(
            403,
            "exceeded quota: images, requested: orlop.dev/image-storage=600B, used: 600B, limited: 1kB",
        );
        assert_eq!(
            ["a", "b"].map(|node| client.cluster.node(node).blobs.len()),
            [1, 1]
        );
        client.upload("dev/c", &accepted).await.expect(201, "");
        client.upload("ci/a", &[3; 2000]).await.expect(201, "");
    });
}

#[test]
fn files_that_no_image_lists_count_for_the_quota() {
    simulate(async {
        let client = Client::new(&["a", "b"]);
        let quota = serde_json::json!({"spec": {"hard": {"orlop.dev/image-storage": "1k"}}});
        client
            .cluster
            .insert("resourcequotas", "dev", "images", quota);
        client.cluster.node("a").insert("dev", &[1; 1500]);
        client.cluster.node("a").insert("ci", &[1; 5000]);

        client
            .upload("dev/a", &[2; 600])
            .await
            .expect(403, "with the files of deleted images");
        client.upload("dev/a", &[3; 400]).await.expect(201, "");
    });
}
