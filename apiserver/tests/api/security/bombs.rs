//! Small inputs that would become very large, very deep or very slow to process.

use std::io::Write as _;
use std::time::Instant;

use http::{HeaderValue, Method};
use serde_json::{Value, json};

use super::raw_sockets::{assert_responsive, response_timeout, user_with};
use crate::support::{Client, Cluster};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

/// Sends a body with a content type. Returns status and body, and checks that the response is fast
/// and small.
async fn send_body(
    client: &mut Client,
    method: Method,
    path: &str,
    content_type: &'static str,
    body: impl Into<bytes::Bytes>,
) -> (u16, String) {
    let start = Instant::now();
    let mut request = client.request(method, path, body);
    request
        .headers_mut()
        .insert("content-type", HeaderValue::from_static(content_type));
    let response = client.send(request).await;
    let status = response.status().as_u16();
    let body = http_body_util::BodyExt::collect(response.into_body())
        .await
        .expect("a body")
        .to_bytes();
    assert!(
        start.elapsed() < response_timeout(),
        "{content_type} {path}: {:?}",
        start.elapsed()
    );
    assert!(
        body.len() < 4 << 20,
        "{content_type} {path}: {} bytes",
        body.len()
    );
    (status, String::from_utf8_lossy(&body).into_owned())
}

fn nested(open: &str, inner: &str, close: &str, levels: usize) -> String {
    format!("{}{inner}{}", open.repeat(levels), close.repeat(levels))
}

fn config_map_with(rest: &str) -> String {
    format!(r#"{{"apiVersion":"v1","kind":"ConfigMap","metadata":{{"name":"a"}},{rest}}}"#)
}

/// Wraps a Protobuf message in Kubernetes' envelope, several times if `levels` is more than 1.
fn in_envelope(kind: &str, mut raw: Vec<u8>, levels: usize) -> Vec<u8> {
    let field = |number: u8, bytes: &[u8]| {
        let mut out = vec![number << 3 | 2];
        let mut length = bytes.len();
        while length >= 0x80 {
            out.push(length as u8 | 0x80);
            length >>= 7;
        }
        out.push(length as u8);
        out.extend_from_slice(bytes);
        out
    };
    for level in 0..levels {
        let names = [field(1, b"v1"), field(2, kind.as_bytes())].concat();
        let message = [field(1, &names), field(2, &raw)].concat();
        raw = [b"k8s\0".to_vec(), message].concat();
        if level + 1 < levels {
            // A list, whose items are whole documents.
            raw = field(2, &field(1, &raw));
        }
    }
    raw
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deeply_nested_documents_are_rejected() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let json = "application/json";
    let yaml = "application/yaml";
    let protobuf = "application/vnd.kubernetes.protobuf";
    let post = async |client: &mut Client, content_type, body: Vec<u8>| {
        send_body(client, Method::POST, MAPS, content_type, body)
            .await
            .0
    };
    for body in [
        nested("[", "", "]", 1_000_000),
        "[".repeat(2_000_000),
        config_map_with(&format!(
            r#""data":{}"#,
            nested(r#"{"a":"#, "1", "}", 100_000)
        )),
        config_map_with(&format!(r#""data":{}"#, nested(r#"{"a":"#, "1", "}", 120))),
    ] {
        assert_eq!(post(&mut admin, json, body.into()).await, 400);
    }
    let block: String = (0..1500)
        .map(|level| format!("{}a:\n", " ".repeat(level)))
        .collect();
    let laughs: String = (0..30)
        .map(|n| {
            format!(
                "a{}: &a{} [{}]\n",
                n + 1,
                n + 1,
                format!("*a{n},").repeat(9)
            )
        })
        .collect();
    let chain: String = (0..5000)
        .map(|n| format!("a{}: &a{} [*a{n}]\n", n + 1, n + 1))
        .collect();
    for body in [
        nested("[", "", "]", 200_000),
        nested("{a: ", "1", "}", 1900),
        block,
        format!("a0: &a0 [lol]\n{laughs}"),
        format!("a0: &a0 [lol]\n{chain}"),
        "- ".repeat(50_000),
        "&a [*a]".to_owned(),
        "? ".repeat(50_000),
    ] {
        let start: String = body.chars().take(20).collect();
        assert_eq!(post(&mut admin, yaml, body.into()).await, 400, "{start}");
    }
    assert_eq!(
        post(&mut admin, protobuf, in_envelope("List", Vec::new(), 2000)).await,
        400
    );
    assert_eq!(
        post(
            &mut admin,
            protobuf,
            b"k8s\0\x12\xff\xff\xff\xff\xff\xff\xff\xff\x7f".to_vec()
        )
        .await,
        400
    );
    assert_responsive(&cluster).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deepest_accepted_object_can_be_changed_and_deleted() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let crd = json!({"metadata": {"name": "deeps.example.com"}, "spec": {"group": "example.com", "scope": "Namespaced",
        "names": {"plural": "deeps", "kind": "Deep"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}]}});
    assert_eq!(admin.post(CRDS, &crd).await.0, 201);
    let path = "/apis/example.com/v1/namespaces/default/deeps";
    let mut deepest = 0;
    for levels in (80..130).step_by(1) {
        let spec: Value =
            serde_json::from_str(&nested(r#"{"a":"#, "1", "}", levels)).unwrap_or_default();
        let body = json!({"apiVersion": "example.com/v1", "kind": "Deep", "metadata": {"name": format!("d{levels}")}, "spec": spec});
        let (status, body) = send_body(
            &mut admin,
            Method::POST,
            path,
            "application/json",
            body.to_string(),
        )
        .await;
        if !spec.is_object() || status == 400 {
            continue;
        }
        assert_eq!(status, 201, "{body}");
        deepest = levels;
        let object = format!("{path}/d{levels}");
        let patch = json!({"metadata": {"labels": {"a": "b"}}}).to_string();
        let changed = send_body(
            &mut admin,
            Method::PATCH,
            &object,
            "application/merge-patch+json",
            patch,
        )
        .await;
        assert_eq!(changed.0, 200, "{levels}: {}", changed.1);
        let deleted = send_body(&mut admin, Method::DELETE, &object, "application/json", "").await;
        assert_eq!(deleted.0, 200, "{levels}: {}", deleted.1);
    }
    assert!(deepest >= 90, "{deepest}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn patches_cannot_grow_objects_without_limit() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let object = json!({"metadata": {"name": "a", "annotations": {"x": "y".repeat(100_000)}}, "data": {"k": "v"}});
    assert_eq!(admin.post(MAPS, &object).await.0, 201);
    let path = format!("{MAPS}/a");
    let copies: Vec<Value> = (0..5000)
        .map(|n| json!({"op": "copy", "from": "/metadata/annotations", "path": format!("/metadata/annotations/c{n}")}))
        .collect();
    // Each operation copies the object into itself, which doubles its size and depth.
    let doubling: Vec<Value> = (0..17)
        .map(|n| json!({"op": "copy", "from": "/data", "path": format!("/data{}", "/a".repeat(1 << n))}))
        .collect();
    let nesting: Vec<Value> = (0..150)
        .map(|n| {
            json!({"op": "add", "path": format!("/data{}", "/a".repeat(90 * n + 1)),
            "value": serde_json::from_str::<Value>(&nested(r#"{"a":"#, "{}", "}", 89)).expect("JSON")})
        })
        .collect();
    let moving: Vec<Value> = (0..3000)
        .flat_map(|n| {
            [
                json!({"op": "add", "path": format!("/l{n}"), "value": {}}),
                json!({"op": "move", "from": "/data", "path": format!("/l{n}/a")}),
                json!({"op": "move", "from": format!("/l{n}"), "path": "/data"}),
            ]
        })
        .collect();
    for operations in [copies, doubling, nesting, moving] {
        let body = Value::from(operations).to_string();
        let (status, response) = send_body(
            &mut admin,
            Method::PATCH,
            &path,
            "application/json-patch+json",
            body,
        )
        .await;
        assert_eq!(status, 422, "{response}");
        assert_responsive(&cluster).await;
    }
    let many = Value::from(vec![
        json!({"op": "test", "path": "/data", "value": {"k": "v"}});
        10_001
    ])
    .to_string();
    let (status, _) = send_body(
        &mut admin,
        Method::PATCH,
        &path,
        "application/json-patch+json",
        many,
    )
    .await;
    assert_eq!(status, 413);
    // Deleting many finalizers must be fast.
    let words: Vec<String> = (0..60_000).map(|n| format!("x/f{n}")).collect();
    let patch = json!({"metadata": {"$deleteFromPrimitiveList/finalizers": words}}).to_string();
    let body = json!({"metadata": {"name": "b", "finalizers": words}}).to_string();
    send_body(&mut admin, Method::POST, MAPS, "application/json", body).await;
    send_body(
        &mut admin,
        Method::PATCH,
        &format!("{MAPS}/b"),
        "application/strategic-merge-patch+json",
        patch,
    )
    .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn error_messages_are_bounded() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let key = "k".repeat(1 << 20);
    let doubled = config_map_with(&format!(
        r#""data":{{"{key}":{{{}"a":1}}}}"#,
        r#""a":1,"#.repeat(200_000)
    ));
    let unknown: Vec<String> = (0..100_000).map(|n| format!(r#""u{n}":1"#)).collect();
    let invalid = format!(
        r#"{{"metadata":{{"name":"a"}},"spec":{{"signerName":"a/b","extra":{{"{key}":[{}1]}}}}}}"#,
        "1,".repeat(700_000)
    );
    let requests = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
    for (path, body) in [
        (MAPS, doubled),
        (MAPS, config_map_with(&unknown.join(","))),
        (requests, invalid),
    ] {
        for validation in ["Strict", "Warn", "Ignore"] {
            let path = format!("{path}?fieldValidation={validation}");
            let (status, _) = send_body(
                &mut admin,
                Method::POST,
                &path,
                "application/json",
                body.clone(),
            )
            .await;
            assert!(matches!(status, 201 | 400 | 409 | 422), "{path}: {status}");
        }
    }
    assert_responsive(&cluster).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cost_of_numbers_patterns_and_selectors_is_bounded() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let deployment = |replicas: &str| {
        format!(
            r#"{{"metadata":{{"name":"a"}},"spec":{{"replicas":{replicas},"selector":{{"matchLabels":{{"a":"b"}}}},"template":{{"metadata":{{"labels":{{"a":"b"}}}},"spec":{{"containers":[{{"name":"a","image":"b"}}]}}}}}}}}"#
        )
    };
    let apps = "/apis/apps/v1/namespaces/default/deployments";
    for number in [
        "1e999999999",
        "-1e-999999999",
        "99999999999999999999999999",
        "1.5",
        &"9".repeat(1_000_000),
    ] {
        let (status, body) = send_body(
            &mut admin,
            Method::POST,
            apps,
            "application/json",
            deployment(number),
        )
        .await;
        assert!(matches!(status, 400 | 422), "{status} {body}");
    }
    let volume = |size: &str| {
        json!({"metadata": {"name": "a"}, "spec": {"capacity": {"storage": size}}}).to_string()
    };
    let long = "9".repeat(1_000_000);
    for size in [
        "1e1000000000",
        "1e-1000000000",
        "0.000000000000000000000000000001Ei",
        &long,
        &format!("0.{long}Ki"),
    ] {
        let (status, _) = send_body(
            &mut admin,
            Method::POST,
            "/api/v1/persistentvolumes",
            "application/json",
            volume(size),
        )
        .await;
        assert!(matches!(status, 400 | 422), "{size}: {status}");
    }
    for selector in [
        format!("labelSelector=a+in+({})", "x,".repeat(15_000)),
        format!("labelSelector={}", "!a,".repeat(15_000)),
        format!("fieldSelector={}", "metadata.name!=a,".repeat(3000)),
        format!("labelSelector={}", "(".repeat(50_000)),
        format!("continue={}", "A".repeat(50_000)),
    ] {
        let (status, _) = send_body(
            &mut admin,
            Method::GET,
            &format!("{MAPS}?{selector}"),
            "application/json",
            "",
        )
        .await;
        assert!(matches!(status, 200 | 400 | 410 | 431), "{status}");
        admin = cluster.admin_client().await;
    }
    let schema = |more: Value| {
        let mut field = json!({"type": "string"});
        field
            .as_object_mut()
            .expect("a field")
            .extend(more.as_object().expect("an object").clone());
        json!({"metadata": {"name": "as.example.com"}, "spec": {"group": "example.com", "scope": "Cluster", "names": {"plural": "as", "kind": "A"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object", "properties": {"x": field}}}}]}}).to_string()
    };
    for (more, expected) in [
        (json!({"pattern": "((((a{100}){100}){100}){100})"}), 422),
        (json!({"pattern": "(".repeat(100_000)}), 422),
        (
            json!({"x-kubernetes-validations": [{"rule": nested("(", "true", ")", 100_000)}]}),
            422,
        ),
        (
            json!({"x-kubernetes-validations": [{"rule": "!".repeat(100_000) + "true"}]}),
            422,
        ),
    ] {
        let (status, body) = send_body(
            &mut admin,
            Method::POST,
            &format!("{CRDS}?dryRun=All"),
            "application/json",
            schema(more),
        )
        .await;
        // Rules that are too long to parse are accepted with a warning, but not checked.
        assert!(status == expected || status == 201, "{status} {body}");
    }
    assert_responsive(&cluster).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compressed_request_bodies_are_rejected() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
    encoder
        .write_all(
            config_map_with(&format!(r#""data":{{"a":"{}"}}"#, "0".repeat(64 << 20))).as_bytes(),
        )
        .expect("compressed");
    let compressed = encoder.finish().expect("compressed");
    let mut request = admin.request(Method::POST, MAPS, compressed);
    request
        .headers_mut()
        .insert("content-encoding", HeaderValue::from_static("gzip"));
    let status = admin.send(request).await.status().as_u16();
    assert!(matches!(status, 400 | 415), "{status}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn validation_time_and_errors_of_custom_resources_are_bounded() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let text = json!({"type": "string", "pattern": "^[a-z]{1,60}([-a-z0-9]{0,60}[a-z0-9])?$"});
    let set = json!({"type": "array", "items": text, "x-kubernetes-list-type": "set"});
    let schema = json!({"type": "object", "properties": {"spec": {"type": "object", "properties": {
        "set": set, "map": {"type": "object", "additionalProperties": {"type": "array", "items": text}}}}}});
    let crd = json!({"metadata": {"name": "lists.example.com"}, "spec": {"group": "example.com", "scope": "Namespaced",
        "names": {"plural": "lists", "kind": "List"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}]}});
    assert_eq!(admin.post(CRDS, &crd).await.0, 201);
    let path = "/apis/example.com/v1/namespaces/default/lists";
    let words: Vec<String> = (0..20_000).map(|n| format!("w{n}")).collect();
    let object = |spec: Value| json!({"metadata": {"name": "a"}, "spec": spec}).to_string();
    let (status, body) = send_body(
        &mut admin,
        Method::POST,
        path,
        "application/json",
        object(json!({"set": words})),
    )
    .await;
    assert_eq!(status, 201, "{body}");
    let mut more = words.clone();
    more.push("more".to_owned());
    let patch = json!({"spec": {"set": more}}).to_string();
    let merge = "application/merge-patch+json";
    let (status, body) = send_body(
        &mut admin,
        Method::PATCH,
        &format!("{path}/a"),
        merge,
        patch,
    )
    .await;
    assert_eq!(status, 200, "{body}");
    let key = "k".repeat(1 << 20);
    for invalid in [json!("NO"), json!(1)] {
        let spec = json!({"map": {&key: vec![invalid; 200_000]}});
        let body = object(spec).replace("\"a\"", "\"b\"");
        let (status, _) = send_body(&mut admin, Method::POST, path, "application/json", body).await;
        assert_eq!(status, 422);
    }
    assert_responsive(&cluster).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn defaults_cannot_multiply_without_limit() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let list =
        |inner: Value| json!({"type": "array", "items": inner, "default": vec![json!({}); 100]});
    let mut schema =
        json!({"type": "object", "properties": {"a": {"type": "string", "default": "x"}}});
    for _ in 0..4 {
        schema = json!({"type": "object", "properties": {"a": list(schema)}});
    }
    let crd = json!({"metadata": {"name": "lists.example.com"}, "spec": {"group": "example.com", "scope": "Namespaced",
        "names": {"plural": "lists", "kind": "List"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}]}});
    let (status, body) = admin.post(CRDS, &crd).await;
    assert_eq!(status, 201, "{body}");
    let path = "/apis/example.com/v1/namespaces/default/lists";
    let object = json!({"metadata": {"name": "a"}}).to_string();
    let (status, body) =
        send_body(&mut admin, Method::POST, path, "application/json", object).await;
    assert!(
        status == 413 && body.contains("defaults"),
        "{status} {body}"
    );
    assert_responsive(&cluster).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn combinations_in_rbac_rules_are_limited() {
    let cluster = Cluster::start().await;
    let roles = json!([{"apiGroups": ["rbac.authorization.k8s.io"], "resources": ["roles"], "verbs": ["create"]},
        {"apiGroups": [""], "resources": ["pods"], "verbs": ["*"]}]);
    let mut writer = user_with(&cluster, "writer", false, roles).await;
    let path = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/roles";
    let words = |count: usize| (0..count).map(|n| format!("w{n}")).collect::<Vec<_>>();
    let mut create = async |name: &str, groups: Vec<String>, count: usize| {
        let rule = json!({"apiGroups": groups, "resources": ["pods"], "verbs": words(count), "resourceNames": words(count)});
        let role = json!({"metadata": {"name": name}, "rules": [rule]}).to_string();
        send_body(&mut writer, Method::POST, path, "application/json", role).await
    };
    let (status, body) = create("bomb", words(3000), 3000).await;
    assert!(
        status == 403 && body.contains("combinations"),
        "{status} {body:.200}"
    );
    let (status, body) = create("other", words(20), 20).await;
    assert!(
        status == 403 && body.contains("and 7900 more"),
        "{status} {body:.200}"
    );
    let (status, body) = create("covered", vec![String::new()], 3000).await;
    assert_eq!(status, 201, "{body:.200}");
    cluster.stop().await;
}
