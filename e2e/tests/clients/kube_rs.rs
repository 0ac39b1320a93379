//! kube-rs with `kube-runtime` and `kube-derive`: a custom resource from a Rust type, and a controller that uses a
//! finalizer, server-side apply, owned objects and events. Also tests reflectors, leases and pod subresources.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use e2e::image;
use futures::{StreamExt as _, TryStreamExt as _};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Pod};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{
    AttachParams, DeleteParams, ListParams, LogParams, Patch, PatchParams, PostParams,
};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Api, Client, Config, CustomResourceExt as _, Resource as _, ResourceExt as _};
use kube_derive::CustomResource;
use kube_runtime::controller::{Action, Controller};
use kube_runtime::events::{Event as EventRecord, EventType, Recorder, Reporter};
use kube_runtime::finalizer::{Event, finalizer};
use kube_runtime::wait::{await_condition, conditions};
use kube_runtime::{WatchStreamExt as _, reflector, watcher};
use preconditions::timeouts::default_timeout;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;

const NAMESPACE: &str = "kube-rs";
const MANAGER: &str = "kube-rs-controller";
const FINALIZER: &str = "kube-rs.example.com/done";

/// A window with a number of panes.
#[derive(CustomResource, Clone, Debug, PartialEq, Deserialize, Serialize, JsonSchema)]
#[kube(
    group = "kube-rs.example.com",
    version = "v1",
    kind = "Window",
    namespaced,
    status = "WindowStatus"
)]
#[kube(crates(kube = "kube_derive"))]
#[kube(
    shortname = "win",
    category = "all",
    validation = "self.spec.panes < 10"
)]
#[kube(printcolumn = r#"{"name":"Panes","type":"integer","jsonPath":".spec.panes"}"#)]
#[kube(scale = r#"{"specReplicasPath":".spec.panes","statusReplicasPath":".status.panes"}"#)]
pub struct WindowSpec {
    /// Number of panes.
    #[schemars(range(min = 1))]
    panes: i32,
    #[serde(default = "clear")]
    color: String,
    #[serde(default)]
    note: Option<String>,
}

/// Observed state of a window.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize, JsonSchema)]
pub struct WindowStatus {
    panes: i32,
}

struct Context {
    client: Client,
    recorder: Recorder,
}

fn clear() -> String {
    "clear".to_owned()
}

/// Runs all steps on the cluster of a kubeconfig.
pub fn test(kubeconfig: &Path) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let read = Kubeconfig::read_from(kubeconfig)?;
        let config = Config::from_custom_kubeconfig(read, &KubeConfigOptions::default()).await?;
        let client = Client::try_from(config)?;
        let namespace = serde_json::from_value(json!({"metadata": {"name": NAMESPACE}}))?;
        Api::<Namespace>::all(client.clone())
            .create(&PostParams::default(), &namespace)
            .await?;
        create_crd(&client).await.context("creating the CRD")?;
        let controller = tokio::spawn(run_controller(client.clone()));
        test_reconciliation(&client).await.context("reconciling")?;
        test_watch(&client).await.context("watching")?;
        test_lease(&client).await.context("updating a lease")?;
        test_pod_streams(&client).await.context("streaming")?;
        test_deletion(&client).await.context("deleting")?;
        controller.abort();
        Ok(())
    })
}

async fn within<T>(what: &str, future: impl Future<Output = T>) -> Result<T> {
    timeout(default_timeout(), future)
        .await
        .with_context(|| format!("{what}: timed out"))
}

/// HTTP status code of an API error, otherwise 0.
fn code(error: &kube::Error) -> u16 {
    match error {
        kube::Error::Api(status) => status.code,
        _ => 0,
    }
}

async fn create_crd(client: &Client) -> Result<()> {
    let crds: Api<CustomResourceDefinition> = Api::all(client.clone());
    let name = Window::crd_name();
    crds.patch(
        name,
        &PatchParams::apply(MANAGER),
        &Patch::Apply(Window::crd()),
    )
    .await?;
    let established = await_condition(crds, name, conditions::is_crd_established());
    within("the CRD is established", established).await??;
    Ok(())
}

// ---- controller ----

async fn run_controller(client: Client) {
    let windows: Api<Window> = Api::namespaced(client.clone(), NAMESPACE);
    let owned: Api<ConfigMap> = Api::namespaced(client.clone(), NAMESPACE);
    let recorder = Recorder::new(
        client.clone(),
        Reporter {
            controller: MANAGER.into(),
            instance: None,
        },
    );
    Controller::new(windows, watcher::Config::default())
        .owns(owned, watcher::Config::default())
        .run(
            reconcile,
            |_, _, _| Action::requeue(Duration::from_millis(200)),
            Arc::new(Context { client, recorder }),
        )
        // Errors are retried. If one persists, the test times out.
        .for_each(|_| std::future::ready(()))
        .await;
}

async fn reconcile(
    window: Arc<Window>,
    context: Arc<Context>,
) -> Result<Action, kube_runtime::finalizer::Error<kube::Error>> {
    let windows: Api<Window> = Api::namespaced(context.client.clone(), NAMESPACE);
    finalizer(&windows, FINALIZER, window, |event| async {
        match event {
            Event::Apply(window) => apply(&windows, &window, &context).await,
            Event::Cleanup(window) => clean_up(&window, &context).await,
        }
    })
    .await
}

/// Applies a ConfigMap for each pane, and the status.
async fn apply(
    windows: &Api<Window>,
    window: &Window,
    context: &Context,
) -> Result<Action, kube::Error> {
    let maps: Api<ConfigMap> = Api::namespaced(context.client.clone(), NAMESPACE);
    for pane in 0..window.spec.panes {
        let name = format!("{}-{pane}", window.name_any());
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"color": window.spec.color},
            "metadata": {"name": name, "labels": {"pane-of": window.name_any()},
                "ownerReferences": window.controller_owner_ref(&())}});
        let map = with_list(map, "ownerReferences");
        maps.patch(
            &name,
            &PatchParams::apply(MANAGER).force(),
            &Patch::Apply(map),
        )
        .await?;
    }
    if window
        .status
        .as_ref()
        .is_none_or(|status| status.panes != window.spec.panes)
    {
        let status = json!({"apiVersion": "kube-rs.example.com/v1", "kind": "Window", "status": {"panes": window.spec.panes}});
        windows
            .patch_status(
                &window.name_any(),
                &PatchParams::apply(MANAGER).force(),
                &Patch::Apply(status),
            )
            .await?;
        let event = EventRecord {
            type_: EventType::Normal,
            reason: "Glazed".into(),
            note: Some(format!("window has {} panes", window.spec.panes)),
            action: "Glaze".into(),
            secondary: None,
        };
        context
            .recorder
            .publish(&event, &window.object_ref(&()))
            .await?;
    }
    Ok(Action::await_change())
}

/// Replaces a metadata field with a list that contains its value.
fn with_list(mut map: Value, field: &str) -> Value {
    let value = map["metadata"][field].take();
    map["metadata"][field] = json!([value]);
    map
}

async fn clean_up(window: &Window, context: &Context) -> Result<Action, kube::Error> {
    let maps: Api<ConfigMap> = Api::namespaced(context.client.clone(), NAMESPACE);
    let marker = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "cleaned", "labels": {"of": window.name_any()}}});
    maps.patch(
        "cleaned",
        &PatchParams::apply(MANAGER).force(),
        &Patch::Apply(marker),
    )
    .await?;
    Ok(Action::await_change())
}

// ---- tests ----

async fn test_reconciliation(client: &Client) -> Result<()> {
    let windows: Api<Window> = Api::namespaced(client.clone(), NAMESPACE);
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), NAMESPACE);
    let created = windows
        .create(
            &PostParams::default(),
            &Window::new(
                "front",
                WindowSpec {
                    panes: 2,
                    color: clear(),
                    note: None,
                },
            ),
        )
        .await?;
    ensure!(
        created.spec.color == "clear" && created.meta().generation == Some(1),
        "{created:?}"
    );
    let has = |panes: i32| {
        move |window: Option<&Window>| {
            window.is_some_and(|window| {
                window
                    .status
                    .as_ref()
                    .is_some_and(|status| status.panes == panes)
            })
        }
    };
    within(
        "the status",
        await_condition(windows.clone(), "front", has(2)),
    )
    .await??;
    let panes = ListParams::default().labels("pane-of=front");
    ensure!(maps.list(&panes).await?.items.len() == 2);
    // 10 violates the validation rule and 0 the schema. Scaling to 3 is valid.
    let merge = |panes: i32| Patch::Merge(json!({"spec": {"panes": panes}}));
    for wrong in [10, 0] {
        let refused = windows
            .patch("front", &PatchParams::default(), &merge(wrong))
            .await;
        ensure!(
            refused.as_ref().is_err_and(|error| code(error) == 422),
            "{refused:?}"
        );
    }
    windows
        .patch_scale(
            "front",
            &PatchParams::default(),
            &Patch::Merge(json!({"spec": {"replicas": 3}})),
        )
        .await?;
    within(
        "the new status",
        await_condition(windows.clone(), "front", has(3)),
    )
    .await??;
    ensure!(maps.list(&panes).await?.items.len() == 3);
    // The controller re-creates an owned object.
    maps.delete("front-0", &DeleteParams::default()).await?;
    within(
        "the pane is re-created",
        await_condition(maps.clone(), "front-0", conditions::is_created()),
    )
    .await??;
    // Another manager gets a conflict if it applies a field that the controller owns.
    let other = json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"color": "red"}});
    let conflict = maps
        .patch(
            "front-0",
            &PatchParams::apply("other"),
            &Patch::Apply(other),
        )
        .await;
    ensure!(
        conflict
            .as_ref()
            .is_err_and(|error| code(error) == 409 && error.to_string().contains(MANAGER)),
        "{conflict:?}"
    );
    let events: Api<k8s_openapi::api::events::v1::Event> =
        Api::namespaced(client.clone(), NAMESPACE);
    let glazed = events
        .list(&ListParams::default().fields("reason=Glazed"))
        .await?;
    ensure!(!glazed.items.is_empty());
    Ok(())
}

/// A reflector with streaming lists (`sendInitialEvents`), a metadata request, and a read-modify-write.
async fn test_watch(client: &Client) -> Result<()> {
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), NAMESPACE);
    let (reader, writer) = reflector::store();
    let config = watcher::Config::default()
        .streaming_lists()
        .labels("pane-of");
    let stream = watcher(maps.clone(), config)
        .default_backoff()
        .reflect(writer)
        .applied_objects();
    let reflector_task = tokio::spawn(stream.try_for_each(|_| std::future::ready(Ok(()))));
    within("the reflector is ready", reader.wait_until_ready()).await??;
    ensure!(reader.state().len() == 3, "{} panes", reader.state().len());
    maps.patch(
        "front-1",
        &PatchParams::default(),
        &Patch::Merge(json!({"metadata": {"labels": {"seen": "yes"}}})),
    )
    .await?;
    let key = reflector::ObjectRef::new("front-1").within(NAMESPACE);
    let change = async {
        while reader
            .get(&key)
            .is_none_or(|map| !map.labels().contains_key("seen"))
        {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    within("the reflector has the change", change).await?;
    reflector_task.abort();
    let metadata: Api<ConfigMap> = Api::namespaced(client.clone(), NAMESPACE);
    let partial = metadata.get_metadata("front-1").await?;
    ensure!(partial.labels().contains_key("seen"));
    let windows: Api<Window> = Api::namespaced(client.clone(), NAMESPACE);
    let mut entry = windows
        .entry("front")
        .await?
        .and_modify(|window| window.spec.note = Some("seen".into()))
        .or_insert(|| {
            Window::new(
                "front",
                WindowSpec {
                    panes: 1,
                    color: clear(),
                    note: None,
                },
            )
        });
    // The controller may have updated the object at the same time.
    match entry.commit(&PostParams::default()).await {
        Ok(()) | Err(kube::api::entry::CommitError::Save(_)) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Updating a lease with an old resourceVersion fails, so only one client can take it.
async fn test_lease(client: &Client) -> Result<()> {
    let leases: Api<Lease> = Api::namespaced(client.clone(), NAMESPACE);
    let lease = |holder: &str| {
        json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": "leader"},
        "spec": {"holderIdentity": holder, "leaseDurationSeconds": 15, "renewTime": "2026-01-01T00:00:00.000001Z"}})
    };
    let first: Lease = serde_json::from_value(lease("a"))?;
    let held = leases.create(&PostParams::default(), &first).await?;
    let duplicate = leases.create(&PostParams::default(), &first).await;
    ensure!(
        duplicate.as_ref().is_err_and(|error| code(error) == 409),
        "{duplicate:?}"
    );
    let mut renewed = held.clone();
    renewed.spec.get_or_insert_default().holder_identity = Some("b".into());
    leases
        .replace("leader", &PostParams::default(), &renewed)
        .await?;
    let stale = leases
        .replace("leader", &PostParams::default(), &held)
        .await;
    ensure!(
        stale.as_ref().is_err_and(|error| code(error) == 409),
        "{stale:?}"
    );
    Ok(())
}

/// exec and port-forward over WebSockets, and logs.
async fn test_pod_streams(client: &Client) -> Result<()> {
    let pods: Api<Pod> = Api::namespaced(client.clone(), NAMESPACE);
    let pod = serde_json::from_value(
        json!({"metadata": {"name": "server"}, "spec": {"terminationGracePeriodSeconds": 1,
        "containers": [{"name": "main", "image": image::TOOL, "args": ["serve"]}]}}),
    )?;
    // Pods are rejected until a controller has created the default service account.
    let created = async {
        while let Err(error) = pods.create(&PostParams::default(), &pod).await {
            if code(&error) != 403 {
                return Err(error);
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    };
    within("the pod is created", created).await??;
    within(
        "the pod runs",
        await_condition(pods.clone(), "server", conditions::is_pod_running()),
    )
    .await??;
    let mut process = pods
        .exec(
            "server",
            ["/tool", "echo", "hello"],
            &AttachParams::default(),
        )
        .await?;
    let mut stdout = String::new();
    process
        .stdout()
        .context("no output")?
        .read_to_string(&mut stdout)
        .await?;
    let status = process
        .take_status()
        .context("no status")?
        .await
        .context("no status came")?;
    ensure!(
        stdout == "hello\n" && status.status.as_deref() == Some("Success"),
        "{stdout:?} {status:?}"
    );
    let mut forward = pods.portforward("server", &[8080]).await?;
    let mut stream = forward
        .take_stream(8080)
        .ok_or_else(|| anyhow!("no stream"))?;
    tokio::io::AsyncWriteExt::write_all(
        &mut stream,
        b"GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n",
    )
    .await?;
    let mut response = String::new();
    within("the response", stream.read_to_string(&mut response)).await??;
    ensure!(response.starts_with("HTTP/1.1 200 OK"), "{response}");
    let logs = async {
        while !pods
            .logs("server", &LogParams::default())
            .await?
            .contains("listens on 8080")
        {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok::<(), kube::Error>(())
    };
    within("the log", logs).await??;
    Ok(())
}

/// Deletes the custom resource: the finalizer runs and owned objects are deleted. Then deletes the CRD.
async fn test_deletion(client: &Client) -> Result<()> {
    let windows: Api<Window> = Api::namespaced(client.clone(), NAMESPACE);
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), NAMESPACE);
    let uid = windows.get("front").await?.uid().context("no uid")?;
    windows.delete("front", &DeleteParams::foreground()).await?;
    within(
        "the window is deleted",
        await_condition(windows, "front", conditions::is_deleted(&uid)),
    )
    .await??;
    ensure!(
        maps.get_opt("cleaned").await?.is_some(),
        "the finalizer did not run"
    );
    let panes_deleted = async {
        loop {
            if maps
                .list(&ListParams::default().labels("pane-of=front"))
                .await?
                .items
                .is_empty()
            {
                return Ok::<(), kube::Error>(());
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    within("the panes are deleted", panes_deleted).await??;
    let crds: Api<CustomResourceDefinition> = Api::all(client.clone());
    match crds
        .delete(Window::crd_name(), &DeleteParams::default())
        .await
    {
        Ok(_) => Ok(()),
        Err(error) => bail!("cannot delete the CRD: {error}"),
    }
}
