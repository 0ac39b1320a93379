//! `cordon`, `uncordon` and `drain`: takes nodes out of service, and back.

mod volumes;

use std::collections::BTreeMap;
use std::time::Duration;

use api::component;
use api::flag_duration::parse_duration;
use api::json::fields::items;
use clap::Args;
use client::core::writes::PatchType;
use client::params::{DeleteOptions, ListParams};
use futures::future::BoxFuture;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::client_config::{CliSession, GlobalArgs, text_at};
use super::error::{Error, Result, message};
use super::printers::print_line;
use super::resource_builder::{
    DryRun, PAGE_SIZE, ResourceArgs, ResourceInfo, ResourceNameArgs, SelectorArgs, list_in_chunks,
};
use super::{delete, flag_help, pod_lookup};
use crate::RunningCommand;
use crate::help::examples;

/// Delay before a rejected eviction is tried again.
pub const EVICTION_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Annotation of mirror pods (static pods of a node).
const MIRROR_POD_ANNOTATION: &str = "kubernetes.io/config.mirror";

/// Mark a node unschedulable
#[derive(Args, Debug)]
pub struct CordonArgs {
    #[command(flatten)]
    nodes: NodeArgs,
}

/// Mark a node schedulable
#[derive(Args, Debug)]
pub struct UncordonArgs {
    #[command(flatten)]
    nodes: NodeArgs,
}

/// Flags that `cordon`, `uncordon` and `drain` have in common.
#[derive(Args, Debug, Default)]
struct NodeArgs {
    /// Names of the nodes
    #[arg(value_name = "NODE")]
    names: Vec<String>,
    /// Label selector for nodes, such as disk=ssd; selects nodes instead of naming them
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    selector: Option<String>,
    #[arg(long, value_name = "MODE", help = flag_help::DRY_RUN, value_enum, hide_possible_values = true, default_value_t, num_args = 0..=1, default_missing_value = "client", require_equals = true)]
    dry_run: DryRun,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Cordon a node and evict its pods
#[derive(Args, Debug)]
#[command(after_help = examples(&[
    ("Drain a node for maintenance", "orlop drain node-1 --ignore-daemonsets"),
    ("Show which pods would be evicted", "orlop drain node-1 --ignore-daemonsets --dry-run"),
    (
        "Also evict pods with emptyDir volumes, and give up after ten minutes",
        "orlop drain node-1 --ignore-daemonsets --delete-emptydir-data --timeout 10m",
    ),
    ("Use the node again", "orlop uncordon node-1"),
]))]
pub struct DrainArgs {
    #[command(flatten)]
    nodes: NodeArgs,
    /// Skip pods managed by a DaemonSet. Without this flag, such pods are an error: they would be re-created at once
    #[arg(long)]
    ignore_daemonsets: bool,
    /// Also evict pods with emptyDir volumes; their data is deleted
    #[arg(long)]
    delete_emptydir_data: bool,
    /// Also evict pods without a controller; they are not re-created
    #[arg(long)]
    force: bool,
    /// Delete pods instead of evicting them, bypassing PodDisruptionBudgets
    #[arg(long)]
    disable_eviction: bool,
    /// Switch replicated volumes over without first checking their replicas for damage
    #[arg(long)]
    skip_check: bool,
    #[arg(long, value_name = "SECONDS", help = flag_help::GRACE_PERIOD, default_value_t = -1, allow_negative_numbers = true)]
    grace_period: i64,
    #[arg(long, value_name = "DURATION", help = flag_help::TIMEOUT, value_parser = parse_duration, default_value = "0s")]
    timeout: Duration,
    /// Label selector for pods; only matching pods are evicted
    #[arg(long, value_name = "SELECTOR")]
    pod_selector: Option<String>,
    /// Skip pods whose deletion was due more than this many seconds ago, as on an unreachable node; 0 skips none
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    skip_wait_for_delete_timeout: u32,
    #[arg(long, value_name = "SIZE", help = flag_help::CHUNK_SIZE, default_value_t = PAGE_SIZE)]
    chunk_size: u32,
}

/// Decision of `drain` about a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
enum PodDeleteStatus {
    /// Evict the pod.
    Evict,
    /// Evict the pod and print a warning.
    EvictWithWarning(&'static str),
    /// Leave the pod on the node, with an optional warning.
    Skip(Option<&'static str>),
    /// Fail, because the eviction needs another flag.
    Error(&'static str),
}

/// Runs `cordon`.
pub async fn cordon(arguments: &CordonArgs) -> Result<()> {
    set_all_unschedulable(&arguments.nodes, true).await
}

/// Runs `uncordon`.
pub async fn uncordon(arguments: &UncordonArgs) -> Result<()> {
    set_all_unschedulable(&arguments.nodes, false).await
}

async fn set_all_unschedulable(arguments: &NodeArgs, unschedulable: bool) -> Result<()> {
    let session = CliSession::open(&arguments.connection, "kubectl-drain").await?;
    let mut errors = Vec::new();
    for node in find_nodes(arguments, &session).await? {
        if let Err(error) =
            set_unschedulable(&session, &node, unschedulable, arguments.dry_run).await
        {
            errors.push(session.connection_error(error));
        }
    }
    Error::all(errors)
}

/// Runs `drain`.
pub async fn drain(arguments: &DrainArgs) -> Result<()> {
    let dry_run = arguments.nodes.dry_run;
    let session = CliSession::open(&arguments.nodes.connection, "kubectl-drain").await?;
    let nodes = find_nodes(&arguments.nodes, &session).await?;
    for node in &nodes {
        set_unschedulable(&session, node, true, dry_run).await?;
    }
    for node in &nodes {
        let name = &node.target.key.name;
        let deadline = arguments.deadline();
        let pods = arguments.verified_pods(&session, name, deadline).await?;
        if dry_run == DryRun::None {
            arguments.evict_all(&session, name, &pods, deadline).await?;
        } else {
            volumes::announce(&session.client, name, &pods).await?;
            for pod in &pods {
                print_line(&format!(
                    "evicting pod {}{}",
                    namespaced_name(pod),
                    dry_run.suffix()
                ))?;
            }
        }
        if dry_run == DryRun::Server {
            arguments.check_evictions(&session, &pods).await?;
        }
        print_line(&format!("node/{name} drained{}", dry_run.suffix()))?;
    }
    Ok(())
}

async fn find_nodes(arguments: &NodeArgs, session: &CliSession) -> Result<Vec<ResourceInfo>> {
    if arguments.names.is_empty() && arguments.selector.is_none() {
        return message(
            "USAGE: cordon|uncordon|drain NODE [flags]: a node or a selector is required",
        );
    }
    let mut words = arguments.names.clone();
    if !words.iter().any(|word| word.contains('/')) {
        words.insert(0, "nodes".to_owned());
    }
    let selection = ResourceArgs {
        names: ResourceNameArgs {
            words,
            ..ResourceNameArgs::default()
        },
        selectors: SelectorArgs {
            selector: arguments.selector.clone(),
            ..SelectorArgs::default()
        },
    };
    selection
        .find(session)
        .await
        .map_err(|error| session.connection_error(error))
}

async fn set_unschedulable(
    session: &CliSession,
    node: &ResourceInfo,
    unschedulable: bool,
    dry_run: DryRun,
) -> Result<()> {
    let name = &node.target.key.name;
    let current = node
        .value
        .pointer("/spec/unschedulable")
        .and_then(Value::as_bool)
        .unwrap_or(false);
    let state = if unschedulable {
        "cordoned"
    } else {
        "uncordoned"
    };
    if current == unschedulable {
        return print_line(&format!("node/{name} already {state}{}", dry_run.suffix()));
    }
    if dry_run != DryRun::Client {
        let body = json!({"spec": {"unschedulable": if unschedulable { json!(true) } else { Value::Null }}});
        session
            .client
            .patch_object(&node.target, &dry_run.patch(PatchType::Strategic, body))
            .await?;
    }
    print_line(&format!("node/{name} {state}{}", dry_run.suffix()))
}

fn namespaced_name(pod: &Value) -> String {
    format!(
        "{}/{}",
        text_at(pod, "/metadata/namespace"),
        text_at(pod, "/metadata/name")
    )
}

// === impl DrainArgs ===

impl DrainArgs {
    /// Returns the arguments of `drain --ignore-daemonsets`, with `--force` and `--delete-emptydir-data` as given.
    pub fn ignoring_daemon_sets(force: bool, delete_emptydir_data: bool) -> Self {
        Self {
            nodes: NodeArgs::default(),
            ignore_daemonsets: true,
            delete_emptydir_data,
            force,
            disable_eviction: false,
            skip_check: false,
            grace_period: -1,
            timeout: Duration::ZERO,
            pod_selector: None,
            skip_wait_for_delete_timeout: 0,
            chunk_size: PAGE_SIZE,
        }
    }

    /// Sets `--skip-check`.
    #[must_use]
    pub fn with_skip_check(self, skip_check: bool) -> Self {
        Self { skip_check, ..self }
    }

    /// Cordons a node, evicts its pods, and waits until they are gone, for at most `timeout`. The
    /// check of replicas takes as long as their size requires, so it does not count.
    pub fn drain_node<'a>(
        mut self,
        session: &'a CliSession,
        name: &'a str,
        timeout: Duration,
    ) -> RunningCommand<'a> {
        Box::pin(async move {
            self.timeout = timeout;
            self.nodes.names = vec![name.to_owned()];
            for node in find_nodes(&self.nodes, session).await? {
                set_unschedulable(session, &node, true, DryRun::None).await?;
            }
            let pods = self.verified_pods(session, name, None).await?;
            self.evict_all(session, name, &pods, self.deadline()).await
        })
    }

    fn deadline(&self) -> Option<Instant> {
        (!self.timeout.is_zero()).then(|| Instant::now() + self.timeout)
    }

    /// Returns the pods to evict, as soon as the replicas of their volumes are verified.
    async fn verified_pods(
        &self,
        session: &CliSession,
        node: &str,
        deadline: Option<Instant>,
    ) -> Result<Vec<Value>> {
        let pods = self.pods_to_evict(session, node).await?;
        if self.nodes.dry_run != DryRun::None {
            return Ok(pods);
        }

        // Pods can be replaced during a long check.
        let has_waited =
            volumes::verify(&session.client, node, &pods, self.skip_check, deadline).await?;
        if has_waited {
            self.pods_to_evict(session, node).await
        } else {
            Ok(pods)
        }
    }

    /// Returns the pods of a node that must be evicted. Fails if a pod needs another flag for that.
    pub fn pods_to_evict<'a>(
        &'a self,
        session: &'a CliSession,
        node: &'a str,
    ) -> BoxFuture<'a, Result<Vec<Value>>> {
        Box::pin(self.select_pods(session, node))
    }

    async fn select_pods(&self, session: &CliSession, node: &str) -> Result<Vec<Value>> {
        let params = ListParams {
            label_selector: self.pod_selector.clone(),
            ..ListParams::all()
        };
        let params = params.fields(format!("spec.nodeName={node}"));
        let (pods, _) = list_in_chunks(
            session,
            &pod_lookup::resource(),
            None,
            params,
            self.chunk_size,
        )
        .await?;
        let mut to_evict = Vec::new();
        // Names of pods, by reason.
        let mut refused: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        let mut warnings: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for pod in pods {
            let name = namespaced_name(&pod);
            match self.delete_status(&pod) {
                PodDeleteStatus::Evict => to_evict.push(pod),
                PodDeleteStatus::EvictWithWarning(reason) => {
                    warnings.entry(reason).or_default().push(name);
                    to_evict.push(pod);
                }
                PodDeleteStatus::Skip(None) => {}
                PodDeleteStatus::Skip(Some(reason)) => {
                    warnings.entry(reason).or_default().push(name)
                }
                PodDeleteStatus::Error(reason) => refused.entry(reason).or_default().push(name),
            }
        }

        let by_reason = |groups: &BTreeMap<&str, Vec<String>>| {
            let texts = groups
                .iter()
                .map(|(reason, pods)| format!("{reason}: {}", pods.join(", ")));
            texts.collect::<Vec<_>>().join("; ")
        };
        if !refused.is_empty() {
            return message(format!(
                "unable to drain node \"{node}\" due to error: cannot delete {}",
                by_reason(&refused)
            ));
        }
        if !warnings.is_empty() {
            report!("Warning: {}", by_reason(&warnings));
        }
        Ok(to_evict)
    }

    fn delete_status(&self, pod: &Value) -> PodDeleteStatus {
        if pod["metadata"]["annotations"]
            .get(MIRROR_POD_ANNOTATION)
            .is_some()
        {
            return PodDeleteStatus::Skip(None);
        }
        let due = text_at(pod, "/metadata/deletionTimestamp").parse::<jiff::Timestamp>();
        let limit = i64::from(self.skip_wait_for_delete_timeout);
        if limit > 0
            && due.is_ok_and(|due| jiff::Timestamp::now().duration_since(due).as_secs() > limit)
        {
            return PodDeleteStatus::Skip(Some("ignoring Pods that are stuck in termination"));
        }
        let finished = component::json::is_terminal(pod);
        let controller = component::json::controller_of(pod).map(|owner| text_at(owner, "/kind"));
        if controller == Some("DaemonSet") && !finished {
            return if self.ignore_daemonsets {
                PodDeleteStatus::Skip(Some("ignoring DaemonSet-managed Pods"))
            } else {
                PodDeleteStatus::Error("DaemonSet-managed Pods (use --ignore-daemonsets to ignore)")
            };
        }
        if finished {
            return PodDeleteStatus::Evict;
        }
        let has_empty_dir = items(&pod["spec"]["volumes"])
            .iter()
            .any(|volume| volume.get("emptyDir").is_some());
        if has_empty_dir && !self.delete_emptydir_data {
            return PodDeleteStatus::Error(
                "Pods with local storage (use --delete-emptydir-data to override)",
            );
        }
        match (controller, self.force) {
            (Some(_), _) => PodDeleteStatus::Evict,
            (None, true) => {
                PodDeleteStatus::EvictWithWarning("deleting Pods that declare no controller")
            }
            (None, false) => {
                PodDeleteStatus::Error("Pods that declare no controller (use --force to override)")
            }
        }
    }

    /// Evicts the pods and waits until they are gone, and their replicated volumes have moved.
    async fn evict_all(
        &self,
        session: &CliSession,
        node: &str,
        pods: &[Value],
        deadline: Option<Instant>,
    ) -> Result<()> {
        let switchovers = volumes::announce(&session.client, node, pods).await?;
        for pod in pods {
            print_line(&format!("evicting pod {}", namespaced_name(pod)))?;
        }
        for pod in pods {
            self.evict(session, pod, deadline).await?;
        }
        for pod in pods {
            let remaining =
                deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            let uid = text_at(pod, "/metadata/uid");
            delete::wait_until_deleted(session, &pod_lookup::target(pod), Some(uid), remaining)
                .await?;
            print_line(&format!("pod/{} evicted", text_at(pod, "/metadata/name")))?;
        }
        volumes::wait(&session.client, &switchovers, deadline).await
    }

    /// Sends each eviction as a dry run. Fails with the pods that cannot be evicted now.
    async fn check_evictions(&self, session: &CliSession, pods: &[Value]) -> Result<()> {
        let mut errors = Vec::new();
        for pod in pods {
            if let Err(error) = self.request_eviction(session, pod).await {
                errors.push(Error::Message(format!(
                    "cannot evict pod {} now: {error}",
                    namespaced_name(pod)
                )));
            }
        }
        Error::all(errors)
    }

    /// Sends one request to evict or delete a pod. A pod that is deleted anyway is no error.
    pub fn request_eviction<'a>(
        &'a self,
        session: &'a CliSession,
        pod: &'a Value,
    ) -> BoxFuture<'a, Result<(), client::ClientError>> {
        Box::pin(self.evict_or_delete(session, pod))
    }

    async fn evict_or_delete(
        &self,
        session: &CliSession,
        pod: &Value,
    ) -> Result<(), client::ClientError> {
        let target = pod_lookup::target(pod);
        let grace_period_seconds = (self.grace_period >= 0).then_some(self.grace_period);
        let dry_run = self.nodes.dry_run == DryRun::Server;
        let options = DeleteOptions {
            grace_period_seconds,
            dry_run,
            ..DeleteOptions::default()
        };
        let result = if self.disable_eviction {
            session
                .client
                .delete_object(&target, &options)
                .await
                .map(drop)
        } else {
            session.client.evict(&target.key, &options).await
        };
        match result {
            // The namespace controller deletes the pods of a terminating namespace.
            Err(error) if error.is_not_found() || error.has_cause("NamespaceTerminating") => Ok(()),
            result => result,
        }
    }

    /// Requests the eviction of a pod, and retries while a PodDisruptionBudget does not allow it.
    async fn evict(
        &self,
        session: &CliSession,
        pod: &Value,
        deadline: Option<Instant>,
    ) -> Result<()> {
        let target = pod_lookup::target(pod);
        loop {
            match self.request_eviction(session, pod).await {
                Ok(()) => return Ok(()),
                Err(error) if error.code() == Some(429) => {
                    if deadline
                        .is_some_and(|deadline| Instant::now() + EVICTION_RETRY_INTERVAL > deadline)
                    {
                        return message(format!("global timeout reached: {:?}", self.timeout));
                    }
                    report!(
                        "error when evicting pods/\"{}\" (will retry after 5s): {error}",
                        target.key.name
                    );
                    tokio::time::sleep(EVICTION_RETRY_INTERVAL).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(pod: Value, flags: [bool; 3], expected: PodDeleteStatus) {
        let [ignore_daemonsets, delete_emptydir_data, force] = flags;
        let drain = DrainArgs {
            nodes: NodeArgs {
                names: Vec::new(),
                selector: None,
                dry_run: DryRun::None,
                connection: GlobalArgs::default(),
            },
            ignore_daemonsets,
            delete_emptydir_data,
            force,
            disable_eviction: false,
            skip_check: false,
            grace_period: -1,
            timeout: Duration::ZERO,
            pod_selector: None,
            skip_wait_for_delete_timeout: 60,
            chunk_size: PAGE_SIZE,
        };
        assert_eq!(drain.delete_status(&pod), expected);
    }

    #[test]
    fn delete_status_depends_on_controller_volumes_and_flags() {
        let owned = |kind: &str| json!({"metadata": {"ownerReferences": [{"kind": kind, "controller": true}]}});
        check(owned("ReplicaSet"), [false; 3], PodDeleteStatus::Evict);
        check(
            owned("DaemonSet"),
            [true, false, false],
            PodDeleteStatus::Skip(Some("ignoring DaemonSet-managed Pods")),
        );
        check(
            owned("DaemonSet"),
            [false; 3],
            PodDeleteStatus::Error("DaemonSet-managed Pods (use --ignore-daemonsets to ignore)"),
        );
        check(
            json!({}),
            [false; 3],
            PodDeleteStatus::Error("Pods that declare no controller (use --force to override)"),
        );
        check(
            json!({}),
            [false, false, true],
            PodDeleteStatus::EvictWithWarning("deleting Pods that declare no controller"),
        );
        let stuck = json!({"metadata": {"deletionTimestamp": "2000-01-01T00:00:00Z"}});
        check(
            stuck,
            [false; 3],
            PodDeleteStatus::Skip(Some("ignoring Pods that are stuck in termination")),
        );
        check(
            json!({"status": {"phase": "Failed"}}),
            [false; 3],
            PodDeleteStatus::Evict,
        );
        check(
            json!({"metadata": {"annotations": {MIRROR_POD_ANNOTATION: "x"}}}),
            [false; 3],
            PodDeleteStatus::Skip(None),
        );
        let volume = json!({"spec": {"volumes": [{"emptyDir": {}}]}});
        check(
            volume,
            [false, false, true],
            PodDeleteStatus::Error(
                "Pods with local storage (use --delete-emptydir-data to override)",
            ),
        );
    }
}
