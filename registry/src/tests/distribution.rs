//! Tests of pushes and pulls.

use oci::{Descriptor, Digest, Manifest, media_type};
use serde_json::json;

use super::{CONFIG, Client, manifest};
use crate::clock::simulate;

#[test]
fn a_push_is_on_two_nodes_and_survives_the_loss_of_either() {
    simulate(async {
        let client = Client::new(&["a", "b", "c"]);
        let digest = client.push("dev/team/shop", "v1", b"layer").await;
        let status = client.image("dev/team/shop").await.status;
        assert_eq!(
            (
                status.manifests[&digest].platform.as_deref(),
                &*status.tag_list
            ),
            (Some("linux/arm64"), "v1")
        );
        assert_eq!(
            client.reasons("dev/team/shop").await,
            "BlobsAvailable TwoCopies"
        );
        let holders = client.cluster.holders("dev", b"layer");
        assert_eq!(holders.len(), 2);
        for node in holders {
            client.cluster.node(&node).hangs = true;
            client.pull("dev/team/shop", "v1").await;
            client.cluster.node(&node).hangs = false;
        }
    });
}

#[test]
fn one_copy_is_acknowledged_only_if_no_other_node_counts() {
    simulate(async {
        let client = Client::new(&["a"]);
        client.push("dev/shop", "v1", b"one").await;
        assert_eq!(
            client.reasons("dev/shop").await,
            "BlobsAvailable SingleNode"
        );
        client
            .cluster
            .set_ready("b", "Unknown", &api::time::format(jiff::Timestamp::now()));
        client
            .upload("dev/shop", b"two")
            .await
            .expect(503, "two nodes, but these are not reachable: b;");
        client
            .put("dev/shop", "v2", &manifest(b"one"))
            .await
            .expect(503, "not reachable: b;");
        client
            .cluster
            .set_ready("b", "Unknown", "2020-01-01T00:00:00Z");
        client.push("dev/shop", "v2", b"two").await;
        assert_eq!(
            client.reasons("dev/shop").await,
            "BlobsAvailable NodesNotReady"
        );
        client.cluster.node("b").is_connected = true;
        client.cluster.node("b").is_full = true;
        client
            .upload("dev/shop", b"three")
            .await
            .expect(507, "on two nodes: node b");
        client.cluster.node("c").is_connected = true;
        client
            .put("dev/shop", "v3", &manifest(b"one"))
            .await
            .expect(201, "");
        assert_eq!(client.cluster.holders("dev", b"one"), ["a", "c"]);
        Client::new(&[])
            .upload("dev/shop", b"one")
            .await
            .expect(503, "none is reachable");
    });
}

#[test]
fn any_server_continues_an_upload_in_order() {
    simulate(async {
        let client = Client::new(&["a", "b"]);
        let digest = Digest::of(b"abcdef");
        let other = client.through_another_server();
        let start = async || {
            client
                .call("POST /v2/dev/shop/blobs/uploads/")
                .await
                .expect(202, "")
                .header("location")
                .to_owned()
        };
        let path = start().await;
        other
            .send(&format!("PATCH {path}"), &[("content-range", "0-1")], b"ab")
            .await
            .expect(202, "");
        let refused = client
            .send(&format!("PATCH {path}"), &[("content-range", "4-5")], b"ef")
            .await
            .expect(416, "");
        assert_eq!(refused.header("range"), "0-1");
        client
            .send(&format!("PATCH {path}"), &[], b"cd")
            .await
            .expect(202, "");
        assert_eq!(
            other
                .call(&format!("GET {path}"))
                .await
                .expect(204, "")
                .header("range"),
            "0-3"
        );
        other
            .send(&format!("PUT {path}?digest={digest}"), &[], b"ef")
            .await
            .expect(201, "");

        let get = format!("GET /v2/dev/shop/blobs/{digest}");
        for (range, content_range, bytes) in [
            ("1-2", "1-2", "bc"),
            ("4-", "4-5", "ef"),
            ("-1", "5-5", "f"),
            ("3-9", "3-5", "def"),
        ] {
            let answer = client
                .send(&get, &[("range", &format!("bytes={range}"))], b"")
                .await
                .expect(206, "");
            assert_eq!(
                (answer.header("content-range"), &answer.body[..]),
                (&*format!("bytes {content_range}/6"), bytes.as_bytes())
            );
        }
        for range in ["bytes=6-", "bytes=3-1"] {
            client
                .send(&get, &[("range", range)], b"")
                .await
                .expect(416, "");
        }

        client
            .send(&format!("PUT {}?digest={digest}", start().await), &[], b"x")
            .await
            .expect(400, "DIGEST_INVALID");
        let path = start().await;
        client.call(&format!("DELETE {path}")).await.expect(204, "");
        client
            .call(&format!("GET {path}"))
            .await
            .expect(404, "BLOB_UPLOAD_UNKNOWN");
        client
            .call("POST /v2/missing/shop/blobs/uploads/")
            .await
            .expect(404, "NAME_UNKNOWN");
    });
}

#[test]
fn invalid_manifests_are_refused() {
    simulate(async {
        let client = Client::new(&["a"]);
        client
            .put("dev/shop", "v1", &manifest(b"layer"))
            .await
            .expect(400, "MANIFEST_BLOB_UNKNOWN");
        client
            .put("dev/shop", Digest::of(b"").as_str(), &manifest(b""))
            .await
            .expect(400, "DIGEST_INVALID");
        client
            .send("PUT /v2/dev/shop/manifests/v1", &[], &vec![b' '; 5 << 20])
            .await
            .expect(413, "larger than 4 MiB");
        client
            .call("GET /v2/shop/manifests/v1")
            .await
            .expect(400, "NAME_INVALID");
        client
            .call("GET /v2/dev/shop/manifests/v1")
            .await
            .expect(404, "MANIFEST_UNKNOWN");
        client.push("dev/shop", "v1", b"layer").await;
        let mut huge = manifest(b"layer");
        huge.subject = huge.config.clone();
        huge.annotations.insert("a".into(), "a".repeat(1 << 20));
        client
            .put("dev/shop", "v2", &huge)
            .await
            .expect(403, "the repository is full");
    });
}

#[test]
fn tags_repositories_and_referrers_are_listed() {
    simulate(async {
        let client = Client::new(&["a"]);
        for (repository, tag) in [
            ("dev/shop", "c"),
            ("dev/shop", "a"),
            ("dev/shop", "b"),
            ("dev/a/b", "a"),
            ("prod/db", "a"),
        ] {
            client.push(repository, tag, b"layer").await;
        }
        let first = client
            .call("GET /v2/dev/shop/tags/list?n=2")
            .await
            .expect(200, r#"["a","b"]"#);
        assert_eq!(
            first.header("link"),
            r#"</v2/dev/shop/tags/list?n=2&last=b>; rel="next""#
        );
        let last = client
            .call("GET /v2/dev/shop/tags/list?n=2&last=b")
            .await
            .expect(200, r#"["c"]"#);
        assert!(!last.headers.contains_key("link"));
        client
            .call("GET /v2/_catalog")
            .await
            .expect(200, r#"["dev/a/b","dev/shop","prod/db"]"#);

        let subject = Descriptor::of(media_type::OCI_MANIFEST, &manifest(b"layer").to_bytes());
        let mut signature = Manifest::index(vec![]);
        (signature.subject, signature.artifact_type) =
            (Some(subject.clone()), Some("x/signature".into()));
        assert_eq!(
            client
                .put("dev/shop", "sig", &signature)
                .await
                .header("oci-subject"),
            subject.digest.as_str()
        );
        let referrers = format!(
            "GET /v2/dev/shop/referrers/{}?artifactType=x%2F",
            subject.digest
        );
        client
            .call(&format!("{referrers}signature"))
            .await
            .expect(200, Digest::of(&signature.to_bytes()).as_str());
        client
            .call(&format!("{referrers}other"))
            .await
            .expect(200, r#""manifests":[]"#);
    });
}

#[test]
fn a_manifest_that_a_workload_names_cannot_be_deleted() {
    simulate(async {
        let client = Client::new(&["a"]);
        let digest = client.push("dev/shop", "v1", b"layer").await;
        let workload = json!({"image": format!("cluster.local/dev/shop@{digest}")});
        let delete = format!("DELETE /v2/dev/shop/manifests/{digest}");
        client
            .cluster
            .insert("cronjobs", "dev", "nightly", workload.clone());
        client.cluster.insert("pods", "evil", "pin", workload);
        client
            .call("DELETE /v2/dev/shop/manifests/v1")
            .await
            .expect(202, "");
        client
            .call(&delete)
            .await
            .expect(409, "CronJob nightly uses it");
        client
            .cluster
            .insert("cronjobs", "dev", "nightly", json!({}));
        client.call(&delete).await.expect(202, "");
        client
            .call(&format!(
                "DELETE /v2/dev/shop/blobs/{}",
                Digest::of(b"layer")
            ))
            .await
            .expect(202, "");
        assert_eq!(client.image("dev/shop").await.status.blobs.len(), 1);
    });
}

#[test]
fn a_built_image_needs_no_second_node() {
    simulate(async {
        let client = Client::new(&["a"]);
        let names = ["cluster.local/dev/shop".parse().unwrap()];
        let lacks_copy = async |layer: &[u8]| {
            let bytes = manifest(layer).to_bytes();
            [CONFIG, layer, &bytes]
                .iter()
                .for_each(|blob| client.cluster.node("a").insert("dev", blob));
            client
                .registry
                .adopt("dev", "a", &Digest::of(&bytes), &names)
                .await
                .unwrap()
        };
        assert!(!lacks_copy(b"one").await);

        client
            .cluster
            .set_ready("b", "Unknown", &api::time::format(jiff::Timestamp::now()));
        assert!(lacks_copy(b"two").await);
        assert_eq!(
            client.reasons("dev/shop").await,
            "BlobsAvailable CopiesMissing"
        );
    });
}

#[test]
fn a_built_image_is_adopted_with_one_write_per_repository() {
    simulate(async {
        let client = Client::new(&["a", "b", "c"]);
        let names = ["dev/shop", "dev/shop:v1", "prod/shop:v1"]
            .map(|name| format!("cluster.local/{name}").parse().unwrap());
        for (layer, writes) in [(b"one", 4), (b"two", 6)] {
            let bytes = manifest(layer).to_bytes();
            [CONFIG, layer, &bytes]
                .iter()
                .for_each(|blob| client.cluster.node("c").insert("dev", blob));
            client
                .registry
                .adopt("dev", "c", &Digest::of(&bytes), &names)
                .await
                .unwrap();
            assert_eq!(client.cluster.state.lock().writes, writes);
        }
        let incomplete = manifest(b"missing").to_bytes();
        client.cluster.node("c").insert("dev", &incomplete);
        assert!(
            client
                .registry
                .adopt("dev", "c", &Digest::of(&incomplete), &names)
                .await
                .is_err()
        );
        client.cluster.node("c").is_connected = false;
        for (repository, tag) in [
            ("dev/shop", "latest"),
            ("dev/shop", "v1"),
            ("prod/shop", "v1"),
        ] {
            client.pull(repository, tag).await;
        }
    });
}

#[test]
fn one_node_downloads_a_public_layer_for_the_others() {
    simulate(async {
        let client = Client::new(&["a", "b", "c"]);
        let get = format!("GET /v2/_cache/{}", Digest::of(b"layer"));
        client.call(&get).await.expect(403, "only nodes");
        for (node, state, status) in [
            ("c", "wanted", 404),
            ("a", "wanted", 503),
            ("c", "downloading", 503),
            ("c", "layer", 200),
        ] {
            client.cluster.node(node).cache = Some(state);
            client
                .as_user("node:b")
                .call(&get)
                .await
                .expect(status, "layer");
            client.cluster.node(node).cache = None;
        }
    });
}
