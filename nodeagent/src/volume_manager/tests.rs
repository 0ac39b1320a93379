//! Tests of the volume manager with a CSI driver that fails, hangs and disappears, and an agent that restarts.

mod fakes;

use api::component::storage::{attachment_name, unique_volume_name};
use client::InformerFactory;
use client::event_recorder::EventRecorder;
use k8s_openapi::api::core::v1::Pod;
use nodeagent_core::volume::spec::VolumeSpec;
use preconditions::wait::until;
use proto::csi::{NodeExpandVolumeRequest, NodePublishVolumeRequest, NodeStageVolumeRequest};
use proto::plugin_registration::RegistrationStatus;
use serde_json::{Value, json};
use tokio_util::task::AbortOnDropHandle;
use tonic::Code;

use self::fakes::{FakeApi, FakeDriver};
use super::*;
use crate::object_cache::ReferencedObjects;
use crate::plugin_registry::{self, PluginHandler};
use crate::token_manager::TokenManager;

const NODE: &str = "/api/v1/nodes/n";
const CLAIM: &str = "/api/v1/namespaces/shop/persistentvolumeclaims/data";
const VOLUME: &str = "/api/v1/persistentvolumes/pv";
const DRIVER: &str = "/apis/storage.k8s.io/v1/csidrivers/fake.example.com";
const CSI_NODE: &str = "/apis/storage.k8s.io/v1/csinodes/n";
const PUBLISH: &str = "NodePublishVolume";

/// Node with a bound claim `data` of the fake driver.
struct TestNode {
    api: FakeApi,
    driver: FakeDriver,
    manager: Arc<VolumeManager>,
    running: AbortOnDropHandle<()>,
    folder: tempfile::TempDir,
}

impl TestNode {
    async fn new() -> Self {
        let api = FakeApi::default();
        let driver = FakeDriver::default();
        let folder = tempfile::tempdir().unwrap();
        api.patch(NODE, &json!({"metadata": {"name": "n", "uid": "n1"}}));
        api.patch(DRIVER, &json!({"spec": {"attachRequired": false}}));
        let metadata = json!({"name": "data", "namespace": "shop", "uid": "c1"});
        let size = json!({"storage": "1Ki"});
        let status = json!({"phase": "Bound", "capacity": size});
        api.patch(
            CLAIM,
            &json!({"metadata": metadata, "spec": {"volumeName": "pv"}, "status": status}),
        );
        let csi = json!({"driver": FakeDriver::NAME, "volumeHandle": "h"});
        let spec = json!({"claimRef": {"uid": "c1"}, "capacity": size, "csi": csi});
        api.patch(VOLUME, &json!({"metadata": {"name": "pv"}, "spec": spec}));
        let (manager, running) = start(&api, folder.path());
        let node = Self {
            api,
            driver,
            manager,
            running,
            folder,
        };
        node.driver.listen(&node.socket());
        node.manager.became_available.notified().await;
        node
    }

    fn socket(&self) -> PathBuf {
        self.manager.dir.path().join("plugins_registry/s")
    }

    fn restart(&mut self) {
        (self.manager, self.running) = start(&self.api, self.folder.path());
    }

    async fn remove_driver(&self) {
        fs::remove_file(self.socket()).unwrap();
        until("the driver is removed", async || {
            self.api.get(CSI_NODE)["spec"]["drivers"] == json!([])
        })
        .await;
    }

    async fn set_up(&self, uid: &str) -> Result<(), String> {
        self.set_up_volume(
            uid,
            json!({"name": "v", "persistentVolumeClaim": {"claimName": "data"}}),
        )
        .await
    }

    async fn set_up_volume(&self, uid: &str, volume: Value) -> Result<(), String> {
        let metadata = json!({"name": "db", "namespace": "shop", "uid": uid});
        let pod = json!({"metadata": metadata, "spec": {"containers": [], "volumes": [volume]}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let objects = &ReferencedObjects::new(&self.api.client(), None);
        let tokens = &TokenManager::new(self.api.client(), objects.saved.clone());
        let at = PodVolume {
            pod: &pod,
            name: "v",
            objects,
            tokens,
        };
        let outcome = match &pod.spec.as_ref().unwrap().volumes.as_ref().unwrap()[0].csi {
            Some(source) => {
                self.manager
                    .set_up_inline(at, VolumeSpec::of_inline_csi(&pod, "v", source))
                    .await
            }
            None => self.manager.set_up_claim(at).await,
        };
        outcome.map_err(|error| error.to_string())
    }
}

fn start(api: &FakeApi, state_dir: &Path) -> (Arc<VolumeManager>, AbortOnDropHandle<()>) {
    let config = KubeletConfig {
        netns: Some("unused".into()),
        ..KubeletConfig::new("n", state_dir, Vec::new())
    };
    let dir = Arc::new(KubeletDir::new(&config));
    dir.prepare_unshared();
    let informers = InformerFactory::new(api.client());
    let manager = Arc::new(VolumeManager::new(
        &config,
        &informers,
        EventRecorder::disabled(),
        dir,
    ));
    let running = manager.clone();
    let run = async move {
        let handlers: [&dyn PluginHandler; 1] = [&*running];
        tokio::join!(
            plugin_registry::follow(&running.dir, &handlers, &running.registering),
            running.run()
        );
    };
    (manager, AbortOnDropHandle::new(tokio::spawn(run)))
}

/// Drops an operation as soon as a condition is true, like an agent that is killed.
async fn interrupt(
    operation: impl Future<Output = Result<(), String>>,
    condition: impl Fn() -> bool,
) {
    tokio::select! {
        outcome = operation => panic!("the operation has ended: {outcome:?}"),
        () = until("the operation is in progress", async || condition()) => {}
    }
}

#[tokio::test]
async fn driver_is_listed_while_its_socket_exists() {
    let node = TestNode::new().await;
    let entry = json!({"name": FakeDriver::NAME, "nodeID": "id-1", "allocatable": {"count": 3}, "topologyKeys": ["rack"]});
    assert_eq!(node.api.get(CSI_NODE)["spec"]["drivers"], json!([entry]));
    assert_eq!(
        node.api.get(NODE)["metadata"]["labels"],
        json!({"rack": "7"})
    );
    let status = || {
        node.driver
            .last::<RegistrationStatus>("NotifyRegistrationStatus")
    };
    until("the plugin is registered", async || {
        status().is_some_and(|status| status.plugin_registered)
    })
    .await;
    node.remove_driver().await;
    assert!(
        node.set_up("a")
            .await
            .unwrap_err()
            .contains("not found in the list of registered CSI drivers")
    );
    node.api
        .patch(NODE, &json!({"metadata": {"labels": {"rack": "8"}}}));
    node.driver.listen(&node.socket());
    until("the status has the conflict", async || {
        status().is_some_and(|status| status.error.ends_with("but the node has rack=8"))
    })
    .await;
}

#[tokio::test]
async fn pods_share_one_staging_also_after_a_restart() {
    let mut node = TestNode::new().await;
    for uid in ["a", "b", "a"] {
        node.set_up(uid).await.unwrap();
    }
    let target = node
        .driver
        .last::<NodePublishVolumeRequest>(PUBLISH)
        .unwrap()
        .target_path;
    assert_eq!(
        target,
        "/var/lib/kubelet/pods/b/volumes/kubernetes.io~csi/pv/mount"
    );
    assert_eq!(node.driver.take_log(), "Stage, Publish, Publish");
    assert!(
        node.manager
            .metrics()
            .ends_with("persistentvolumeclaim=\"data\"} 90\n")
    );
    node.restart();
    node.set_up("b").await.unwrap();
    node.manager.release("a").await.unwrap();
    assert_eq!(node.driver.take_log(), "Stage, Publish, Unpublish");
    node.manager.release("b").await.unwrap();
    assert_eq!(node.driver.take_log(), "Unpublish, Unstage");
    assert_eq!(
        fs::read_dir(node.manager.dir.path().join("pods"))
            .unwrap()
            .count(),
        0
    );
    assert!(
        node.manager.metrics().is_empty()
            && load_table(node.folder.path()) == MountTable::default()
    );
}

#[tokio::test]
async fn agent_that_is_killed_during_any_call_cleans_up_afterwards() {
    for (method, expected) in [
        ("NodeStageVolume", "Unstage"),
        (PUBLISH, "Unpublish, Unstage"),
        ("NodeUnpublishVolume", "Unpublish, Unstage"),
        ("NodeUnstageVolume", "Unstage"),
    ] {
        let mut node = TestNode::new().await;
        node.driver.set_fault(Some((method, None)));
        let life = async {
            node.set_up("a").await.and(
                node.manager
                    .release("a")
                    .await
                    .map_err(|error| error.to_string()),
            )
        };
        interrupt(life, || node.driver.last::<()>(method).is_some()).await;
        node.driver.set_fault(None);
        node.driver.take_log();
        node.restart();
        assert_eq!(Vec::from_iter(node.manager.pod_uids()), ["a"]);
        node.manager.release("a").await.unwrap();
        assert_eq!(node.driver.take_log(), expected, "{method}");
    }
}

#[tokio::test]
async fn only_a_call_that_may_have_had_an_effect_needs_the_driver_again() {
    for (code, needs_driver) in [(Code::PermissionDenied, false), (Code::Aborted, true)] {
        let node = TestNode::new().await;
        node.driver.set_fault(Some(("NodeStageVolume", Some(code))));
        assert_eq!(
            node.set_up("a").await,
            Err(format!("rpc error: code = {code:?} desc = as ordered"))
        );
        node.remove_driver().await;
        assert_eq!(
            node.manager.release("a").await.is_err(),
            needs_driver,
            "{code:?}"
        );
    }
}

#[tokio::test]
async fn files_that_a_driver_leaves_behind_are_never_deleted() {
    let node = TestNode::new().await;
    node.set_up("a").await.unwrap();
    let target = node
        .manager
        .published("a", "v")
        .unwrap()
        .request
        .target
        .clone();
    fs::create_dir_all(target.join("data")).unwrap();
    assert!(
        node.manager
            .release("a")
            .await
            .unwrap_err()
            .to_string()
            .contains("move what it contains")
    );
    fs::remove_dir(target.join("data")).unwrap();
    node.manager.release("a").await.unwrap();
    assert_eq!(node.driver.take_log(), "Stage, Publish, Unpublish, Unstage");
}

#[tokio::test]
async fn volume_is_reported_as_in_use_and_attached_before_it_is_staged() {
    let node = TestNode::new().await;
    let name = unique_volume_name(FakeDriver::NAME, "h");
    node.api
        .patch(DRIVER, &json!({"spec": {"attachRequired": true}}));
    interrupt(node.set_up("a"), || {
        node.api.get(NODE)["status"]["volumesInUse"] == json!([name])
    })
    .await;
    node.api.patch(
        NODE,
        &json!({"status": {"volumesAttached": [{"name": name, "devicePath": ""}]}}),
    );
    let attachment = format!(
        "/apis/storage.k8s.io/v1/volumeattachments/{}",
        attachment_name("h", FakeDriver::NAME, "n")
    );
    node.api.patch(
        &attachment,
        &json!({"spec": {"source": {}}, "status": {"attached": false}}),
    );
    assert!(
        node.set_up("a")
            .await
            .unwrap_err()
            .contains("not attached yet")
    );
    assert_eq!(node.driver.take_log(), "");
    node.api.patch(
        &attachment,
        &json!({"status": {"attached": true, "attachmentMetadata": {"lun": "4"}}}),
    );
    node.set_up("a").await.unwrap();
    assert_eq!(
        node.driver
            .last::<NodeStageVolumeRequest>("NodeStageVolume")
            .unwrap()
            .publish_context["lun"],
        "4"
    );
    node.manager.release("a").await.unwrap();
    until("no volume is in use", async || {
        node.api.get(NODE)["status"]["volumesInUse"].is_null()
    })
    .await;
}

#[tokio::test]
async fn read_write_once_pod_volume_has_one_pod_at_a_time() {
    let node = TestNode::new().await;
    node.api.patch(
        VOLUME,
        &json!({"spec": {"accessModes": ["ReadWriteOncePod"]}}),
    );
    node.set_up("a").await.unwrap();
    assert!(
        node.set_up("b")
            .await
            .unwrap_err()
            .contains("already in use by another pod")
    );
    node.manager.release("a").await.unwrap();
    node.set_up("b").await.unwrap();
}

#[tokio::test]
async fn expansion_is_reported_in_the_claim_and_never_fails_the_mount() {
    let node = TestNode::new().await;
    node.api
        .patch(VOLUME, &json!({"spec": {"capacity": {"storage": "2Ki"}}}));
    for (code, progress, size) in [
        (Some(Code::Internal), json!("NodeResizeInProgress"), "1Ki"),
        (Some(Code::OutOfRange), json!("NodeResizeInfeasible"), "1Ki"),
        (None, Value::Null, "2Ki"),
    ] {
        node.api.patch(
            CLAIM,
            &json!({"status": {"allocatedResourceStatuses": {"storage": "NodeResizePending"}}}),
        );
        node.driver
            .set_fault(code.map(|code| ("NodeExpandVolume", Some(code))));
        node.set_up("a").await.unwrap();
        let status = &node.api.get(CLAIM)["status"];
        assert_eq!(status["allocatedResourceStatuses"]["storage"], progress);
        assert_eq!(status["capacity"]["storage"], size);
        assert_eq!(
            status["conditions"][0]["type"] == "NodeResizeError",
            code.is_some()
        );
    }
    let request = node
        .driver
        .last::<NodeExpandVolumeRequest>("NodeExpandVolume")
        .unwrap();
    assert_eq!(request.capacity_range.unwrap().required_bytes, 2048);
}

#[tokio::test]
async fn inline_volume_gets_its_secret_and_the_identity_of_its_pod_again_and_again() {
    let node = TestNode::new().await;
    let volume = json!({"name": "v", "csi": {"driver": FakeDriver::NAME, "nodePublishSecretRef": {"name": "key"}}});
    assert!(
        node.set_up_volume("a", volume.clone())
            .await
            .unwrap_err()
            .contains("\"Ephemeral\" not supported")
    );
    let spec = json!({
        "volumeLifecycleModes": ["Ephemeral"], "podInfoOnMount": true, "requiresRepublish": true,
        "tokenRequests": [{"audience": "vault"}], "serviceAccountTokenInSecrets": true,
    });
    node.api.patch(DRIVER, &json!({"spec": spec}));
    node.api.patch(
        "/api/v1/namespaces/shop/secrets/key",
        &json!({"data": {"password": "b3Blbg=="}}),
    );
    let token = json!({"token": "t", "expirationTimestamp": "2100-01-01T00:00:00Z"});
    node.api.patch(
        "/api/v1/namespaces/shop/serviceaccounts/default/token",
        &json!({"status": token}),
    );
    for _ in 0..2 {
        node.set_up_volume("a", volume.clone()).await.unwrap();
        let request = node
            .driver
            .last::<NodePublishVolumeRequest>(PUBLISH)
            .unwrap();
        assert_eq!(request.volume_context["csi.storage.k8s.io/pod.uid"], "a");
        assert_eq!(request.secrets["password"], "open");
        assert_eq!(
            request.secrets["csi.storage.k8s.io/serviceAccount.tokens"],
            json!({"vault": token}).to_string()
        );
        assert_eq!(node.driver.take_log(), "Publish");
    }
}
