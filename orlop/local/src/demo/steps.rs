//! Steps of the demo.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use api::component::revision::{DEPLOYMENT_REVISION, POD_TEMPLATE_HASH};
use api_typed::object::{Object as _, ObjectKey};
use api_typed::pod::is_ready;
use client::params::{DeleteOptions, Patch};
use client_core::writes::PatchType;
use explain_types::Verdict;
use explain_types::review::{Answer, Question};
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::Service;
use serde_json::json;

use super::cluster::{DemoCluster, NAMESPACE, node_of, restarts};
use super::report::DemoReport;
use crate::timeouts;
use crate::up::RuntimeKind;

const WEB: &str = include_str!("../../../../deploy/examples/web.yaml");
const NODE_WATCH: &str = include_str!("../../../../deploy/examples/node-watch.yaml");
/// Number of requests after which every pod should have received some.
const LOAD_BALANCING_REQUESTS: u64 = 300;
/// Time after which the rollout of the broken release counts as failed, instead of ten minutes.
const PROGRESS_DEADLINE_SECONDS: u32 = 10;
/// Time within which an unreachable node is detected and tainted, and its pods are replaced.
const PARTITION_TIMEOUT: Duration = Duration::from_secs(90);
/// Time within which `orlop why` notices a change of a Service.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs all steps that the runtime supports. If one fails, the next ones still run, except after the first.
pub async fn run_all(demo: &DemoCluster, runtime: RuntimeKind, report: &mut DemoReport) {
    if !report
        .step("run a pod on each node", spread_over_nodes(demo))
        .await
    {
        return;
    }

    let has_containers = runtime == RuntimeKind::Embedded;
    if has_containers {
        report
            .step("send requests to a service", service(demo))
            .await;
    }
    report
        .step("scale from 3 to 10 pods and back", scale(demo))
        .await;
    if has_containers {
        report
            .step("rolling update under load", rolling_update(demo))
            .await;
        report
            .step("roll back a broken release", broken_release(demo))
            .await;
        report
            .step("break a service and ask why", broken_service(demo))
            .await;
        report
            .step("kill a container", killed_container(demo))
            .await;
    }
    report.step("delete a pod", deleted_pod(demo)).await;
    report.step("run a DaemonSet", daemon_set(demo)).await;
    if has_containers {
        report
            .step("disconnect a node", disconnected_node(demo))
            .await;
    }
}

async fn spread_over_nodes(demo: &DemoCluster) -> Result<String> {
    demo.create(WEB).await?;
    demo.wait_for_web_pods(3).await?;

    let nodes: BTreeSet<String> = demo
        .pods_of("web")
        .values()
        .map(|pod| node_of(pod).to_owned())
        .collect();
    ensure!(
        nodes.len() == 3,
        "3 pods on {} nodes: {nodes:?}",
        nodes.len()
    );
    Ok(format!(
        "3 pods Running on {}",
        nodes.into_iter().collect::<Vec<_>>().join(", ")
    ))
}

async fn service(demo: &DemoCluster) -> Result<String> {
    let load = demo.load().await?;
    let all_pods_responded = || {
        let stats = load.stats();
        // The node's proxy may program the endpoints one after the other.
        stats.succeeded() >= LOAD_BALANCING_REQUESTS && stats.responses.len() >= 3
    };
    demo.wait_until("responses from every pod", all_pods_responded)
        .await?;

    let stats = load.finish().await?;
    let counts: Vec<String> = stats.responses.values().map(ToString::to_string).collect();
    if stats.failed() > 0 || stats.responses.len() != 3 {
        bail!(
            "{}; {} pods responded",
            stats.summary(),
            stats.responses.len()
        );
    }
    Ok(format!(
        "{}; by pod: {}",
        stats.summary(),
        counts.join(" + ")
    ))
}

async fn scale(demo: &DemoCluster) -> Result<String> {
    let started = std::time::Instant::now();
    demo.patch_web(json!({"spec": {"replicas": 10}})).await?;
    demo.wait_for_web_pods(10).await?;
    let up = started.elapsed();

    demo.patch_web(json!({"spec": {"replicas": 3}})).await?;
    demo.wait_for_web_pods(3).await?;

    Ok(format!(
        "10 pods ready after {:.1} s, back to 3 after {:.1} s",
        up.as_secs_f64(),
        started.elapsed().as_secs_f64()
    ))
}

async fn rolling_update(demo: &DemoCluster) -> Result<String> {
    let load = demo.load().await?;
    demo.update_container(json!({"name": "web", "image": "orlop.dev/demo:v2"}))
        .await?;
    demo.wait_for_web_pods(3).await?;

    let before = load.stats().succeeded();
    let responses_after_rollout = || load.stats().succeeded() >= before + 50;
    demo.wait_until("responses of the new release", responses_after_rollout)
        .await?;

    let stats = load.finish().await?;
    let responses_of = |release: &str| {
        let responses = stats
            .responses
            .iter()
            .filter(|(body, _)| body.ends_with(release));
        responses.map(|(_, count)| count).sum::<u64>()
    };
    let v1 = responses_of("v1");
    let v2 = responses_of("v2");

    ensure!(
        stats.failed() == 0 && v1 != 0 && v2 != 0,
        "{}; {v1} by v1, {v2} by v2",
        stats.summary()
    );
    Ok(format!("{}; {v1} by v1, then {v2} by v2", stats.summary()))
}

async fn broken_release(demo: &DemoCluster) -> Result<String> {
    let load = demo.load().await?;

    // Roll out a release whose pods never become ready, and wait until the rollout counts as stalled.
    let never_ready = json!([{"name": "NEVER_READY", "value": "true"}]);
    demo.patch_web(json!({"spec": {"progressDeadlineSeconds": PROGRESS_DEADLINE_SECONDS}}))
        .await?;
    demo.update_container(json!({"name": "web", "env": never_ready}))
        .await?;
    demo.wait_for("the stalled rollout", || {
        let web = demo.deployments.find(&ObjectKey::new(NAMESPACE, "web"))?;
        let conditions = web.status.as_ref()?.conditions.as_ref()?;
        let is_stalled = conditions
            .iter()
            .any(|condition| condition.reason.as_deref() == Some("ProgressDeadlineExceeded"));
        if is_stalled { Some(()) } else { None }
    })
    .await?;

    let ready = demo
        .pods_of("web")
        .values()
        .filter(|pod| is_ready(pod))
        .count();
    ensure!(
        ready >= 3,
        "only {ready} of 3 pods are ready while the rollout is stalled"
    );

    undo_rollout(demo).await?;
    demo.wait_for_web_pods(3).await?;

    let stats = load.finish().await?;
    ensure!(stats.failed() == 0, "{}", stats.summary());
    Ok(format!(
        "ProgressDeadlineExceeded, then rolled back; {}",
        stats.summary()
    ))
}

/// Restores the pod template of the previous revision, like `rollout undo`.
async fn undo_rollout(demo: &DemoCluster) -> Result<()> {
    let revision =
        |set: &ReplicaSet| -> Option<u64> { set.annotation(DEPLOYMENT_REVISION)?.parse().ok() };
    let store = demo.replica_sets.store();
    let mut sets: Vec<_> = store
        .iter()
        .filter_map(|set| Some((revision(set)?, set)))
        .collect();
    sets.sort_by_key(|(revision, _)| std::cmp::Reverse(*revision));
    let (_, previous) = sets.get(1).context("no previous revision found")?;

    let mut template = serde_json::to_value(&previous.spec.template)?;
    if let Some(labels) = template["metadata"]["labels"].as_object_mut() {
        labels.remove(POD_TEMPLATE_HASH);
    }
    template["$patch"] = "replace".into();
    demo.patch_web(json!({"spec": {"template": template}}))
        .await
}

async fn broken_service(demo: &DemoCluster) -> Result<String> {
    select_pods(demo, "wbe").await?;
    let answer = wait_for_verdict(demo, |verdict| verdict == Verdict::Broken).await;
    select_pods(demo, "web").await?;
    let answer = answer?;

    let chains = answer
        .findings
        .first()
        .map(|finding| finding.chains())
        .unwrap_or_default();
    let cause = chains
        .first()
        .and_then(|chain| chain.last())
        .context("the answer has no root cause")?;
    let fix = answer
        .recommended_fixes()
        .first()
        .copied()
        .context("the answer has no fix")?;
    wait_for_verdict(demo, |verdict| {
        matches!(verdict, Verdict::Healthy | Verdict::Notice)
    })
    .await?;
    Ok(format!(
        "`orlop why service/web`: {} {}; fix: {}",
        cause.object, cause.message, fix.summary
    ))
}

/// Sets the label `app` in the selector of the Service `web`.
async fn select_pods(demo: &DemoCluster, app: &str) -> Result<()> {
    let patch = Patch::new(
        PatchType::Merge,
        json!({"spec": {"selector": {"app": app}}}),
    );
    demo.client
        .patch::<Service>(Some(NAMESPACE), "web", &patch)
        .await?;
    Ok(())
}

/// Asks about the Service `web`, like `orlop why`, until the verdict is as expected.
async fn wait_for_verdict(demo: &DemoCluster, is_expected: fn(Verdict) -> bool) -> Result<Answer> {
    let question = Question {
        resource: "services".to_owned(),
        name: "web".to_owned(),
        namespace: NAMESPACE.to_owned(),
        ..Question::default()
    };

    let deadline = std::time::Instant::now() + timeouts::scaled(VERDICT_TIMEOUT);
    loop {
        let answer = admin_commands::why::ask(&demo.client, &question).await?;
        if is_expected(answer.verdict) {
            return Ok(answer);
        }

        if std::time::Instant::now() > deadline {
            bail!(
                "unexpected answer: {}",
                explain_types::render::render(&answer).trim_end()
            );
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn killed_container(demo: &DemoCluster) -> Result<String> {
    let pods = demo.pods_of("web");
    let (name, pod) = pods.first_key_value().context("no pod found")?;
    let before = restarts(pod);
    let uid = pod.uid().to_owned();
    let killed = kill_main_process(&uid)?;

    let count = demo
        .wait_for("the container restart", || {
            let pods = demo.pods_of("web");
            let pod = pods.get(name)?;
            (restarts(pod) > before && is_ready(pod)).then(|| restarts(pod))
        })
        .await?;
    Ok(format!(
        "sent SIGKILL to process {killed} of pod {name}; restart count {count}, ready again"
    ))
}

/// Kills the first workload process in the pod's cgroup.
fn kill_main_process(pod_uid: &str) -> Result<u32> {
    for process in std::fs::read_dir("/proc")?.flatten() {
        let Ok(pid) = process.file_name().to_string_lossy().parse::<u32>() else {
            continue;
        };
        let cgroups = std::fs::read_to_string(process.path().join("cgroup")).unwrap_or_default();
        let command = std::fs::read(process.path().join("cmdline")).unwrap_or_default();

        if cgroups.contains(pod_uid) && String::from_utf8_lossy(&command).contains("workload") {
            nix::sys::signal::kill(
                nix::unistd::Pid::from_raw(pid.try_into()?),
                nix::sys::signal::Signal::SIGKILL,
            )?;
            return Ok(pid);
        }
    }

    bail!("no process found in the pod's cgroup")
}

async fn deleted_pod(demo: &DemoCluster) -> Result<String> {
    let before: BTreeSet<String> = demo.pods_of("web").into_keys().collect();
    let deleted = before.first().context("no pod found")?.clone();
    demo.delete_pod(&deleted).await?;

    let replacement = demo
        .wait_for("the replacement pod", || {
            let pods = demo.pods_of("web");
            let new = pods
                .iter()
                .find(|(name, pod)| !before.contains(*name) && is_ready(pod))?;
            let removed = demo.pods.store().get_by_name(NAMESPACE, &deleted).is_none();
            (removed && pods.len() == 3).then(|| new.0.clone())
        })
        .await?;
    Ok(format!("{deleted} deleted, {replacement} ready"))
}

async fn daemon_set(demo: &DemoCluster) -> Result<String> {
    demo.create(NODE_WATCH).await?;
    demo.wait_for("a DaemonSet pod on every node", || {
        let set = demo
            .daemon_sets
            .find(&ObjectKey::new(NAMESPACE, "node-watch"))?;
        let status = set.status.as_ref()?;
        let is_complete = status.desired_number_scheduled == 3 && status.number_ready == 3;
        if is_complete { Some(()) } else { None }
    })
    .await?;

    let nodes: BTreeSet<String> = demo
        .pods_of("node-watch")
        .values()
        .map(|pod| node_of(pod).to_owned())
        .collect();
    ensure!(
        nodes.len() == 3,
        "DaemonSet pods run on {nodes:?}, not on all 3 nodes"
    );
    Ok("one ready pod on each of 3 nodes".to_owned())
}

async fn disconnected_node(demo: &DemoCluster) -> Result<String> {
    let pods = demo.pods_of("web");
    let node = pods
        .values()
        .map(|pod| node_of(pod))
        .max()
        .context("no pod found")?
        .to_owned();
    let evicted: Vec<&str> = pods
        .iter()
        .filter(|(_, pod)| node_of(pod) == node)
        .map(|(name, _)| name.as_str())
        .collect();

    // Cut the node off until its pods are replaced. It is reconnected even if that fails.
    demo.cluster.nodes.partition(&node).await?;
    let replaced = demo
        .wait_until_within(
            timeouts::scaled(PARTITION_TIMEOUT),
            "replacement pods on the other nodes",
            || {
                let pods = demo.pods_of("web");
                let ready = pods
                    .values()
                    .filter(|pod| node_of(pod) != node && is_ready(pod))
                    .count();
                ready == 3
            },
        )
        .await;
    demo.cluster.nodes.reconnect(&node).await?;
    replaced?;

    demo.wait_until_within(
        timeouts::scaled(PARTITION_TIMEOUT),
        "the node to become Ready again",
        || {
            let ready = demo
                .nodes
                .store()
                .iter()
                .filter(|node| nodeagent_core::node_readiness::is_ready(node))
                .count();
            let removed = evicted
                .iter()
                .all(|name| demo.pods.store().get_by_name(NAMESPACE, name).is_none());
            ready == 3 && removed
        },
    )
    .await?;

    demo.client
        .delete::<k8s_openapi::api::apps::v1::DaemonSet>(
            Some(NAMESPACE),
            "node-watch",
            &DeleteOptions::default(),
        )
        .await?;
    Ok(format!(
        "{node} disconnected: {} replaced on other nodes; {node} Ready again after reconnecting",
        evicted.join(", ")
    ))
}
