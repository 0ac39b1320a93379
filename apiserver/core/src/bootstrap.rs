//! Bootstrap objects, which each cluster has. [`bootstrap_txns`] runs when a server starts,
//! [`reconcile_txns`] while it runs.
//!
//! Both return nothing if the objects are up to date.

use std::collections::BTreeSet;
use std::net::IpAddr;

use api::component::{condition, service_cidr};
use api::json::fields::items;
use api::registry::{Resource, ResourceRegistry};
use bytes::Bytes;
use formats::cidr::IpFamily;
use jiff::Timestamp;
use serde_json::{Value, json};
use store_core::{Compare, Condition, KeyValue, Op, Snapshot, Txn};

use crate::config::ApiServerConfig;
use crate::id_generator::IdGenerator;
use crate::resource_ops::{self, ObjectPart};
use crate::service_allocator::{self, ServiceRef};
use crate::{StateIndexes, json_scan, object, storage_keys, system_objects};

mod api_services;
mod cluster_info;
mod flow_control;
mod rbac_policy;

const NAMESPACES: &[&str] = &["default", "kube-node-lease", "kube-public", "kube-system"];

/// Prefixes below which a created or deleted object can require reconciliation.
const WATCHED_PREFIXES: &[&str] = &[
    "/apiregistration.k8s.io/apiservices/",
    "/core/configmaps/kube-public/",
    "/core/configmaps/kube-system/",
    "/core/namespaces/",
    "/core/services/default/",
    "/networking.k8s.io/ipaddresses/",
    "/networking.k8s.io/servicecidrs/",
];

/// Input of [`reconcile_txns`], in addition to the snapshot.
pub struct ReconcileInput<'a> {
    /// The settings of the cluster.
    pub config: &'a ApiServerConfig,
    /// Indexes of the snapshot, or of a similar revision. They contain the served APIs.
    pub derived: &'a StateIndexes,
    /// Certificates of the cluster's CAs, PEM.
    pub authority: &'a str,
    /// Certificates of the front proxy CAs, PEM.
    pub front_proxy_authority: &'a str,
}

/// Cheap marker of changes. While it stays the same, the bootstrap objects rarely need
/// reconciliation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeMarker(Vec<u64>);

/// Returns the marker of these indexes.
pub fn change_marker(derived: &StateIndexes) -> ChangeMarker {
    let counts = WATCHED_PREFIXES
        .iter()
        .map(|prefix| derived.count_of(prefix));
    let revisions = [derived.crds().revision(), derived.flow_control().revision()];
    ChangeMarker(revisions.into_iter().chain(counts).collect())
}

/// Returns transactions that re-create missing bootstrap objects and update the published
/// information about the cluster. Empty if nothing has to change.
pub fn reconcile_txns(
    snapshot: &Snapshot,
    input: &ReconcileInput<'_>,
    now: Timestamp,
    ids: &mut IdGenerator<'_>,
) -> Vec<Txn> {
    let mut planner = BootstrapPlanner {
        snapshot,
        now,
        ids,
        txns: Vec::new(),
    };
    planner.ensure_common_objects(input.config);
    for (kind, role) in rbac_policy::namespaced::all() {
        planner.ensure_role(kind, role);
    }
    planner.reconcile_api_services(api_services::desired(&input.derived.crds().groups()));
    planner.ensure_ip_addresses();

    let mut config_maps = vec![cluster_info::authentication(
        input.authority,
        input.front_proxy_authority,
    )];
    config_maps.extend(cluster_info::cluster_info(input.config, input.authority));
    for map in config_maps {
        planner.reconcile("v1", "ConfigMap", map, copy_field("data"));
    }
    planner.txns
}

/// Returns transactions that create missing bootstrap objects and restore missing RBAC rules. Empty
/// if nothing has to change.
pub fn bootstrap_txns(
    snapshot: &Snapshot,
    config: &ApiServerConfig,
    now: Timestamp,
    ids: &mut IdGenerator<'_>,
) -> Vec<Txn> {
    let mut planner = BootstrapPlanner {
        snapshot,
        now,
        ids,
        txns: Vec::new(),
    };
    planner.ensure_common_objects(config);
    for class in priority_classes() {
        planner.create_if_missing("scheduling.k8s.io/v1", "PriorityClass", class);
    }
    for (kind, role) in rbac_policy::all(&config.component_roles) {
        planner.ensure_role(kind, role);
    }
    planner.txns
}

/// Returns transactions that set the endpoints of `default/kubernetes` to the `servers`. Only
/// addresses of the cluster's primary IP family are used. Empty if the endpoints are up to date.
pub fn endpoints(
    snapshot: &Snapshot,
    config: &ApiServerConfig,
    servers: &[(IpAddr, u16)],
    now: Timestamp,
    ids: &mut IdGenerator<'_>,
) -> Vec<Txn> {
    let mut planner = BootstrapPlanner {
        snapshot,
        now,
        ids,
        txns: Vec::new(),
    };
    planner.endpoints(servers, config.primary_family());
    planner.txns
}

/// Returns a change that copies one field of the desired object.
fn copy_field(field: &'static str) -> impl Fn(&mut Value, &Value) {
    move |stored, desired| stored[field] = desired[field].clone()
}

fn priority_classes() -> [Value; 2] {
    let class = |name: &str, value: i64, description: &str| {
        json!({
            "metadata": {"name": name},
            "value": value,
            "description": description,
        })
    };
    [
        class(
            "system-cluster-critical",
            2_000_000_000,
            "Used for system critical pods that must run in the cluster, but can be moved to \
             another node if necessary.",
        ),
        class(
            "system-node-critical",
            2_000_001_000,
            "Used for system critical pods that must not be moved from their current node.",
        ),
    ]
}

/// Restores the missing metadata, rules and subjects of a role or binding, and keeps all additions.
/// An object with the annotation `autoupdate: "false"` is not changed.
fn merge_role(stored: &mut Value, desired: &Value) {
    if stored["metadata"]["annotations"][rbac_policy::AUTO_UPDATE] == "false" {
        return;
    }

    for field in ["labels", "annotations"] {
        if let Some(desired) = desired["metadata"][field].as_object() {
            object::map_field_mut(object::meta_mut(stored), field).extend(desired.clone());
        }
    }

    for list in ["rules", "subjects"] {
        let missing: Vec<Value> = items(&desired[list])
            .iter()
            .filter(|item| !items(&stored[list]).contains(item))
            .cloned()
            .collect();
        if !missing.is_empty() {
            stored[list] = [items(&stored[list]), missing.as_slice()].concat().into();
        }
    }
}

/// Collects one transaction for each object that differs from its desired state.
struct BootstrapPlanner<'a, 'i, 'r> {
    snapshot: &'a Snapshot,
    now: Timestamp,
    ids: &'i mut IdGenerator<'r>,
    txns: Vec<Txn>,
}

// === impl BootstrapPlanner ===

impl BootstrapPlanner<'_, '_, '_> {
    fn ensure_common_objects(&mut self, config: &ApiServerConfig) {
        for name in NAMESPACES {
            self.create_if_missing("v1", "Namespace", json!({"metadata": {"name": name}}));
        }
        self.ensure_kubernetes_service(config);
        self.ensure_service_cidr(config);
        self.reconcile_flow_control();
    }

    /// Creates an object if it does not exist.
    fn create_if_missing(&mut self, api_version: &str, kind: &str, object: Value) {
        let Some(resource) = ResourceRegistry::builtin().by_type(api_version, kind) else {
            return;
        };
        if self
            .snapshot
            .get(&system_objects::key(resource, &object))
            .is_none()
        {
            self.plan_creation(resource, object);
        }
    }

    /// Plans the creation of an object. While its namespace is being deleted, nothing is planned; a
    /// later run creates the object.
    fn plan_creation(&mut self, resource: &Resource, object: Value) {
        let namespace = storage_keys::namespace_object(object::meta(&object, "namespace"));
        let is_terminating = |entry: &KeyValue| {
            json_scan::locate(&entry.value(), &["metadata", "deletionTimestamp"]).is_some()
        };
        if self.snapshot.get(&namespace).is_some_and(is_terminating) {
            return;
        }

        let compares = vec![Compare {
            key: system_objects::key(resource, &object),
            expect: Condition::Absent,
        }];
        let ops = vec![system_objects::put_object(
            resource,
            object,
            &self.ids.uid(),
            self.now,
        )];
        self.txns.push(Txn { compares, ops });
    }

    /// Creates an object, or applies `change` to the stored one if that makes a difference.
    fn reconcile(
        &mut self,
        api_version: &str,
        kind: &str,
        object: Value,
        change: impl Fn(&mut Value, &Value),
    ) {
        let Some(resource) = ResourceRegistry::builtin().by_type(api_version, kind) else {
            return;
        };
        let key = system_objects::key(resource, &object);
        let Some(entry) = self.snapshot.get(&key) else {
            return self.plan_creation(resource, object);
        };
        let Some(old) = object::parse(&entry.value()) else {
            return;
        };

        let mut new = old.clone();
        change(&mut new, &object);
        // Cannot fail for a built-in resource.
        let _ = resource_ops::set_defaults(resource, &mut new);
        if object::is_unchanged(&new, &old) {
            return;
        }
        self.update(resource, ObjectPart::Main, entry.mod_revision, &old, new);
    }

    /// Plans the update of an object that is stored at `revision`.
    fn update(
        &mut self,
        resource: &Resource,
        part: ObjectPart,
        revision: u64,
        old: &Value,
        mut new: Value,
    ) {
        resource_ops::before_update(resource, part, &mut new, old, self.now);
        system_objects::update_managed_fields(resource, part, Some(old), &mut new, self.now);
        let key = system_objects::key(resource, old);
        let compares = vec![Compare {
            key: key.clone(),
            expect: Condition::Revision(revision),
        }];
        let ops = vec![Op::Put {
            key,
            value: object::encode(&mut new),
            expires_at_ms: None,
        }];
        self.txns.push(Txn { compares, ops });
    }

    /// Creates a role or binding, or restores its missing parts.
    fn ensure_role(&mut self, kind: &str, role: Value) {
        self.reconcile("rbac.authorization.k8s.io/v1", kind, role, merge_role);
    }

    /// Creates the service `default/kubernetes` with the first address of the service range, and
    /// allocates this address.
    fn ensure_kubernetes_service(&mut self, config: &ApiServerConfig) {
        let cluster_ip = config.kubernetes_service_ip().to_string();
        let claim = storage_keys::service_ip(&cluster_ip);
        let index = self.txns.len();
        self.create_if_missing(
            "v1",
            "Service",
            json!({
                "metadata": {
                    "name": "kubernetes",
                    "namespace": "default",
                    "labels": {"component": "apiserver", "provider": "kubernetes"},
                },
                "spec": {
                    "type": "ClusterIP",
                    "clusterIP": cluster_ip,
                    "clusterIPs": [cluster_ip],
                    "ipFamilies": [config.primary_family().name()],
                    "ipFamilyPolicy": "SingleStack",
                    "sessionAffinity": "None",
                    "ports": [
                        {
                            "name": "https",
                            "port": 443,
                            "protocol": "TCP",
                            "targetPort": config.advertise.first().map_or(6443, |(_, port)| *port),
                        },
                    ],
                },
            }),
        );

        // If the Service is created, claim its address in the same transaction.
        if let Some(txn) = self.txns.get_mut(index) {
            txn.ops.extend(Txn::put(claim, "default/kubernetes").ops);
        }
    }

    /// Creates the ServiceCIDR of the cluster's service ranges.
    fn ensure_service_cidr(&mut self, config: &ApiServerConfig) {
        let ready = json!({
            "type": service_cidr::READY,
            "status": "True",
            "reason": "",
            "message": service_cidr::READY_MESSAGE,
        });
        let ready = condition::changed_at(ready, &api::time::format(self.now));
        let cidrs: Vec<String> = config
            .service_cidrs
            .iter()
            .map(ToString::to_string)
            .collect();
        self.create_if_missing(
            "networking.k8s.io/v1",
            "ServiceCIDR",
            json!({
                "metadata": {
                    "name": service_cidr::DEFAULT_NAME,
                    "finalizers": [service_cidr::FINALIZER],
                },
                "spec": {"cidrs": cidrs},
                "status": {"conditions": [ready]},
            }),
        );
    }

    /// Creates missing IPAddress objects of allocated service addresses.
    fn ensure_ip_addresses(&mut self) {
        let snapshot = self.snapshot;
        for (claim, entry) in snapshot.prefix(storage_keys::SERVICE_IPS) {
            let Some(address) = storage_keys::service_ip_of(claim) else {
                continue;
            };

            let key = storage_keys::ip_address(address);
            let owner = entry.value();
            let owner = std::str::from_utf8(&owner).ok().and_then(ServiceRef::parse);
            let Some(owner) = owner else {
                continue;
            };
            if snapshot.get(&key).is_some() {
                continue;
            }

            let compares = vec![
                Compare {
                    key: claim.clone(),
                    expect: Condition::Revision(entry.mod_revision),
                },
                Compare {
                    key,
                    expect: Condition::Absent,
                },
            ];
            let ops = service_allocator::ip_address(address, &owner, &self.ids.uid(), self.now);
            self.txns.push(Txn {
                compares,
                ops: ops.into_iter().collect(),
            });
        }
    }

    fn reconcile_flow_control(&mut self) {
        const VERSION: &str = "flowcontrol.apiserver.k8s.io/v1";
        let earlier_txn_count = self.txns.len();
        // Keep manual changes to the spec, unless the object is mandatory or has the annotation
        // `apf.kubernetes.io/autoupdate-spec: "true"`.
        let reset_spec = |stored: &mut Value, desired: &Value| {
            let is_mandatory = flow_control::MANDATORY
                .iter()
                .any(|name| desired["metadata"]["name"] == *name);
            if is_mandatory
                || stored["metadata"]["annotations"][flow_control::AUTO_UPDATE] == "true"
            {
                stored["spec"] = desired["spec"].clone();
            }
        };

        for level in flow_control::levels() {
            self.reconcile(VERSION, "PriorityLevelConfiguration", level, reset_spec);
        }
        for schema in flow_control::schemas(&api::time::format(self.now)) {
            self.reconcile(VERSION, "FlowSchema", schema, reset_spec);
        }

        // A FlowSchema is not dangling if its level is about to be re-created. The next run sees
        // the result.
        if self.txns.len() == earlier_txn_count
            && let Some(resource) = ResourceRegistry::builtin().by_type(VERSION, "FlowSchema")
        {
            self.update_dangling_conditions(resource);
        }
    }

    /// Sets the condition `Dangling` of each FlowSchema.
    fn update_dangling_conditions(&mut self, resource: &Resource) {
        let snapshot = self.snapshot;
        let time = api::time::format(self.now);
        for (_, entry) in snapshot.prefix(storage_keys::FLOW_SCHEMAS) {
            let Some(old) = object::parse(&entry.value()) else {
                continue;
            };
            let level = old["spec"]["priorityLevelConfiguration"]["name"]
                .as_str()
                .unwrap_or_default();
            let exists = snapshot
                .get(&[storage_keys::PRIORITY_LEVELS, level.as_bytes()].concat())
                .is_some();

            let mut new = old.clone();
            condition::set_in_status(
                &mut new["status"],
                flow_control::dangling(level, exists),
                &time,
            );
            if new != old {
                self.update(
                    resource,
                    ObjectPart::Sub("status"),
                    entry.mod_revision,
                    &old,
                    new,
                );
            }
        }
    }

    /// Re-creates missing APIServices, and deletes those whose versions are not served any more.
    fn reconcile_api_services(&mut self, desired: Vec<Value>) {
        let snapshot = self.snapshot;
        let label = |object: &Value| object["metadata"]["labels"][api_services::LABEL].clone();
        let key =
            |name: &str| storage_keys::object("apiregistration.k8s.io", "apiservices", "", name);
        let desired_keys: BTreeSet<Bytes> = desired
            .iter()
            .map(|object| key(object::meta(object, "name")))
            .collect();

        for object in desired {
            self.reconcile(
                "apiregistration.k8s.io/v1",
                "APIService",
                object,
                |stored, desired| {
                    if label(stored).is_string() {
                        stored["spec"] = desired["spec"].clone();
                    }
                },
            );
        }

        for (key, entry) in snapshot
            .prefix(&key(""))
            .filter(|(key, _)| !desired_keys.contains(*key))
        {
            let was_created_for_crd = object::parse(&entry.value())
                .is_some_and(|object| label(&object) == api_services::DYNAMIC);
            if was_created_for_crd {
                let unchanged = Condition::Revision(entry.mod_revision);
                self.txns
                    .push(Txn::delete(key.clone()).with_condition(key.clone(), unchanged));
            }
        }
    }

    /// Updates the endpoints of `default/kubernetes`. All addresses of an EndpointSlice have the
    /// same port, so servers with another port than the first one are left out.
    fn endpoints(&mut self, servers: &[(IpAddr, u16)], family: IpFamily) {
        let Some((_, port)) = servers
            .iter()
            .find(|(ip, _)| family.has(*ip))
            .or(servers.first())
        else {
            return;
        };
        let mut addresses: Vec<String> = servers
            .iter()
            .filter(|(ip, server_port)| family.has(*ip) && server_port == port)
            .map(|(ip, _)| ip.to_string())
            .collect();
        addresses.sort_unstable();

        let ips: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip})).collect();
        let ports = json!([{"name": "https", "port": port, "protocol": "TCP"}]);
        self.reconcile(
            "v1",
            "Endpoints",
            json!({
                "metadata": {
                    "name": "kubernetes",
                    "namespace": "default",
                    "labels": {"endpointslice.kubernetes.io/skip-mirror": "true"},
                },
                "subsets": [{"addresses": ips, "ports": ports}],
            }),
            copy_field("subsets"),
        );

        let endpoints: Vec<Value> = addresses
            .iter()
            .map(|ip| json!({"addresses": [ip], "conditions": {"ready": true}}))
            .collect();
        self.reconcile(
            "discovery.k8s.io/v1",
            "EndpointSlice",
            json!({
                "metadata": {
                    "name": "kubernetes",
                    "namespace": "default",
                    "labels": {"kubernetes.io/service-name": "kubernetes"},
                },
                "addressType": family.name(),
                "ports": ports,
                "endpoints": endpoints,
            }),
            move |stored, desired| {
                stored["endpoints"] = desired["endpoints"].clone();
                stored["ports"] = desired["ports"].clone();
            },
        );
    }
}
