//! Tests with a device plugin on a real socket.

use futures::{StreamExt, stream};
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use preconditions::wait::in_time;
use proto::device_plugin::device_plugin_server::{DevicePlugin, DevicePluginServer};
use proto::device_plugin::registration_client::RegistrationClient;
use proto::device_plugin::{
    AllocateResponse, ContainerAllocateResponse, Device, DeviceSpec, Empty, ListAndWatchResponse,
    PreStartContainerResponse, PreferredAllocationResponse, RegisterRequest,
};
use serde_json::json;
use tokio::net::UnixListener;
use tokio::task::JoinSet;
use tonic::{Request, Response, Status};

use super::*;

const GPU: &str = "example.com/gpu";

/// Plugin with two healthy devices and an unhealthy one.
struct FakePlugin;

#[tonic::async_trait]
impl DevicePlugin for FakePlugin {
    type ListAndWatchStream = stream::BoxStream<'static, Result<ListAndWatchResponse, Status>>;

    async fn get_device_plugin_options(
        &self,
        _: Request<Empty>,
    ) -> Result<Response<DevicePluginOptions>, Status> {
        Ok(DevicePluginOptions::default().into())
    }

    async fn list_and_watch(
        &self,
        _: Request<Empty>,
    ) -> Result<Response<Self::ListAndWatchStream>, Status> {
        let devices = [("a", "Healthy"), ("b", "Unhealthy"), ("c", "Healthy")];
        let devices = devices
            .map(|(id, health)| Device {
                id: id.into(),
                health: health.into(),
            })
            .into();
        Ok(stream::iter([Ok(ListAndWatchResponse { devices })])
            .chain(stream::pending())
            .boxed()
            .into())
    }

    async fn get_preferred_allocation(
        &self,
        _: Request<PreferredAllocationRequest>,
    ) -> Result<Response<PreferredAllocationResponse>, Status> {
        Err(Status::unimplemented("not in the options"))
    }

    async fn allocate(
        &self,
        request: Request<AllocateRequest>,
    ) -> Result<Response<AllocateResponse>, Status> {
        let spec = |id| DeviceSpec {
            container_path: "/dev/gpu".into(),
            host_path: format!("/dev/{id}"),
            permissions: "rw".into(),
        };
        let devices = request.get_ref().container_requests[0]
            .devices_ids
            .iter()
            .map(spec)
            .collect();
        let container = ContainerAllocateResponse {
            devices,
            ..ContainerAllocateResponse::default()
        };
        Ok(AllocateResponse {
            container_responses: vec![container],
        }
        .into())
    }

    async fn pre_start_container(
        &self,
        _: Request<PreStartContainerRequest>,
    ) -> Result<Response<PreStartContainerResponse>, Status> {
        Err(Status::unimplemented("not in the options"))
    }
}

/// Registers the plugin, and serves it until the task is dropped.
async fn run_plugin(dir: PathBuf) {
    let listener = UnixListener::bind(dir.join("gpu.sock")).unwrap();
    let request = RegisterRequest {
        version: "v1beta1".into(),
        endpoint: "gpu.sock".into(),
        resource_name: GPU.into(),
    };
    let channel = unix_grpc::connect(&dir.join("kubelet.sock")).await.unwrap();
    RegistrationClient::new(channel)
        .register(request)
        .await
        .unwrap();
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        let service = TowerToHyperService::new(DevicePluginServer::new(FakePlugin));
        connections.spawn(
            http2::Builder::new(TokioExecutor::new())
                .serve_connection(TokioIo::new(stream), service),
        );
    }
}

/// Starts a manager and its plugin, and waits for the devices. Returns the tasks of both.
async fn start(dir: &Path) -> (Arc<DeviceManager>, [tokio::task::JoinHandle<()>; 2]) {
    let manager = DeviceManager::new(dir);
    let sockets = tempfile::tempdir_in(dir).unwrap().keep();
    let serving = manager.clone();
    let served = sockets.clone();
    let server = tokio::spawn(async move { serving.run(&served).await });
    while !sockets.join("kubelet.sock").exists() {
        tokio::task::yield_now().await;
    }
    let plugin = tokio::spawn(run_plugin(sockets));
    wait_for(&manager, DeviceCount { all: 3, healthy: 2 }).await;
    (manager, [server, plugin])
}

async fn wait_for(manager: &DeviceManager, expected: DeviceCount) {
    let mut changes = manager.subscribe();
    while manager.counts().get(GPU) != Some(&expected) {
        in_time("the devices change", changes.changed())
            .await
            .unwrap();
    }
}

/// Allocates one device for the pod `uid`, while the pods `running` have ready sandboxes. Returns
/// its path or the error.
async fn allocate(manager: &DeviceManager, uid: &str, running: &[&str]) -> String {
    let sandbox = |uid: &&str| SandboxStatus {
        id: cri::SandboxId((*uid).to_owned()),
        pod_uid: (*uid).to_owned(),
        pod_name: String::new(),
        pod_namespace: String::new(),
        attempt: 0,
        ready: true,
        created_at: jiff::Timestamp::UNIX_EPOCH,
        ips: Vec::new(),
        labels: BTreeMap::new(),
    };
    fs::create_dir_all(manager.state_dir.join("pods").join(uid)).unwrap();
    let container =
        json!({"name": "c", "resources": {"limits": {GPU: "1", "example.com/license": "5"}}});
    let container = serde_json::from_value(container).unwrap();
    let sandboxes = || std::future::ready(Ok(running.iter().map(sandbox).collect()));
    match manager
        .allocate((&Pod::default(), &container), &sandbox(&uid), sandboxes)
        .await
    {
        Ok(allocations) => allocations[0].devices[0].host_path.display().to_string(),
        Err(error) => error.to_string(),
    }
}

#[tokio::test]
async fn pods_keep_their_own_devices_across_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let (manager, [server, plugin]) = start(dir.path()).await;
    assert_eq!(allocate(&manager, "one", &[]).await, "/dev/a");
    assert_eq!(allocate(&manager, "two", &["one"]).await, "/dev/c");
    assert!(
        allocate(&manager, "three", &["one", "two"])
            .await
            .ends_with("only 0 are healthy and not in use")
    );
    plugin.abort();
    wait_for(&manager, DeviceCount::default()).await;
    server.abort();

    let without_plugin = DeviceManager::new(dir.path());
    assert!(
        allocate(&without_plugin, "three", &[])
            .await
            .ends_with("plugin is not running on this node")
    );
    let (manager, _tasks) = start(dir.path()).await;
    assert_eq!(allocate(&manager, "two", &["two"]).await, "/dev/c");
    assert_eq!(allocate(&manager, "three", &["two"]).await, "/dev/a");
}
