//! Tests of repair and garbage collection.

use futures::future::join_all;
use oci::Digest;
use serde_json::json;

use super::{Client, GRACE, manifest, wait};
use crate::clock::simulate;

#[test]
fn a_cluster_without_images_is_left_alone() {
    simulate(async {
        let client = Client::new(&["a", "b"]);
        let _maintenance = client.maintain();
        wait(GRACE.as_secs() * 20).await;
        let state = client.cluster.state.lock();
        assert_eq!((state.writes, state.connections), (0, 2));
    });
}

#[test]
fn a_lost_or_hanging_holder_is_replaced_within_a_minute_and_its_copy_removed_later() {
    simulate(async {
        for hangs in [false, true] {
            let client = Client::new(&["a", "b", "c"]);
            let _maintenance = client.maintain();
            client.push("dev/shop", "v1", b"layer").await;
            let writes = client.cluster.state.lock().writes;
            wait(100).await;
            let lost = client.cluster.holders("dev", b"layer").remove(0);
            let set = |is_lost: bool| {
                let mut node = client.cluster.node(&lost);
                (node.hangs, node.is_connected) = (is_lost && hangs, !is_lost || hangs);
            };
            set(true);
            wait(12).await;
            assert_eq!(
                client.cluster.state.lock().writes,
                writes,
                "neither health nor a short outage is written"
            );
            wait(48).await;
            let blobs = client.image("dev/shop").await.status.blobs;
            assert!(
                blobs
                    .values()
                    .all(|blob| blob.holders.len() == 2 && !blob.holders.contains(&lost)),
                "{blobs:?}"
            );
            set(false);
            assert_eq!(client.cluster.holders("dev", b"layer").len(), 3);
            wait(GRACE.as_secs() * 2).await;
            assert!(
                client
                    .cluster
                    .holders("dev", b"layer")
                    .iter()
                    .eq(&blobs[&Digest::of(b"layer")].holders)
            );
        }
    });
}

#[test]
fn a_missing_copy_is_reported_before_it_is_repaired() {
    simulate(async {
        let client = Client::new(&["a", "b"]);
        let _maintenance = client.maintain();
        client.push("dev/shop", "v1", b"layer").await;
        let writes = client.cluster.state.lock().writes;
        client.cluster.node("b").blobs.clear();
        wait(25).await;
        assert_eq!(
            client.cluster.state.lock().writes,
            writes + 3,
            "the damage, the holders, and the health"
        );
        assert_eq!(client.reasons("dev/shop").await, "BlobsAvailable TwoCopies");
    });
}

#[test]
fn a_loss_before_the_start_and_a_new_push_are_reported_within_seconds() {
    simulate(async {
        for (is_same_server, seconds) in [(true, 2), (false, 6)] {
            let client = Client::new(&["a", "b"]);
            client.push("dev/shop", "v1", b"layer").await;
            for node in ["a", "b"] {
                client.cluster.node(node).blobs.clear();
                client.cluster.node(node).is_connected = false;
            }
            let _maintenance = client.maintain();
            wait(3).await;
            ["a", "b"]
                .into_iter()
                .for_each(|node| client.cluster.node(node).is_connected = true);
            wait(2).await;
            assert_eq!(
                client.reasons("dev/shop").await,
                "BlobsMissing BlobsMissing"
            );
            wait(30).await;
            let pusher = if is_same_server {
                client.clone()
            } else {
                client.through_another_server()
            };
            pusher.push("dev/shop", "v1", b"layer").await;
            wait(seconds).await;
            assert_eq!(client.reasons("dev/shop").await, "BlobsAvailable TwoCopies");
        }
    });
}

#[test]
fn a_second_loss_is_reported_during_a_long_repair() {
    simulate(async {
        let client = Client::new(&["a", "b"]);
        let _maintenance = client.maintain();
        client.push("dev/shop", "v1", b"layer").await;
        client.cluster.node("b").blobs.clear();
        client.cluster.node("b").is_slow = true;
        wait(12).await;
        assert_eq!(
            client.reasons("dev/shop").await,
            "BlobsAvailable CopiesMissing"
        );
        client.cluster.node("a").blobs.clear();
        wait(12).await;
        assert_eq!(
            client.reasons("dev/shop").await,
            "BlobsMissing BlobsMissing"
        );
    });
}

#[test]
fn an_invalid_image_is_reported_and_keeps_its_blobs_while_others_are_repaired() {
    simulate(async {
        let client = Client::new(&["a", "b"]);
        let _maintenance = client.maintain();
        client.push("dev/shop", "v1", b"layer").await;
        client.push("ci/shop", "v1", b"layer").await;
        wait(15).await;
        client.cluster.insert(
            "images",
            "ci",
            "shop",
            json!({"status": {"tags": {"v1": "no digest"}}}),
        );
        client.cluster.node("b").blobs.clear();
        wait(30).await;
        let writes = client.cluster.state.lock().writes;
        wait(GRACE.as_secs() * 3).await;
        assert_eq!(client.cluster.state.lock().writes, writes);
        assert_eq!(client.cluster.holders("dev", b"layer"), ["a", "b"]);
        assert_eq!(client.cluster.holders("ci", b"layer"), ["a"]);
        let image = client.cluster.get("images", "ci", "shop").unwrap();
        assert_eq!(image["status"]["conditions"][0]["status"], "Unknown");
    });
}

#[test]
fn the_wait_for_an_unknown_file_begins_when_it_is_seen_and_survives_a_restart() {
    simulate(async {
        let client = Client::new(&["a"]);
        let day = GRACE * 24;
        let mark = || {
            client
                .cluster
                .get("leases", "kube-system", "orlop-registry-sweep")
        };
        client.cluster.node("a").insert("dev", b"orphan");
        wait(day.as_secs() * 2).await;
        let maintenance = client.maintain();
        wait(GRACE.as_secs() * 2).await;
        assert!(mark().is_some() && !client.cluster.node("a").blobs.is_empty());
        drop(maintenance);
        // The wall clock is not simulated.
        let lease = json!({"metadata": {"creationTimestamp": crate::objects::now() - day}});
        client
            .cluster
            .insert("leases", "kube-system", "orlop-registry-sweep", lease);
        let _maintenance = client.maintain();
        wait(GRACE.as_secs() * 2).await;
        assert!(mark().is_none() && client.cluster.node("a").blobs.is_empty());
    });
}

#[test]
fn a_corrupt_copy_is_never_served_and_is_replaced() {
    simulate(async {
        for (size, damaged_size) in [(10, 10), (10, 5), (300 << 10, 300 << 10)] {
            let client = Client::new(&["a", "b"]);
            let layer = vec![1; size];
            let _maintenance = client.maintain();
            client.push("dev/shop", "v1", &layer).await;
            let key = ("dev".to_owned(), Digest::of(&layer));
            client.cluster.node("a").blobs.get_mut(&key).unwrap().0 = vec![2; damaged_size].into();
            while client.cluster.node("a").blobs.contains_key(&key) {
                let answer = client
                    .call(&format!("GET /v2/dev/shop/blobs/{}", key.1))
                    .await;
                assert!(answer.body == layer || (size > 10 && answer.body == "aborted"));
            }
            wait(30).await;
            assert_eq!(client.cluster.holders("dev", &layer), ["a", "b"]);
        }
    });
}

#[test]
fn lost_blobs_are_reported_until_a_node_or_a_push_brings_them_back() {
    simulate(async {
        let client = Client::new(&["a", "b"]);
        let _maintenance = client.maintain();
        client.push("dev/shop", "v1", b"layer").await;
        let disk = std::mem::take(&mut client.cluster.node("a").blobs);
        client.cluster.node("b").is_connected = false;
        wait(60).await;
        assert_eq!(
            client.reasons("dev/shop").await,
            "BlobsMissing BlobsMissing"
        );
        client
            .call("GET /v2/dev/shop/manifests/v1")
            .await
            .expect(502, "node b: not connected");

        client.cluster.node("renamed").blobs = disk;
        client.cluster.node("renamed").is_connected = true;
        wait(30).await;
        assert_eq!(client.reasons("dev/shop").await, "BlobsAvailable TwoCopies");

        ["a", "renamed"]
            .iter()
            .for_each(|node| client.cluster.node(node).blobs.clear());
        wait(30).await;
        assert_eq!(
            client.reasons("dev/shop").await,
            "BlobsMissing BlobsMissing"
        );
        client.push("dev/shop", "v1", b"layer").await;
        client.pull("dev/shop", "v1").await;
        wait(30).await;
        assert_eq!(client.reasons("dev/shop").await, "BlobsAvailable TwoCopies");
    });
}

#[test]
fn only_unused_content_is_collected_and_only_with_complete_lists() {
    simulate(async {
        let client = Client::new(&["a", "b"]);
        let _maintenance = client.maintain();
        let revision = client.push("dev/shop", "v1", b"revision").await;
        client.cluster.insert(
            "replicasets",
            "dev",
            "shop",
            json!({"image": format!("cluster.local/dev/shop@{revision}")}),
        );
        client.push("dev/shop", "v1", b"unused").await;
        client.push("dev/shop", "v1", b"tagged").await;
        for broken in ["replicasets", "images"] {
            client.cluster.state.lock().broken = broken;
            wait(GRACE.as_secs() * 3).await;
            assert_eq!(client.cluster.holders("dev", b"unused").len(), 2);
        }
        client.cluster.state.lock().broken = "";
        wait(GRACE.as_secs() * 3).await;
        assert_eq!(client.cluster.holders("dev", b"unused").len(), 0);
        client.pull("dev/shop", "v1").await;
        client.pull("dev/shop", revision.as_str()).await;

        client
            .cluster
            .insert("replicasets", "dev", "shop", json!({}));
        client
            .call("DELETE /v2/dev/shop/manifests/v1")
            .await
            .expect(202, "");
        wait(GRACE.as_secs() * 3).await;
        assert_eq!(client.cluster.get("images", "dev", "shop"), None);
        assert!(client.cluster.node("a").blobs.is_empty());
    });
}

#[test]
fn a_blob_that_a_pusher_was_told_of_is_not_collected() {
    simulate(async {
        for (user, status) in [("admin", 201), ("get/dev", 400)] {
            let client = Client::new(&["a"]);
            client.push("dev/shop", "v1", b"tagged").await;
            client.upload("dev/shop", b"layer").await.expect(201, "");
            // The wall clock is not simulated.
            let mut image = json!(client.image("dev/shop").await);
            image["status"]["blobs"][Digest::of(b"layer").as_str()]["linkTime"] =
                json!("2020-01-01T00:00:00Z");
            client.cluster.insert("images", "dev", "shop", image);
            let _maintenance = client.maintain();
            wait(GRACE.as_secs()).await;
            client
                .as_user(user)
                .call(&format!("HEAD /v2/dev/shop/blobs/{}", Digest::of(b"layer")))
                .await
                .expect(200, "");
            wait(GRACE.as_secs() / 2).await;
            client
                .put("dev/shop", "v2", &manifest(b"layer"))
                .await
                .expect(status, "");
        }
    });
}

#[test]
fn two_hundred_pushes_during_garbage_collection_lose_nothing() {
    simulate(async {
        let client = Client::new(&["a", "b", "c"]);
        let _maintenance = client.maintain();
        // Layers come back after 20 to 200 seconds: before, while and after they are unlinked and deleted.
        let pushers = (1..=10_u8).map(|pusher| {
            let client = client.through_another_server();
            async move {
                let repository = format!("dev/shop{}", pusher % 5);
                let tag = format!("v{pusher}");
                for push in 0..20 {
                    let layer = [pusher, push % (pusher + 1)];
                    client.push(&repository, &tag, &layer).await;
                    wait(20).await;
                    assert!(client.cluster.holders("dev", &layer).len() >= 2);
                }
                client.pull(&repository, &tag).await;
            }
        });
        join_all(pushers).await;
        wait(GRACE.as_secs() * 3).await;
        for pusher in 1..=10 {
            let copies: Vec<usize> = (0..=pusher)
                .map(|layer| client.cluster.holders("dev", &[pusher, layer]).len())
                .collect();
            assert_eq!(
                (copies[usize::from(19 % (pusher + 1))], copies.iter().sum()),
                (2, 2),
                "{pusher}: {copies:?}"
            );
        }
    });
}

#[test]
fn a_build_whose_server_is_gone_fails_and_loses_its_own_pod() {
    simulate(async {
        let client = Client::new(&[]);
        client.cluster.insert(
            "builds",
            "dev",
            "stale",
            json!({"status": {"phase": "Running", "podName": "victim"}}),
        );
        client.cluster.insert(
            "pods",
            "dev",
            "own",
            json!({"metadata": {"ownerReferences": [{"uid": "stale"}]}}),
        );
        client.cluster.insert("pods", "dev", "victim", json!({}));
        client
            .cluster
            .insert("builds", "dev", "invalid", json!({"status": {"phase": 1}}));
        for number in 0..11 {
            client.cluster.insert(
                "builds",
                "ci",
                &number.to_string(),
                json!({"status": {"phase": "Succeeded"}}),
            );
        }
        let _maintenance = client.maintain();
        let pods =
            || ["own", "victim"].map(|name| client.cluster.get("pods", "dev", name).is_some());
        wait(60).await;
        assert_eq!(pods(), [true, true]);
        wait(30).await;
        assert_eq!(
            client.cluster.get("builds", "dev", "stale").unwrap()["status"]["phase"],
            "Failed"
        );
        assert_eq!(pods(), [false, true]);
        assert_eq!(
            (0..11)
                .filter_map(|number| client.cluster.get("builds", "ci", &number.to_string()))
                .count(),
            10
        );
    });
}
