//! Lets pods on several nodes use a ReadWriteMany or ReadOnlyMany local volume:
//! `docs/adr/077-shared-volumes.md`.
//!
//! The *clients* are the pods that mount the volume through NFS: the pods on other nodes, and with
//! [`NFS_ONLY`] also the pods on the volume's node. While a volume has clients, it also has a
//! *server pod* on its own node, a Service that gives the server a stable address, a NetworkPolicy
//! that admits only the nodes of the clients, and an [`Export`] annotation that describes all this
//! to the nodes.

use std::collections::BTreeSet;
use std::net::IpAddr;

use api::rbac::{READ, Rule};
use api_typed::load_balancer::node_address;
use api_typed::local_volume::{MOVING_FROM, encode, node_of, set_node};
use api_typed::object::{Object as _, TypedObject, controller_reference};
use api_typed::pod::{addresses, is_terminal, node_name};
use api_typed::replication::Record;
use api_typed::service::cluster_ips;
use api_typed::shared_volume::{
    EXPORT, Export, NFS_ONLY, PORT, SERVER_LABEL, SERVER_POD_LABEL, has_nfs, is_local_client,
    is_shared,
};
use api_typed::storage;
use formats::cidr::{IpFamily, IpNet};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use rand::Rng as _;
use serde_json::{Value, json};

use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::merge_patch::to_json;
use crate::framework::plan::{
    EventInfo, Plan, create, delete, delete_with, merge_patch_at_revision,
};
use crate::framework::pod_backoff::PodBackoffs;
use crate::framework::watches::{Change, Watches};
use crate::storage::binding::claim_of;

/// Namespace of the Services, where the users of a claim can neither change them nor lack quota for
/// them.
const SERVICE_NAMESPACE: &str = "kube-system";
/// Start of the names of the objects. The name of the volume follows.
const PREFIX: &str = "nfs-";
/// Time for which a server pod that someone else has deleted still serves its clients, in addition
/// to their grace period.
const STOP_DELAY_SECONDS: i64 = 30;
/// Grace periods of clients that a server pod allows for. The minimum is for later clients.
const MIN_GRACE_SECONDS: i64 = 30;
const MAX_GRACE_SECONDS: i64 = 3600;
const WRITE: &[&str] = &["create", "delete", "get", "list", "patch", "watch"];

/// Controller of shared volumes. A key is a PersistentVolume.
#[derive(Default)]
pub struct VolumeExportController {
    backoffs: PodBackoffs,
}

/// Shared volume, and the writes for it.
struct Reconciler<'a> {
    cache: Cache<'a>,
    backoffs: &'a PodBackoffs,
    volume: &'a PersistentVolume,
    claim: &'a PersistentVolumeClaim,
    node: &'a str,
    /// Name of the Service, its EndpointSlice, and the NetworkPolicy.
    name: String,
    plan: Plan,
}

impl Controller for VolumeExportController {
    const NAME: &'static str = "volume-export-controller";
    const RULES: &'static [Rule] = &[
        rule("", &["nodes", "persistentvolumeclaims"], READ),
        rule(
            "",
            &["persistentvolumes"],
            &["get", "list", "patch", "watch"],
        ),
        rule(
            "",
            &["pods", "services"],
            &["create", "delete", "get", "list", "watch"],
        ),
        rule("discovery.k8s.io", &["endpointslices"], WRITE),
        rule("networking.k8s.io", &["networkpolicies"], WRITE),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.reconciles::<PersistentVolume>()
            .when(|change| is_shared(change.object))
            .maps::<PersistentVolumeClaim>(|_, change| {
                shared_volumes_of(&change.cache, &change.key())
            })
            .maps::<Pod>(|_, change| {
                let claims = storage::pod_claim_keys(change.object);
                claims
                    .flat_map(|claim| shared_volumes_of(&change.cache, &claim))
                    .collect()
            })
            .maps::<Node>(|_, change| {
                let shared = change
                    .cache
                    .all::<PersistentVolume>()
                    .filter(|volume| is_shared(volume));
                shared.map(|volume| volume.key()).collect()
            })
            .when(|change| {
                change.differs(|node| {
                    let addresses = IpFamily::ALL.map(|family| node_address(node, family));
                    (node.label(SERVER_LABEL).is_some(), has_nfs(node), addresses)
                })
            })
            .maps::<Service>(|_, change| volume_in_name(change))
            .maps::<EndpointSlice>(|_, change| volume_in_name(change))
            .maps::<NetworkPolicy>(|_, change| volume_in_name(change));
    }

    fn reconcile(&self, cache: &Cache, key: &Key, cx: &mut Context) -> Plan {
        // The garbage collector deletes the objects of a claim that is gone.
        let Some(mut reconciler) = Reconciler::new(*cache, &self.backoffs, key) else {
            return Plan::default();
        };
        if !reconciler.update_affinity() {
            reconciler.update_export(cx);
        }

        // Each object needs the previous one: its address, or its uid.
        Plan {
            has_next_stage: !reconciler.plan.is_empty(),
            ..reconciler.plan
        }
    }
}

fn shared_volumes_of(cache: &Cache, claim: &Key) -> Vec<Key> {
    cache
        .referring_to::<PersistentVolume>(claim)
        .filter(|volume| is_shared(volume))
        .map(|volume| volume.key())
        .collect()
}

/// Returns the key of the volume that an object such as `nfs-pvc-123` belongs to.
fn volume_in_name<K: TypedObject>(change: &Change<K>) -> Vec<Key> {
    match change.object.name().strip_prefix(PREFIX) {
        Some(volume) => vec![Key::cluster(volume)],
        None => Vec::new(),
    }
}

fn metadata<K: TypedObject>(namespace: &str, name: &str, owner: &K) -> Value {
    let mut reference = controller_reference(owner);
    reference.block_owner_deletion = None;
    json!({"namespace": namespace, "name": name, "ownerReferences": [reference]})
}

// === impl Reconciler ===

impl<'a> Reconciler<'a> {
    fn new(cache: Cache<'a>, backoffs: &'a PodBackoffs, key: &Key) -> Option<Self> {
        let volume: &PersistentVolume = cache
            .get::<PersistentVolume>(key)
            .filter(|volume| is_shared(volume))?;
        let claim = claim_of(&cache, volume)?;
        let node = node_of(volume)?;
        let name = format!("{PREFIX}{}", volume.name());
        Some(Self {
            cache,
            backoffs,
            volume,
            claim,
            node,
            name,
            plan: Plan::default(),
        })
    }

    /// Updates the node affinity and [`NFS_ONLY`], which change after a move or when the node gains
    /// or loses the ability to serve volumes. Returns whether a write was planned.
    fn update_affinity(&mut self) -> bool {
        let Some(node) = self.cache.named::<Node>("", self.node) else {
            return false;
        };
        let current = json!(self.volume.spec);
        let mut wanted = current.clone();
        set_node(&mut wanted, node);
        let nfs_only = if has_nfs(node) { Some("true") } else { None };

        if wanted == current && self.volume.annotation(NFS_ONLY) == nfs_only {
            return false;
        }
        self.patch_volume(json!({
            "metadata": {"annotations": {NFS_ONLY: nfs_only}},
            "spec": {"nodeAffinity": wanted["nodeAffinity"]},
        }));
        true
    }

    /// Creates, updates or removes the objects that serve the volume, depending on its clients.
    fn update_export(&mut self, cx: &mut Context) {
        let pods = self
            .cache
            .referring_to::<Pod>(&self.claim.key())
            .map(AsRef::as_ref);
        let (servers, mut users): (Vec<&Pod>, Vec<&Pod>) = pods
            .filter(|pod| storage::uses_claim(pod, self.claim))
            .partition(|pod| pod.name() == self.name);
        let previous = Export::of(self.volume);
        let was_client = |pod: &Pod| {
            previous
                .as_ref()
                .is_some_and(|export| export.pods.contains(pod.uid()))
        };
        users.retain(|pod| !is_terminal(pod));

        // After a move, the clients are replaced, because their caches may be ahead of the volume.
        // In a planned move, the previous node serves them until they have stopped, so no write is
        // lost.
        let is_switching = Record::of(self.volume)
            .is_some_and(|record| record.source() != self.node)
            || self.volume.annotation(MOVING_FROM).is_some();
        if previous
            .as_ref()
            .is_some_and(|export| export.node != self.node)
        {
            users.retain(|pod| was_client(pod));
            for pod in users.iter().filter(|pod| !pod.is_terminating()) {
                self.plan.push_sequential(delete::<Pod>(&pod.metadata));
            }
            if !is_switching || users.is_empty() {
                self.remove_export(&servers);
            }
            return;
        }

        users.retain(|pod| was_client(pod) || self.needs_export(pod));
        if users.is_empty() || is_switching {
            return self.remove_export(&servers);
        }

        let Some((service, address)) = self.ensure_service() else {
            return;
        };
        let family = if address.is_ipv4() {
            IpFamily::V4
        } else {
            IpFamily::V6
        };
        let nodes = users
            .iter()
            .filter_map(|pod| self.cache.named::<Node>("", node_name(pod)?));
        let export = Export {
            node: self.node.to_owned(),
            server_pod: self.name.clone(),
            address,
            key: match &previous {
                Some(export) => export.key,
                None => cx.rng.random(),
            },
            pods: users.iter().map(|pod| pod.uid().to_owned()).collect(),
            clients: nodes
                .filter_map(|node| node_address(node, family))
                .collect(),
        };

        if previous.as_ref() != Some(&export) {
            self.patch_volume(json!({"metadata": {"annotations": {EXPORT: encode(&export)}}}));
        }
        self.ensure_network_policy(&export.clients);
        let server = self.ensure_server(&users, cx.now);
        self.ensure_endpoint(service, family, server);
    }

    /// Returns whether a pod of the claim is going to mount the volume through NFS.
    fn needs_export(&self, pod: &Pod) -> bool {
        let Some(node) = node_name(pod) else {
            return false;
        };
        !pod.is_terminating() && (node != self.node || is_local_client(pod, self.volume))
    }

    /// Returns whether the eviction of the server pod can start a switchover.
    fn may_be_drained(&self) -> bool {
        let node = self.cache.named::<Node>("", self.node);
        let is_cordoned = node.and_then(|node| node.spec.as_ref()?.unschedulable) == Some(true);
        is_cordoned && Record::of(self.volume).is_some_and(|record| record.replica.is_some())
    }

    fn patch_volume(&mut self, body: Value) {
        let write = merge_patch_at_revision::<PersistentVolume>(&self.volume.metadata, None, body);
        self.plan.push_sequential(write);
    }

    /// Deletes a server pod with a grace period of one second, which cuts short its wait for the
    /// clients.
    fn stop_server(&mut self, pod: &Pod) {
        if pod
            .metadata
            .deletion_grace_period_seconds
            .is_none_or(|seconds| seconds > 1)
        {
            self.plan
                .push_sequential(delete_with::<Pod>(&pod.metadata, Some(1), None));
        }
    }

    fn remove_export(&mut self, servers: &[&Pod]) {
        if self.volume.annotation(EXPORT).is_some() {
            self.patch_volume(json!({"metadata": {"annotations": {EXPORT: null}}}));
        }
        for pod in servers {
            self.stop_server(pod);
        }
        self.delete_if_present::<Service>(SERVICE_NAMESPACE);
        self.delete_if_present::<NetworkPolicy>(self.claim.namespace());
    }

    fn delete_if_present<K: TypedObject>(&mut self, namespace: &str) {
        if let Some(object) = self
            .cache
            .named::<K>(namespace, &self.name)
            .filter(|object| !object.is_terminating())
        {
            self.plan.push_sequential(delete::<K>(object.metadata()));
        }
    }

    /// Creates an object, or gives one of its fields the wanted value.
    fn ensure<K: TypedObject>(&mut self, namespace: &str, wanted: Value, field: &str) {
        let write = match self.cache.named::<K>(namespace, &self.name) {
            None => create::<K>(Some(namespace), wanted),
            Some(object) if to_json(object.as_ref())[field] == wanted[field] => return,
            Some(object) => {
                merge_patch_at_revision::<K>(object.metadata(), None, json!({field: wanted[field]}))
            }
        };
        self.plan.push_sequential(write);
    }

    /// Returns the Service and its address, which lets mounts survive a new server pod. If the
    /// Service is missing, creates it and returns `None`.
    fn ensure_service(&mut self) -> Option<(&'a Service, IpAddr)> {
        let Some(service) = self.cache.named::<Service>(SERVICE_NAMESPACE, &self.name) else {
            let metadata = metadata(SERVICE_NAMESPACE, &self.name, self.volume);
            let service = json!({"metadata": metadata, "spec": {"ports": [{"port": PORT}]}});
            self.plan
                .push_sequential(create::<Service>(Some(SERVICE_NAMESPACE), service));
            return None;
        };
        Some((service.as_ref(), cluster_ips(service).next()?))
    }

    /// Lets only the nodes of the clients connect, whatever other policies the namespace has.
    fn ensure_network_policy(&mut self, clients: &BTreeSet<IpAddr>) {
        let peers: Vec<_> = clients
            .iter()
            .map(|client| json!({"ipBlock": {"cidr": IpNet::from(*client).to_string()}}))
            .collect();
        // A rule without peers would admit all.
        if peers.is_empty() {
            return;
        }

        let spec = json!({
            "podSelector": {"matchLabels": {SERVER_POD_LABEL: self.claim.uid()}},
            "policyTypes": ["Ingress"],
            "ingress": [{"from": peers, "ports": [{"port": PORT, "protocol": "TCP"}]}],
        });
        let namespace = self.claim.namespace();
        let policy = json!({"metadata": metadata(namespace, &self.name, self.claim), "spec": spec});
        self.ensure::<NetworkPolicy>(namespace, policy, "spec");
    }

    /// Returns the server pod. Replaces the pod if it is missing, has ended, is on another node, or
    /// lacks its label. A deleted server pod keeps serving while clients are stopping, or are about
    /// to stop for a switchover.
    fn ensure_server(&mut self, clients: &[&Pod], now: Timestamp) -> Option<&'a Pod> {
        let namespace = self.claim.namespace();
        let Some(pod) = self.cache.named::<Pod>(namespace, &self.name) else {
            let message = "Cannot create the pod that serves the shared volume: ";
            let failure = EventInfo::warning(self.claim, "FailedCreate", message);
            self.plan.push_sequential(
                create::<Pod>(Some(namespace), self.server_pod_document(clients))
                    .on_failure(failure),
            );
            return None;
        };

        // The pod is bound to its node, which may reject each replacement.
        if is_terminal(pod)
            && !self
                .backoffs
                .may_replace(self.claim, self.node, pod, now, &mut self.plan)
        {
            return None;
        }

        let must_linger = clients.iter().any(|pod| pod.is_terminating()) || self.may_be_drained();
        if is_terminal(pod)
            || node_name(pod) != Some(self.node)
            || pod.label(SERVER_POD_LABEL) != Some(self.claim.uid())
            || (pod.is_terminating() && !must_linger)
        {
            self.stop_server(pod);
            return None;
        }
        Some(pod.as_ref())
    }

    /// Returns a pod that only waits. It fits each Pod Security Standard, and quotas that demand
    /// requests and limits.
    fn server_pod_document(&self, clients: &[&Pod]) -> Value {
        let longest_grace = clients
            .iter()
            .filter_map(|pod| pod.spec.as_ref()?.termination_grace_period_seconds)
            .fold(MIN_GRACE_SECONDS, i64::max);
        let stop_delay = longest_grace.min(MAX_GRACE_SECONDS) + STOP_DELAY_SECONDS;

        let container = json!({
            "name": "nfs",
            "image": "orlop.dev/pause:1",
            "resources": {
                "requests": {"cpu": "0", "memory": "0"},
                "limits": {"cpu": "100m", "memory": "32Mi"},
            },
            "lifecycle": {"preStop": {"sleep": {"seconds": stop_delay}}},
            "securityContext": {
                "allowPrivilegeEscalation": false,
                "capabilities": {"drop": ["ALL"]},
            },
            "volumeMounts": [{"name": "volume", "mountPath": "/volume"}],
        });
        let spec = json!({
            "nodeName": self.node,
            "containers": [container],
            "volumes": [{
                "name": "volume",
                "persistentVolumeClaim": {"claimName": self.claim.name()},
            }],
            "securityContext": {
                "runAsNonRoot": true,
                "runAsUser": 65534,
                "seccompProfile": {"type": "RuntimeDefault"},
            },
            "automountServiceAccountToken": false,
            "enableServiceLinks": false,
            "priorityClassName": "system-node-critical",
            "terminationGracePeriodSeconds": stop_delay + 1,
            "tolerations": [{"operator": "Exists"}],
        });

        let mut metadata = metadata(self.claim.namespace(), &self.name, self.claim);
        metadata["labels"] = json!({SERVER_POD_LABEL: self.claim.uid()});
        json!({"metadata": metadata, "spec": spec})
    }

    /// Makes the server pod the endpoint of the Service.
    fn ensure_endpoint(&mut self, service: &Service, family: IpFamily, server: Option<&Pod>) {
        let mut ips = server.into_iter().flat_map(addresses);
        let ip = ips.find(|ip| ip.parse::<IpAddr>().is_ok_and(|ip| family.has(ip)));
        let Some(ip) = ip else {
            return self.delete_if_present::<EndpointSlice>(SERVICE_NAMESPACE);
        };

        let mut metadata = metadata(SERVICE_NAMESPACE, &self.name, service);
        metadata["labels"] = json!({"kubernetes.io/service-name": self.name});
        let slice = json!({
            "metadata": metadata,
            "addressType": family.name(),
            "ports": [{"name": "", "port": PORT, "protocol": "TCP"}],
            "endpoints": [{
                "addresses": [ip],
                "conditions": {"ready": true},
                "nodeName": self.node,
            }],
        });
        self.ensure::<EndpointSlice>(SERVICE_NAMESPACE, slice, "endpoints");
    }
}

#[cfg(test)]
mod tests;
