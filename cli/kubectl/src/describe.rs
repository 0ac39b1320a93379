//! `describe`: shows the details and events of resources.

use clap::Args;
use client::core::object::RestMapping;
use client::params::ListParams;
use jiff::Timestamp;
use serde_json::Value;

use super::client_config::{CliSession, GlobalArgs, text_at};
use super::error::{Error, Result, message};
use super::resource_builder::{
    self, PAGE_SIZE, ParsedResources, ResourceArgs, ResourceInfo, visit_list,
};
use super::{flag_help, pod_lookup, tabwriter};
use crate::help::examples;

mod autoscaler;
mod batch;
mod container;
pub mod events;
pub use self::events as event;
mod devices;
mod generic;
mod network;
pub mod node;
mod pod;
mod policy;
mod service;
mod storage;
mod text;
mod volume;
mod workload;

pub(crate) use generic::rule_rows;
pub use pod::template_text;
use text::PrefixWriter;
pub use text::age_of;

/// Show the details and events of resources
#[derive(Args, Debug)]
#[command(mut_arg("all", |arg| arg.hide(true)))]
#[command(after_help = examples(&[
    ("Describe a node", "orlop describe node node-1"),
    ("Describe all pods whose name starts with web", "orlop describe pod web"),
    ("Describe the pods with a label", "orlop describe pods -l app=web"),
]))]
pub struct DescribeArgs {
    #[command(flatten)]
    selection: ResourceArgs,
    /// Include events
    #[arg(long, default_value_t = true, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = clap::ArgAction::Set)]
    show_events: bool,
    #[arg(long, value_name = "SIZE", help = flag_help::CHUNK_SIZE, default_value_t = PAGE_SIZE)]
    chunk_size: u32,
    #[command(flatten)]
    connection: GlobalArgs,
}

// === impl DescribeArgs ===

impl DescribeArgs {
    fn list_params(&self) -> ListParams {
        ListParams {
            limit: Some(self.chunk_size).filter(|size| *size > 0),
            ..self.selection.selectors.list_params()
        }
    }
}

/// API group of RBAC. Its kinds have no events.
const RBAC: &str = "rbac.authorization.k8s.io";

/// Other objects that appear in a description.
#[derive(Debug, Default)]
struct RelatedObjects {
    /// Events of the object; `None` without `--show-events`.
    events: Option<Vec<Value>>,
    /// Pods of a node, workload or claim, EndpointSlices of a service, or ReplicaSets of a deployment.
    objects: Vec<Value>,
    /// Lease of a node.
    lease: Option<Value>,
}

/// Runs `describe`.
pub async fn run(arguments: &DescribeArgs) -> Result<()> {
    if arguments.selection.is_empty() {
        return message(
            "You must specify the type of resource to describe. Use \"orlop api-resources\" for a complete list of supported resources.",
        );
    }
    let session = CliSession::open(&arguments.connection, "kubectl").await?;
    let mut errors = Vec::new();
    let mut first = true;
    for info in find(arguments, &session, &mut errors).await? {
        let related = related_objects(&session, &info, arguments.show_events).await?;
        if !std::mem::take(&mut first) {
            super::printers::print_line("\n")?;
        }
        let text = describe(&info, &related, Timestamp::now());
        super::printers::print_line(
            tabwriter::align(&text, tabwriter::DESCRIPTION).trim_end_matches('\n'),
        )?;
    }
    Error::all(errors)
}

/// Finds the objects to describe. If no object has the given name, it is used as a prefix.
async fn find(
    arguments: &DescribeArgs,
    session: &CliSession,
    errors: &mut Vec<Error>,
) -> Result<Vec<ResourceInfo>> {
    let selection = &arguments.selection;
    if !selection.names.files.is_empty() {
        return selection.find(session).await;
    }
    let words =
        resource_builder::parse_resources(session.discovery().await?, &selection.names.words)?;
    let scope = session
        .scope(selection.selectors.all_namespaces)
        .map(str::to_owned);
    let params = arguments.list_params();
    let mut found = Vec::new();
    match words {
        ParsedResources::Types(types) => {
            for api in types {
                let add = |value: Value| found.push(ResourceInfo::new(&api, value));
                visit_list(
                    session,
                    &api.resource,
                    scope.as_deref(),
                    params.clone(),
                    add,
                )
                .await?;
            }
            if found.is_empty() {
                resource_builder::report_none(scope.as_deref());
            }
        }
        ParsedResources::Names(pairs) => {
            for (api, name) in pairs {
                let target = session.target(&api, &name);
                match session.client.get_object(&target).await {
                    Ok(value) => found.push(ResourceInfo { api, target, value }),
                    Err(error) if error.is_not_found() => {
                        let before = found.len();
                        let add = |value: Value| {
                            if text_at(&value, "/metadata/name").starts_with(&name) {
                                found.push(ResourceInfo::new(&api, value));
                            }
                        };
                        visit_list(
                            session,
                            &api.resource,
                            scope.as_deref(),
                            params.clone(),
                            add,
                        )
                        .await?;
                        if found.len() == before {
                            errors.push(error.into());
                        }
                    }
                    Err(error) => errors.push(error.into()),
                }
            }
        }
    }
    Ok(found)
}

/// Fetches the events and other objects that appear in the description of `info`.
async fn related_objects(
    session: &CliSession,
    info: &ResourceInfo,
    with_events: bool,
) -> Result<RelatedObjects> {
    let value = &info.value;
    let namespace = info.target.key.namespace_opt();
    let mut related = RelatedObjects::default();
    let kind_has_events = info.api.resource.group != RBAC
        && !matches!(
            &*info.api.resource.kind,
            "Namespace" | "Secret" | "ResourceQuota" | "LimitRange"
        );
    if with_events && kind_has_events {
        related.events = Some(events::of(session, info).await);
    }
    match &*info.api.resource.kind {
        "Node" => {
            let on_node = format!(
                "spec.nodeName={},status.phase!=Succeeded,status.phase!=Failed",
                info.target.key.name
            );
            related.objects = pod_lookup::list(session, None, ListParams::all().fields(on_node))
                .await
                .unwrap_or_else(without_pods);
            let leases = RestMapping::new("coordination.k8s.io", "v1", "Lease", "leases", true);
            let path = leases.object_path(Some("kube-node-lease"), &info.target.key.name, None);
            match session.client.get_path::<Value>(&path).await {
                Ok(lease) => related.lease = Some(lease),
                Err(error) if error.is_not_found() => {}
                Err(error) => report!("Warning: the description lacks the lease: {error}"),
            }
        }
        "Namespace" => {
            for (kind, plural) in [
                ("ResourceQuota", "resourcequotas"),
                ("LimitRange", "limitranges"),
            ] {
                let resource = RestMapping::new("", "v1", kind, plural, true);
                related.objects.extend(
                    list(
                        session,
                        &resource,
                        Some(&*info.target.key.name),
                        ListParams::all(),
                    )
                    .await,
                );
            }
        }
        "Ingress" => {
            let services = RestMapping::new("", "v1", "Service", "services", true);
            let slices = RestMapping::new(
                "discovery.k8s.io",
                "v1",
                "EndpointSlice",
                "endpointslices",
                true,
            );
            related.objects = list(session, &services, namespace, ListParams::all()).await;
            related
                .objects
                .extend(list(session, &slices, namespace, ListParams::all()).await);
        }
        "ReplicaSet" | "ReplicationController" | "DaemonSet" | "StatefulSet" => {
            let mut pods = pod_lookup::of(session, value)
                .await
                .unwrap_or_else(without_pods);
            pods.retain(|pod| owned_by(pod, value));
            related.objects = pods;
        }
        "Deployment" => {
            let sets = RestMapping::new("apps", "v1", "ReplicaSet", "replicasets", true);
            let params = ListParams {
                label_selector: pod_lookup::selector_of(value),
                ..ListParams::all()
            };
            related.objects = list(session, &sets, namespace, params).await;
            related.objects.retain(|set| owned_by(set, value));
        }
        "PersistentVolumeClaim" => {
            related.objects = pod_lookup::list(session, namespace, ListParams::all())
                .await
                .unwrap_or_else(without_pods);
        }
        "Service" => {
            let slices = RestMapping::new(
                "discovery.k8s.io",
                "v1",
                "EndpointSlice",
                "endpointslices",
                true,
            );
            let params = ListParams::all().labels(format!(
                "kubernetes.io/service-name={}",
                info.target.key.name
            ));
            related.objects = list(session, &slices, namespace, params).await;
        }
        _ => {}
    }
    Ok(related)
}

/// Lists objects. If that fails, prints a warning and returns none: the description is then shown without them.
async fn list(
    session: &CliSession,
    resource: &RestMapping,
    namespace: Option<&str>,
    params: ListParams,
) -> Vec<Value> {
    match session.client.list_page(resource, namespace, &params).await {
        Ok(mut page) => resource_builder::take_items(&mut page),
        Err(error) => {
            report!(
                "Warning: the description lacks {}: {error}",
                resource.plural
            );
            Vec::new()
        }
    }
}

/// Prints a warning and returns no pods, like [`list`] after a failure.
fn without_pods(error: Error) -> Vec<Value> {
    report!("Warning: the description lacks pods: {error}");
    Vec::new()
}

/// Whether an object has an owner reference to `owner`.
pub(crate) fn owned_by(object: &Value, owner: &Value) -> bool {
    let uid = text_at(owner, "/metadata/uid");
    let owners = object
        .pointer("/metadata/ownerReferences")
        .and_then(Value::as_array);
    owners
        .into_iter()
        .flatten()
        .any(|reference| text_at(reference, "/uid") == uid)
}

/// Returns the description, with tabs between the cells.
fn describe(info: &ResourceInfo, related: &RelatedObjects, now: Timestamp) -> String {
    let mut text = PrefixWriter::default();
    let value = &info.value;
    match (&*info.api.resource.group, &*info.api.resource.kind) {
        ("", "Pod") => pod::write(&mut text, value),
        ("", "Node") => node::write(&mut text, value, related, now),
        ("", "Service") => service::write(&mut text, value, &related.objects),
        ("", "ConfigMap") => generic::config_map(&mut text, value),
        ("", "Secret") => generic::secret(&mut text, value),
        ("", "Namespace") => {
            generic::namespace(&mut text, value);
            policy::of_namespace(&mut text, &related.objects);
        }
        ("", "ResourceQuota") => policy::quota(&mut text, value),
        ("", "LimitRange") => policy::limit_range(&mut text, value),
        ("", "Endpoints") => network::endpoints(&mut text, value),
        ("", "ReplicationController") => workload::replica_set(&mut text, value, &related.objects),
        ("discovery.k8s.io", "EndpointSlice") => network::endpoint_slice(&mut text, value),
        ("networking.k8s.io", "Ingress") => network::ingress(&mut text, value, &related.objects),
        ("networking.k8s.io", "NetworkPolicy") => network::network_policy(&mut text, value),
        ("autoscaling", "HorizontalPodAutoscaler") if info.api.resource.version == "v2" => {
            autoscaler::write(&mut text, value)
        }
        ("policy", "PodDisruptionBudget") => policy::disruption_budget(&mut text, value),
        ("scheduling.k8s.io", "PriorityClass") => policy::priority_class(&mut text, value),
        ("certificates.k8s.io", "CertificateSigningRequest") => {
            policy::signing_request(&mut text, value)
        }
        ("resource.k8s.io", "ResourceClaim") => devices::claim(&mut text, value),
        ("", "ServiceAccount") => generic::service_account(&mut text, value),
        ("", "PersistentVolume") => storage::persistent_volume(&mut text, value, now),
        ("", "PersistentVolumeClaim") => storage::claim(&mut text, value, &related.objects, now),
        ("storage.k8s.io", "StorageClass") => storage::class(&mut text, value),
        (RBAC, "Role" | "ClusterRole") => generic::role(&mut text, value),
        (RBAC, "RoleBinding" | "ClusterRoleBinding") => generic::binding(&mut text, value),
        ("apps", "Deployment") => workload::deployment(&mut text, value, &related.objects),
        ("apps", "ReplicaSet") => workload::replica_set(&mut text, value, &related.objects),
        ("apps", "DaemonSet") => workload::daemon_set(&mut text, value, &related.objects),
        ("apps", "StatefulSet") => workload::stateful_set(&mut text, value, &related.objects),
        ("batch", "Job") => batch::job(&mut text, value),
        ("batch", "CronJob") => batch::cron_job(&mut text, value),
        _ => generic::write(&mut text, value),
    }
    if let Some(list) = &related.events {
        events::write(&mut text, list, now);
    }
    text.finish()
}

#[cfg(test)]
mod tests;
