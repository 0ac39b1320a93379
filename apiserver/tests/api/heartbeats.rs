//! Heartbeats of a simulated node agent, and who may read them.

use http::StatusCode;
use proto::tunnel::{HeartbeatAck, NodeHeartbeat, NodeUsage};
use serde_json::json;

use crate::agent;
use crate::support::Cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heartbeat_is_acknowledged_and_served_to_readers_of_nodes() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin_client().await;
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "node-1"}});
    assert_eq!(
        admin.post("/api/v1/nodes", &node).await.0,
        StatusCode::CREATED
    );
    for (node, needs_lease) in [("node-1", false), ("not-registered", true)] {
        let usage = Some(NodeUsage {
            cpu_millis: 1500,
            memory_bytes: 4096,
        });
        let heartbeat = NodeHeartbeat {
            usage,
            unreachable_nodes: vec!["node-2".into()],
            ..NodeHeartbeat::default()
        };
        let mut client = agent::connect(&cluster, node).await;
        let mut acks = client
            .heartbeats(futures::stream::iter([heartbeat]))
            .await
            .unwrap()
            .into_inner();
        assert_eq!(
            acks.message().await.unwrap(),
            Some(HeartbeatAck {
                server: 1,
                servers: 1,
                needs_lease,
                routing: Some(proto::tunnel::ClusterRouting::default()),
                min_interval_millis: 10,
            })
        );
    }
    let (_, mut list) = admin.get("/orlop/v1/heartbeats").await;
    assert!(list["items"][0]["ageMillis"].take().is_u64(), "{list}");
    let usage = json!({"cpuMillis": 1500, "memoryBytes": 4096});
    let item = json!({"node": "node-1", "ageMillis": null, "usage": usage, "unreachableNodes": ["node-2"]});
    assert_eq!(list["items"], json!([item]));

    for (user, expected) in [
        ("system:kube-scheduler", StatusCode::OK),
        ("nobody", StatusCode::FORBIDDEN),
    ] {
        for path in ["/orlop/v1/heartbeats", "/orlop/v1/heartbeats/silence"] {
            let mut request = admin.request(http::Method::GET, path, "");
            request
                .headers_mut()
                .insert("impersonate-user", user.parse().unwrap());
            assert_eq!(
                admin.send(request).await.status(),
                expected,
                "{user} {path}"
            );
        }
    }
    cluster.stop().await;
}
