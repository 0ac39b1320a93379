//! Images and builds with lost nodes, killed agents, corrupt copies, restores, policies and a public registry.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::builds::{Project, noise, pod};
use e2e::cluster::{Cluster, ClusterDir};
use e2e::distribution::Repository;
use e2e::image::{self, digest};
use e2e::wait::{eventually, eventually_within};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use preconditions::timeouts::default_timeout;
use serde_json::{Value, json};

use super::backups::backup;
use super::{child_of, snapshot};

pub const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];

/// Time within which lost copies must be replaced.
const REPAIR_LIMIT: Duration = Duration::from_secs(60);

fn node_dir(dir: &ClusterDir, node: &str) -> PathBuf {
    dir.data_dir().join("nodes").join(node)
}

/// Returns the directory with a node's blobs of the namespace `shop`.
pub fn blobs_dir(dir: &ClusterDir, node: &str) -> PathBuf {
    node_dir(dir, node).join("blobs/namespaces/shop")
}

fn blob_path(dir: &ClusterDir, node: &str, digest: &str) -> PathBuf {
    blobs_dir(dir, node).join(digest.trim_start_matches("sha256:"))
}

/// Starts the cluster, with a project in the namespace `shop`.
fn start(dir: &ClusterDir, more_programs: &[&str]) -> Result<(Cluster, Project)> {
    let cluster = dir.start()?;
    let project = Project::new(
        &cluster,
        &cluster.kubectl()?.create_namespace("shop")?,
        more_programs,
    )?;
    Ok((cluster, project))
}

/// Builds `app:v1` on `node-1`, and returns its digest. Its last layer is new, and too large to be verified before it is
/// sent.
fn build_app(project: &Project) -> Result<String> {
    project.dockerfile("FROM @base\nCOPY data /\n")?;
    project.write("data", noise(1_000_000)?)?;
    Ok(project.build("node-1", &[])?.digest)
}

fn check_app(project: &Project, image: &str, node: &str) -> Result<()> {
    let output = project.run(image, node, "stat -c %s /data")?;
    ensure!(output == "1000000\n", "{output}");
    Ok(())
}

fn agent_of(dir: &ClusterDir, cluster: &Cluster, node: &str) -> Result<Pid> {
    let file = node_dir(dir, node).join("agent.json");
    Ok(Pid::from_raw(child_of(
        cluster.pid(),
        &file.to_string_lossy(),
    )?))
}

/// Returns the holders of each blob of a repository.
fn holders(project: &Project, repository: &str) -> Result<BTreeMap<String, Vec<String>>> {
    let image = project.kubectl.json(&["images.orlop.dev", repository])?;
    let blobs = image["status"]["blobs"]
        .as_object()
        .context("the Image has no blobs")?;
    blobs
        .iter()
        .map(|(digest, blob)| {
            Ok((
                digest.clone(),
                serde_json::from_value(blob["holders"].clone())?,
            ))
        })
        .collect()
}

/// Checks that each blob of `app` and `base` has two holders, and that both have an intact copy.
fn check_copies(dir: &ClusterDir, project: &Project) -> Result<()> {
    for (blob, nodes) in holders(project, "app")?
        .into_iter()
        .chain(holders(project, "base")?)
    {
        ensure!(nodes.len() == 2, "{blob} is on {nodes:?}");
        for node in nodes {
            let copy = fs::read(blob_path(dir, &node, &blob))
                .with_context(|| format!("{blob} on {node}"))?;
            ensure!(digest(&copy) == blob, "{blob} is corrupt on {node}");
        }
    }
    Ok(())
}

pub fn building_node_destroyed() -> Result<()> {
    let dir = ClusterDir::new(3)?;
    let (cluster, project) = start(&dir, &[])?;
    let agent = agent_of(&dir, &cluster, "node-1")?;
    let node = node_dir(&dir, "node-1");
    let manifest = build_app(&project)?;
    // Without this file, `up` cannot restart the agent.
    fs::remove_file(node.join("agent.json"))?;
    kill(agent, Signal::SIGKILL)?;
    let destroyed = Instant::now();
    for name in ["blobs", "builds"] {
        fs::rename(node.join(name), dir.folder().join(name))?;
    }
    let before = holders(&project, "app")?
        .remove(&manifest)
        .context("the manifest is no blob")?;
    ensure!(
        before.iter().any(|node| node == "node-1"),
        "no copy was lost: the holders are {before:?}"
    );
    let without_copy = NODES
        .into_iter()
        .find(|node| !before.iter().any(|holder| holder == node));
    check_app(
        &project,
        "app:v1",
        without_copy.context("all nodes are holders")?,
    )?;

    let left = REPAIR_LIMIT.saturating_sub(destroyed.elapsed());
    eventually_within(left, "each blob has two copies again", || {
        check_copies(&dir, &project)
    })?;
    println!(
        "two copies after {:.1} s",
        destroyed.elapsed().as_secs_f64()
    );
    let replicated = r#"{.status.conditions[?(@.type=="Replicated")].status}"#;
    project
        .kubectl
        .until("images.orlop.dev/app", replicated, "True")?;
    cluster.stop(Signal::SIGTERM)
}

/// Builds a new image, and changes one byte in a copy of its last layer. Returns the layer's descriptor, and the node.
fn corrupt_a_copy(
    dir: &ClusterDir,
    project: &Project,
    app: &Repository,
) -> Result<(Value, String)> {
    let layer = app.manifest(&build_app(project)?)?["layers"][1].clone();
    let digest = layer["digest"].as_str().context("no second layer")?;
    let node = holders(project, "app")?
        .remove(digest)
        .and_then(|mut nodes| nodes.pop())
        .context("no holder")?;
    let file = fs::File::options()
        .read(true)
        .write(true)
        .open(blob_path(dir, &node, digest))?;
    let mut byte = [0_u8];
    file.read_exact_at(&mut byte, 1000)?;
    file.write_all_at(&[!byte[0]], 1000)?;
    ensure!(
        check_copies(dir, project).is_err(),
        "the check does not see the corrupt copy"
    );
    Ok((layer, node))
}

pub fn corrupt_copies() -> Result<()> {
    let dir = ClusterDir::new(3)?;
    let (cluster, project) = start(&dir, &[])?;
    let app = Repository::new(&cluster.api()?, "shop", "app");

    // A node reads its own copy first.
    let (_, node) = corrupt_a_copy(&dir, &project, &app)?;
    check_app(&project, "app:v1", &node)?;
    eventually_within(
        REPAIR_LIMIT,
        "the copy that a node has read is replaced",
        || check_copies(&dir, &project),
    )?;

    // A server reads any copy, and must not send all of a corrupt one.
    let (layer, node) = corrupt_a_copy(&dir, &project, &app)?;
    let wanted = layer["digest"].as_str().context("no digest")?;
    let corrupt = fs::read(blob_path(&dir, &node, wanted))?;
    let mut pulls = 0;
    while fs::read(blob_path(&dir, &node, wanted)).is_ok_and(|copy| copy == corrupt) {
        pulls += 1;
        ensure!(pulls <= 50, "the corrupt copy is not noticed");
        // The connection may end before the response has begun.
        let Ok(response) = app.send("GET", &format!("blobs/{wanted}"), b"") else {
            continue;
        };
        ensure!(
            layer["size"] != response.body.len() || digest(&response.body) == wanted,
            "a corrupt blob was sent"
        );
    }
    app.check_blob(wanted)?;
    eventually_within(
        REPAIR_LIMIT,
        "the copy that a server has read is replaced",
        || check_copies(&dir, &project),
    )?;
    cluster.stop(Signal::SIGTERM)
}

pub fn agent_killed() -> Result<()> {
    let dir = ClusterDir::new(1)?;
    let before = snapshot(&dir, "")?;
    let (cluster, project) = start(&dir, &[])?;
    let name = cluster.name()?;
    let build = project.start_endless_build("node-1")?;
    kill(agent_of(&dir, &cluster, "node-1")?, Signal::SIGKILL)?;
    let status = build.expect_end("Failed")?;
    ensure!(
        status.code() == Some(1),
        "the client has ended with {status}"
    );
    project.check_secret_is_on_no_disk()?;

    eventually("the agent is connected again", || build_app(&project))?;
    check_app(&project, "app:v1", "node-1")?;
    cluster.stop(Signal::SIGTERM)?;
    snapshot(&dir, &name)?.since(&before).assert_no_leaks()
}

pub fn network_policy() -> Result<()> {
    const POLICY: &str = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: isolate}, \
        spec: {podSelector: {}, policyTypes: [Egress]}}";
    let dir = ClusterDir::new(1)?;
    let (cluster, isolated) = start(&dir, &["bash"])?;
    let open = Project::new(
        &cluster,
        &cluster.kubectl()?.create_namespace("open")?,
        &["bash"],
    )?;
    let host = cluster
        .kubectl()?
        .path("endpointslice/kubernetes", "{.endpoints[0].addresses[0]}")?;
    let socket = UdpSocket::bind((host.as_str(), 0))?;
    socket.set_read_timeout(Some(default_timeout()))?;
    let target = format!("/dev/udp/{host}/{}", socket.local_addr()?.port());
    let send = |project: &Project, text: &str| {
        project.dockerfile(&format!(
            "FROM @base\nRUN bash -c 'echo -n {text} > {target} || true'\n"
        ))?;
        project.build("node-1", &[])
    };
    send(&isolated, "before")?;
    isolated.kubectl.apply(POLICY)?;
    send(&isolated, "denied")?;
    send(&open, "other")?;
    for expected in ["before", "other"] {
        let mut buffer = [0; 16];
        let length = socket
            .recv(&mut buffer)
            .with_context(|| format!("waiting for {expected:?}"))?;
        let text = String::from_utf8_lossy(&buffer[..length]);
        ensure!(
            text == expected,
            "{text:?} has arrived instead of {expected:?}"
        );
    }
    cluster.stop(Signal::SIGTERM)
}

pub fn restored() -> Result<()> {
    let dir = ClusterDir::new(2)?;
    let (cluster, project) = start(&dir, &[])?;
    let image = format!("app:v1@{}", build_app(&project)?);
    backup(&dir, "create")?;

    project.kubectl.ok(&["delete", "namespace", "shop"])?;
    for node in &NODES[..2] {
        fs::remove_dir_all(blobs_dir(&dir, node))?;
    }
    backup(&dir, "restore-namespace shop")?;
    check_copies(&dir, &project).context("after the restore of the namespace")?;
    project
        .kubectl
        .until("serviceaccount/default", "{.metadata.name}", "default")?;
    check_app(&project, &image, "node-2")?;

    cluster.stop(Signal::SIGTERM)?;
    fs::remove_dir_all(dir.data_dir())?;
    backup(
        &dir,
        &format!("restore --data-dir {}", dir.data_dir().display()),
    )?;
    let cluster = dir.start()?;
    backup(&dir, "restore-volumes --adopt")?;
    check_copies(&dir, &project).context("after the restore of the cluster")?;
    check_app(&project, "app:v1", "node-1")?;
    cluster.stop(Signal::SIGTERM)
}

/// Serves an image on loopback until the program ends. Returns its name, and the number of downloads of its layer.
fn public_registry() -> Result<(String, Arc<AtomicUsize>)> {
    let layer = image::shell_layer(&[])?;
    let config = image::configuration(&json!({}), &[&layer])
        .to_string()
        .into_bytes();
    let manifest = image::manifest(&config, &[&layer]).to_string().into_bytes();
    let layer_path = format!("/v2/public/blobs/{}", digest(&layer));
    let files = BTreeMap::from([
        ("/v2/".to_owned(), Vec::new()),
        ("/v2/public/manifests/v1".to_owned(), manifest),
        (format!("/v2/public/blobs/{}", digest(&config)), config),
        (layer_path.clone(), layer),
    ]);
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let downloads = Arc::new(AtomicUsize::new(0));
    let result = (
        format!("{}/public:v1", listener.local_addr()?),
        Arc::clone(&downloads),
    );
    let respond = Arc::new(move |mut stream: TcpStream| -> Result<()> {
        let lines = BufReader::new(&stream).lines().map_while(Result::ok);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        let path = head
            .first()
            .and_then(|line| line.split(' ').nth(1))
            .context("no request")?;
        if path == layer_path {
            downloads.fetch_add(1, Ordering::Relaxed);
            // The other nodes want the layer while it is being downloaded.
            std::thread::sleep(Duration::from_secs(2));
        }
        let (status, body) = files
            .get(path)
            .map_or(("404 Not Found", &[][..]), |body| ("200 OK", body));
        write!(
            stream,
            "HTTP/1.1 {status}\r\ncontent-length: {}\r\nconnection: close\r\n\r\n",
            body.len()
        )?;
        Ok(stream.write_all(body)?)
    });
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let respond = Arc::clone(&respond);
            // An error means that the client has disconnected.
            std::thread::spawn(move || respond(stream));
        }
    });
    Ok(result)
}

/// Restarts the agents with a directory of layers for each, as on separate hosts. Those of `up` share one.
fn separate_layers(dir: &ClusterDir, cluster: &Cluster) -> Result<()> {
    for node in NODES {
        let path = node_dir(dir, node).join("agent.json");
        let images = dir.data_dir().join(format!("images-{node}"));
        let mut config: Value = serde_json::from_slice(&fs::read(&path)?)?;
        *config
            .pointer_mut("/role/Embedded/images")
            .context("the agent has no directory of layers")? = json!(images);
        fs::write(&path, config.to_string())?;
        kill(agent_of(dir, cluster, node)?, Signal::SIGKILL)?;
        // A log comes through the tunnel, as the layers of other nodes do.
        let kubectl = cluster.kubectl()?;
        let name = format!("demo-{node}");
        let overrides = json!({"spec": {"nodeName": node}}).to_string();
        kubectl.ok(&[
            "run",
            &name,
            "--image=orlop.dev/demo:v1",
            "--overrides",
            &overrides,
        ])?;
        kubectl.until(&format!("pod/{name}"), "{.status.phase}", "Running")?;
        eventually("the agent is connected", || kubectl.ok(&["logs", &name]))?;
        ensure!(images.exists(), "{node} does not use its own directory");
    }
    Ok(())
}

pub fn downloaded_once() -> Result<()> {
    let dir = ClusterDir::new(3)?;
    let cluster = dir.start()?;
    let kubectl = cluster.kubectl()?.create_namespace("shop")?;
    separate_layers(&dir, &cluster)?;
    let (image, downloads) = public_registry()?;
    let pods = NODES.map(|node| pod(node, &image, node, "echo started"));
    kubectl.apply(&json!({"apiVersion": "v1", "kind": "List", "items": pods}).to_string())?;
    for name in NODES {
        ensure!(
            kubectl.log_of_finished(name)? == "started\n",
            "the pod on {name} has failed"
        );
    }
    let count = downloads.load(Ordering::Relaxed);
    ensure!(count == 1, "the layer was downloaded {count} times");
    cluster.stop(Signal::SIGTERM)
}
