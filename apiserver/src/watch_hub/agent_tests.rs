//! Counts what the watches of an agent receive while other nodes and their pods change (ADR 062).

use api::registry::ResourceRegistry;
use apiserver_core::request::QueryOptions;
use apiserver_core::request::selectors::ObjectSelector;
use apiserver_core::response::encoder::ResponseEncoder;
use apiserver_core::response::negotiation::{NegotiatedOutput, OutputForm};
use apiserver_core::served_resource::ServedResource;
use futures::FutureExt as _;
use serde_json::{Value, json};

use super::tests::{Log, next, plan};
use super::*;

/// Number of other nodes.
const NODES: u64 = 200;

/// Hub with its history.
struct Cluster {
    log: Log,
    hub: Arc<WatchHub>,
    objects: HashMap<String, Bytes>,
    revision: u64,
}

impl Cluster {
    fn put(&mut self, key: String, mut object: Value) {
        self.revision += 1;
        object["metadata"] =
            json!({"name": key.rsplit('/').next(), "resourceVersion": self.revision.to_string()});
        let value = Bytes::from(object.to_string());
        let change = KvChange::Put {
            value: value.clone(),
            previous: self.objects.insert(key.clone(), value),
        };
        self.hub.deliver(&[self
            .log
            .push(KvEvent::for_tests(self.revision, key, change))]);
    }

    /// Writes the status of a node, and a pod on it.
    fn update(&mut self, node: &str, ready: &str) {
        let conditions =
            [json!({"type": "Ready", "status": ready, "lastHeartbeatTime": self.revision})];
        let images = vec![json!({"names": ["registry.example/image"]}); 50];
        self.put(
            format!("/core/nodes/{node}"),
            json!({"status": {"conditions": conditions, "images": images}}),
        );
        self.put(
            format!("/core/pods/default/on-{node}"),
            json!({"spec": {"nodeName": node}}),
        );
    }

    /// Starts the watches of the agent of `own` after a revision: its pods, its Node, and the peer
    /// view.
    fn watches(&self, after: u64) -> [WatchStream; 3] {
        let nodes = ResourceRegistry::builtin()
            .resource("", "v1", "nodes")
            .expect("nodes are served");
        let of_nodes = |form, field_selector: &str| {
            let options = QueryOptions {
                field_selector: field_selector.into(),
                ..QueryOptions::default()
            };
            let accepted = NegotiatedOutput {
                form,
                ..NegotiatedOutput::default()
            };
            let now = jiff::Timestamp::UNIX_EPOCH;
            WatchPlan {
                prefix: Bytes::from_static(b"/core/nodes/"),
                key: (!field_selector.is_empty()).then(|| Bytes::from_static(b"/core/nodes/own")),
                selector: ObjectSelector::parse(nodes, &options)
                    .unwrap_or_else(|_| panic!("a selector")),
                output: ResponseEncoder::new(ServedResource::Builtin(nodes), accepted, None, now),
                ..plan(after, None)
            }
        };
        let own_node = of_nodes(OutputForm::Plain, "metadata.name=own");
        [
            plan(after, Some("own")),
            own_node,
            of_nodes(OutputForm::NodePeer, ""),
        ]
        .map(|plan| self.hub.watch(plan).expect("started"))
    }
}

/// Returns the events that a watch has ready.
fn received(watch: &mut WatchStream) -> Vec<String> {
    let chunks = Vec::from_iter(std::iter::from_fn(|| next(watch).now_or_never().flatten()));
    String::from_utf8_lossy(&chunks.concat())
        .lines()
        .map(str::to_owned)
        .collect()
}

#[tokio::test]
async fn agent_receives_of_other_nodes_only_changes_of_the_peer_view() {
    let log = Log::default();
    let hub = WatchHub::new(Box::new(log.clone()), 0);
    let mut cluster = Cluster {
        log,
        hub,
        objects: HashMap::new(),
        revision: 0,
    };
    let update_others = |cluster: &mut Cluster| {
        (0..NODES).for_each(|node| cluster.update(&node.to_string(), "True"))
    };
    cluster.update("own", "True");
    update_others(&mut cluster);
    let start = cluster.revision;
    let mut watches = cluster.watches(start);

    update_others(&mut cluster);
    assert!(
        watches.iter().all(WatchStream::is_idle),
        "no watch is even woken"
    );

    cluster.update("own", "True");
    cluster.update("7", "Unknown");
    cluster.update("joined", "True");
    let events = watches.each_mut().map(received);
    assert_eq!(events.each_ref().map(Vec::len), [1, 1, 2]);
    assert!(
        events[2].iter().all(|line| line.len() < 300),
        "{:?}",
        events[2]
    );
    assert_eq!(
        cluster.watches(start).each_mut().map(received),
        events,
        "from the history"
    );
}
