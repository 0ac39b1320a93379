//! Tests of expiry, pruning, and the copies before a node's removal.

use oci::Digest;
use serde_json::json;

use super::{Client, manifest, wait};
use crate::clock::simulate;

/// Returns a client of a cluster with the namespace `dev`.
fn client(nodes: &[&str]) -> Client {
    let client = Client::new(nodes);
    client.cluster.insert("namespaces", "", "dev", json!({}));
    client
}

#[test]
fn expired_tags_are_announced_and_a_short_disk_gets_their_space_at_once() {
    simulate(async {
        let client = client(&["a", "b"]);
        for tag in ["v1", "v2", "v3"] {
            client.push("dev/shop", tag, tag.as_bytes()).await;
        }
        let mut image = json!(client.image("dev/shop").await);
        image["metadata"]["annotations"] = json!({"image.orlop.dev/keep-last": "1"});
        client.cluster.insert("images", "dev", "shop", image);
        client.cluster.insert(
            "cronjobs",
            "dev",
            "report",
            json!({"image": "cluster.local/dev/shop:v1"}),
        );

        let _maintenance = client.maintain();
        wait(15).await;
        assert!(
            client
                .image("dev/shop")
                .await
                .status
                .tags
                .keys()
                .eq(["v1", "v3"])
        );
        let event = client.cluster.get("events", "dev", "shop.0").unwrap();
        assert!(
            event["message"].as_str().unwrap().contains("tags: v2."),
            "{event}"
        );
        assert_eq!(client.cluster.holders("dev", b"v2").len(), 2);

        client.cluster.node("a").is_full = true;
        wait(20).await;
        assert_eq!(client.cluster.holders("dev", b"v2").len(), 0);
        client.pull("dev/shop", "v1").await;
    });
}

#[test]
fn prune_frees_the_unused_files_of_its_namespace_and_breaks_no_push() {
    simulate(async {
        let client = client(&["a", "b"]);
        client.push("prod/shop", "v1", b"old").await;
        client.push("dev/other", "v1", b"shared").await;
        for layer in ["old", "shared", "reused", "newest"] {
            client.push("dev/shop", "v1", layer.as_bytes()).await;
        }
        client
            .call(&format!(
                "HEAD /v2/dev/shop/blobs/{}",
                Digest::of(b"reused")
            ))
            .await
            .expect(200, "");
        // The wall clock is not simulated, so the files must be older than the test takes.
        wait(40).await;
        let copies =
            |namespace, layer: &str| client.cluster.holders(namespace, layer.as_bytes()).len();

        for user in [
            "list,delete/prod",
            "list,update/dev",
            "list,delete/dev/shop",
        ] {
            client
                .as_user(user)
                .call("POST /v2/_prune/dev")
                .await
                .expect(403, "cannot");
        }
        let user = client.as_user("list,delete/dev");
        let dry_run = user
            .call("POST /v2/_prune/dev?dryRun=true")
            .await
            .expect(200, "dev/shop@sha256:");
        assert_eq!(copies("dev", "old"), 2);
        assert_eq!(
            user.call("POST /v2/_prune/dev").await.expect(200, "").body,
            dry_run.body
        );
        assert_eq!(
            [
                copies("dev", "old"),
                copies("dev", "shared"),
                copies("prod", "old")
            ],
            [0, 2, 2]
        );
        client
            .put("dev/shop", "v2", &manifest(b"reused"))
            .await
            .expect(201, "");
        client.pull("dev/shop", "v1").await;

        client.cluster.insert(
            "builds",
            "dev",
            "shop",
            json!({"status": {"phase": "Running"}}),
        );
        user.call("POST /v2/_prune/dev?all=true")
            .await
            .expect(409, "a build is running");
        let restoring = json!({"metadata": {"annotations": {"backup.orlop.dev/restoring": "{}"}}});
        client.cluster.insert("namespaces", "", "dev", restoring);
        user.call("POST /v2/_prune/dev")
            .await
            .expect(409, "being restored");
    });
}

#[test]
fn both_holders_can_be_removed_one_after_the_other() {
    simulate(async {
        let client = client(&["a", "b", "c"]);
        client.push("dev/shop", "v1", b"layer").await;
        let holders = client.cluster.holders("dev", b"layer");
        client
            .as_user("update/dev")
            .call("POST /v2/_holders/a")
            .await
            .expect(403, "cluster scope");
        for node in &holders {
            let answer = client.call(&format!("POST /v2/_holders/{node}")).await;
            answer
                .expect(200, "cluster.local/dev/shop")
                .expect(200, r#""failures":[]"#);
            client.cluster.node(node).is_connected = false;
        }
        client.pull("dev/shop", "v1").await;

        let last = client.cluster.holders("dev", b"layer").remove(0);
        client
            .call(&format!("POST /v2/_holders/{last}"))
            .await
            .expect(200, "no other node is connected");
    });
}

#[test]
fn restored_tag_keeps_its_push_time_and_takes_no_place() {
    simulate(async {
        let client = client(&["a", "b"]);
        client.push("dev/shop", "v2", b"current").await;
        client.upload("dev/shop", b"restored").await.expect(201, "");
        let restored = manifest(b"restored");
        client
            .put("dev/shop", "v1?restoredPushTime=yesterday", &restored)
            .await
            .expect(400, "RFC 3339");
        client
            .put(
                "dev/shop",
                "v1?restoredPushTime=1970-01-01T00:00:05Z",
                &restored,
            )
            .await
            .expect(201, "");

        let status = client.image("dev/shop").await.status;
        assert_eq!(status.pushed_tags, ["v2"]);
        assert_eq!(
            status.manifests[&status.tags["v1"]].push_time.as_second(),
            5
        );
    });
}
