//! Simulated users of kubectl: they create, change and delete workloads, services, claims and namespaces, and taint nodes.

mod jobs_and_stateful_sets;
mod priorities;
mod volumes;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use apiserver_core::User;
use client_core::error::ClientError;
use client_core::list_watch_codec::JSON;
use http::Method;
use serde_json::{Value, json};

use crate::api_client::ApiClient;
use crate::cluster::SimCluster;
use crate::event_loop::{MS, ProcessId, SECOND, Sim};
use crate::network::HostId;

const STRATEGIC: &str = "application/strategic-merge-patch+json";
const MERGE: &str = "application/merge-patch+json";
const NAMES: [&str; 4] = ["web", "api", "cart", "search"];
const NAMESPACES: [&str; 3] = ["default", "shop", "blog"];

/// Users of a cluster. They share a CPU budget, so that all pods without a PriorityClass fit on the nodes.
pub struct KubectlUsers {
    sim: Sim,
    client: ApiClient,
    nodes: Vec<String>,
    /// CPU of each node, in millicores.
    node_cpu: i64,
    /// Maximum CPU request of all workloads together, in millicores.
    budget: i64,
    /// CPU request that is reserved for each Deployment, in millicores.
    reserved: RefCell<BTreeMap<String, i64>>,
    /// Actions. An action that is listed several times happens more often.
    actions: Vec<UserAction>,
    done: Cell<u64>,
}

/// Kind of action.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum UserAction {
    /// Create a Deployment.
    Create,
    /// Scale a Deployment.
    Scale,
    /// Change the image of a Deployment.
    RollOut,
    /// Delete a Deployment.
    Delete,
    /// Create, change and delete a DaemonSet.
    DaemonSet,
    /// Create, suspend, resume and delete a Job.
    Job,
    /// Create, scale, change and delete a StatefulSet.
    StatefulSet,
    /// Create and delete Services, also two with the same address.
    Service,
    /// Create, change and delete a ConfigMap.
    ConfigMap,
    /// Create and delete namespaces.
    Namespace,
    /// Taint, label, cordon and uncordon nodes.
    Taint,
    /// Label a Deployment.
    Label,
    /// Delete a pod.
    DeletePod,
    /// Create a pod and bind it manually.
    PlacePod,
    /// Create volumes, and create and delete claims and pods that use them.
    Volume,
    /// Fill a node with pods of low priority, and create and delete large pods of higher priority.
    Preempt,
}

/// Actions with their relative frequency.
const ACTIONS: [(UserAction, usize); 16] = [
    (UserAction::Create, 4),
    (UserAction::Scale, 3),
    (UserAction::RollOut, 2),
    (UserAction::Delete, 1),
    (UserAction::DaemonSet, 1),
    (UserAction::Job, 2),
    (UserAction::StatefulSet, 2),
    (UserAction::Service, 2),
    (UserAction::ConfigMap, 1),
    (UserAction::Namespace, 1),
    (UserAction::Taint, 1),
    (UserAction::Label, 1),
    (UserAction::DeletePod, 3),
    (UserAction::PlacePod, 1),
    (UserAction::Volume, 3),
    (UserAction::Preempt, 3),
];

/// Starts `count` users. `action` happens more often than the others. Without it, the seed may select some actions.
pub fn start(
    cluster: &Rc<SimCluster>,
    process_id: ProcessId,
    count: u64,
    nodes: Vec<String>,
    node_cpu: i64,
    action: Option<UserAction>,
) -> Rc<KubectlUsers> {
    let user = User::from_certificate("admin", &["system:masters".into()]);
    let users = Rc::new(KubectlUsers {
        sim: cluster.sim.clone(),
        client: ApiClient::new(cluster, HostId::Host(500), user),
        budget: nodes.len() as i64 * node_cpu * 6 / 10,
        nodes,
        node_cpu,
        reserved: RefCell::default(),
        actions: select_actions(&cluster.sim, action),
        done: Cell::new(0),
    });
    for number in 0..count {
        let client = users.client.clone();
        let users = users.clone();
        let interval = cluster.sim.between(300 * MS, 3 * SECOND);
        cluster.sim.spawn(process_id, async move {
            users.sim.trace(format_args!("user {number} starts"));
            loop {
                users
                    .sim
                    .sleep(users.sim.between(interval / 2, interval * 2))
                    .await;
                if users.run_action(&client).await.is_ok() {
                    users.done.set(users.done.get() + 1);
                }
            }
        });
    }
    users
}

/// Selects the actions of a run. In some runs, a few actions dominate.
fn select_actions(sim: &Sim, given: Option<UserAction>) -> Vec<UserAction> {
    let mut actions = Vec::new();
    let has_favorites = given.is_none() && sim.chance(0.5);
    for (action, times) in ACTIONS {
        let is_frequent = given == Some(action) || has_favorites && sim.chance(0.2);
        let times = if is_frequent { times * 6 } else { times };
        actions.extend(std::iter::repeat_n(action, times));
    }
    actions
}

// === impl KubectlUsers ===

impl KubectlUsers {
    /// Returns the number of successful actions.
    pub fn done(&self) -> u64 {
        self.done.get()
    }

    fn pick<'a>(&self, from: &'a [&'static str]) -> &'a str {
        from[self.sim.index(from.len())]
    }

    async fn run_action(&self, client: &ApiClient) -> Result<(), ClientError> {
        let namespace = self.pick(&NAMESPACES);
        let name = self.pick(&NAMES);
        let deployments = format!("/apis/apps/v1/namespaces/{namespace}/deployments");
        let deployment = format!("{deployments}/{name}");
        match self.actions[self.sim.index(self.actions.len())] {
            UserAction::Create => self.create_deployment(client, &deployments, name).await,
            UserAction::Scale => self.scale(client, &deployment).await,
            UserAction::RollOut => {
                let image = format!("{name}:v{}", self.sim.between(1, 5));
                let body = json!({"spec": {"template": {"spec": {"containers": [{"name": "app", "image": image}]}}}});
                client.patch(&deployment, STRATEGIC, &body).await.map(drop)
            }
            UserAction::Delete => self.delete_deployment(client, &deployment).await,
            UserAction::DaemonSet => self.daemon_set(client, namespace).await,
            UserAction::Job => self.job(client, namespace, name).await,
            UserAction::StatefulSet => self.stateful_set(client, namespace).await,
            UserAction::Service => self.service(client, namespace, name).await,
            UserAction::ConfigMap => self.config_map(client, namespace).await,
            UserAction::Namespace => self.namespace(client, namespace).await,
            UserAction::Taint => self.taint(client).await,
            UserAction::Label => {
                let body = json!({"metadata": {"labels": {"tier": format!("t{}", self.sim.between(0, 4))}}});
                client.patch(&deployment, MERGE, &body).await.map(drop)
            }
            UserAction::DeletePod => self.delete_pod(client, namespace).await,
            UserAction::PlacePod => self.place_pod(client, namespace).await,
            UserAction::Volume => self.volume(client, namespace).await,
            UserAction::Preempt => self.preempt(client).await,
        }
    }

    async fn create_deployment(
        &self,
        client: &ApiClient,
        path: &str,
        name: &str,
    ) -> Result<(), ClientError> {
        let replicas = self.sim.between(0, 5);
        let cpu = self.sim.between(1, 7).cast_signed() * 100;
        let key = format!("{path}/{name}");
        if !self.reserve(&key, cpu * 5) {
            return Ok(());
        }
        let strategy = match self.sim.between(0, 4) {
            0 => json!({"type": "Recreate"}),
            1 => {
                json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}})
            }
            2 => {
                json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}})
            }
            _ => Value::Null,
        };
        let document = json!({
            "apiVersion": "apps/v1", "kind": "Deployment",
            "metadata": {"name": name},
            "spec": {
                "replicas": replicas,
                "strategy": strategy,
                "selector": {"matchLabels": {"app": name}},
                "template": {
                    "metadata": {"labels": {"app": name}},
                    "spec": {
                        "terminationGracePeriodSeconds": self.sim.between(1, 10),
                        "containers": [{"name": "app", "image": format!("{name}:v1"),
                            "resources": {"requests": {"cpu": format!("{cpu}m")}}}],
                    },
                },
            },
        });
        let result = client.send_object(Method::POST, path, &document).await;
        if result
            .as_ref()
            .is_err_and(|failure| !failure.is_outcome_unknown() && !failure.is_already_exists())
        {
            self.reserved.borrow_mut().remove(&key);
        }
        result.map(drop)
    }

    /// Reserves CPU for a Deployment that requests at most `max` millicores. Returns false if the budget does not allow
    /// it.
    fn reserve(&self, key: &str, max: i64) -> bool {
        let mut reserved = self.reserved.borrow_mut();
        if reserved.contains_key(key) {
            return false;
        }
        let fits = reserved.values().sum::<i64>() + max <= self.budget;
        if fits {
            reserved.insert(key.to_owned(), max);
        }
        fits
    }

    async fn scale(&self, client: &ApiClient, path: &str) -> Result<(), ClientError> {
        let body = json!({"spec": {"replicas": self.sim.between(0, 6)}});
        client
            .patch(&format!("{path}/scale"), MERGE, &body)
            .await
            .map(drop)
    }

    async fn delete_deployment(&self, client: &ApiClient, path: &str) -> Result<(), ClientError> {
        let policy = self.pick(&["Background", "Foreground"]);
        let options =
            json!({"apiVersion": "v1", "kind": "DeleteOptions", "propagationPolicy": policy});
        let body = options.to_string().into();
        client.send(Method::DELETE, path, JSON, body).await?;
        // Its pods will be deleted soon. A new Deployment with the same name reserves CPU again.
        self.reserved.borrow_mut().remove(path);
        Ok(())
    }

    async fn daemon_set(&self, client: &ApiClient, namespace: &str) -> Result<(), ClientError> {
        let path = format!("/apis/apps/v1/namespaces/{namespace}/daemonsets");
        let object_path = format!("{path}/logs");
        match self.sim.between(0, 4) {
            0 => client
                .send(Method::DELETE, &object_path, JSON, "{}".into())
                .await
                .map(drop),
            1 => {
                let image = format!("logs:v{}", self.sim.between(1, 5));
                let body = json!({"spec": {"template": {"spec": {"containers": [{"name": "app", "image": image}]}}}});
                client.patch(&object_path, STRATEGIC, &body).await.map(drop)
            }
            _ => {
                let document = json!({
                    "apiVersion": "apps/v1", "kind": "DaemonSet",
                    "metadata": {"name": "logs"},
                    "spec": {
                        "selector": {"matchLabels": {"app": "logs"}},
                        "template": {
                            "metadata": {"labels": {"app": "logs"}},
                            "spec": {"terminationGracePeriodSeconds": 2,
                                "containers": [{"name": "app", "image": "logs:v1"}]},
                        },
                    },
                });
                client
                    .send_object(Method::POST, &path, &document)
                    .await
                    .map(drop)
            }
        }
    }

    async fn service(
        &self,
        client: &ApiClient,
        namespace: &str,
        name: &str,
    ) -> Result<(), ClientError> {
        let path = format!("/api/v1/namespaces/{namespace}/services");
        if self.sim.chance(0.3) {
            let object_path = format!("{path}/{name}");
            return client
                .send(Method::DELETE, &object_path, JSON, "{}".into())
                .await
                .map(drop);
        }
        let kind = self.pick(&["ClusterIP", "ClusterIP", "NodePort"]);
        let document = |name: &str| {
            json!({
                "apiVersion": "v1", "kind": "Service",
                "metadata": {"name": name},
                "spec": {"type": kind, "selector": {"app": name}, "ports": [{"port": 80}]},
            })
        };
        if self.sim.chance(0.7) {
            return client
                .send_object(Method::POST, &path, &document(name))
                .await
                .map(drop);
        }
        // Two users request the same address at the same time.
        let address = format!("10.96.0.{}", self.sim.between(40, 44));
        let mut first_service = document(name);
        let mut second_service = document(self.pick(&NAMES));
        first_service["spec"]["clusterIP"] = json!(address);
        second_service["spec"]["clusterIP"] = json!(address);
        let other_path = format!("/api/v1/namespaces/{}/services", self.pick(&NAMESPACES));
        let first = client.send_object(Method::POST, &path, &first_service);
        let (result, _) = futures::future::join(
            first,
            client.send_object(Method::POST, &other_path, &second_service),
        )
        .await;
        result.map(drop)
    }

    async fn config_map(&self, client: &ApiClient, namespace: &str) -> Result<(), ClientError> {
        let path = format!("/api/v1/namespaces/{namespace}/configmaps");
        let value = self.sim.between(0, 1000).to_string();
        let name = self.pick(&["settings", "flags"]);
        let document = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"k": value}});
        match client.send_object(Method::POST, &path, &document).await {
            Err(failure) if failure.is_already_exists() => {
                let object_path = format!("{path}/{name}");
                if self.sim.chance(0.3) {
                    return client
                        .send(Method::DELETE, &object_path, JSON, "{}".into())
                        .await
                        .map(drop);
                }
                client
                    .patch(&object_path, MERGE, &json!({"data": {"k": value}}))
                    .await
                    .map(drop)
            }
            result => result.map(drop),
        }
    }

    async fn namespace(&self, client: &ApiClient, namespace: &str) -> Result<(), ClientError> {
        if namespace != "default" && self.sim.chance(0.35) {
            let path = format!("/api/v1/namespaces/{namespace}");
            client
                .send(Method::DELETE, &path, JSON, "{}".into())
                .await?;
            let inside = format!("/namespaces/{namespace}/");
            self.reserved
                .borrow_mut()
                .retain(|key, _| !key.contains(&inside));
            return Ok(());
        }
        let document =
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}});
        client
            .send_object(Method::POST, "/api/v1/namespaces", &document)
            .await
            .map(drop)
    }

    async fn taint(&self, client: &ApiClient) -> Result<(), ClientError> {
        let node = &self.nodes[self.sim.index(self.nodes.len())];
        let path = format!("/api/v1/nodes/{node}");
        let effect = self.pick(&["NoSchedule", "NoExecute"]);
        let body = match self.sim.between(0, 4) {
            0 => json!({"spec": {"unschedulable": true}}),
            1 => json!({"spec": {"taints": [{"key": "maintenance", "effect": effect}]}}),
            2 => json!({"metadata": {"labels": {"disk": self.pick(&["ssd", "hdd"])}}}),
            _ => json!({"spec": {"unschedulable": null,
                "taints": [{"key": "maintenance", "$patch": "delete"}]}}),
        };
        client.patch(&path, STRATEGIC, &body).await.map(drop)
    }

    async fn delete_pod(&self, client: &ApiClient, namespace: &str) -> Result<(), ClientError> {
        let path = format!("/api/v1/namespaces/{namespace}/pods");
        let list = client.get(&path).await?;
        let names: Vec<&str> = list["items"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|it| it["metadata"]["name"].as_str())
            .collect();
        let Some(name) = names.get(self.sim.index(names.len().max(1))) else {
            return Ok(());
        };
        // A user who forces the deletion of a StatefulSet's pod accepts that it may run twice.
        let options =
            if self.sim.chance(0.3) && !name.starts_with(jobs_and_stateful_sets::STATEFUL_SET) {
                json!({"apiVersion": "v1", "kind": "DeleteOptions", "gracePeriodSeconds": 0})
            } else {
                json!({})
            };
        let object_path = format!("{path}/{name}");
        client
            .send(
                Method::DELETE,
                &object_path,
                JSON,
                options.to_string().into(),
            )
            .await
            .map(drop)
    }

    /// Creates a pod and binds it, like a custom scheduler. The cluster's scheduler also tries to bind it, and only one
    /// binding succeeds. The pod requests no CPU, because this does not check whether it fits on the node.
    async fn place_pod(&self, client: &ApiClient, namespace: &str) -> Result<(), ClientError> {
        let path = format!("/api/v1/namespaces/{namespace}/pods");
        let name = format!("tool-{}", self.sim.between(0, 5));
        let document = json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": name},
            "spec": {"terminationGracePeriodSeconds": 2, "containers": [{"name": "app", "image": "tool:v1"}]},
        });
        client.send_object(Method::POST, &path, &document).await?;
        let node = &self.nodes[self.sim.index(self.nodes.len())];
        let binding = json!({
            "apiVersion": "v1", "kind": "Binding",
            "metadata": {"name": name},
            "target": {"apiVersion": "v1", "kind": "Node", "name": node},
        });
        client
            .send_object(Method::POST, &format!("{path}/{name}/binding"), &binding)
            .await
            .map(drop)
    }

    /// Removes all taints, uncordons all nodes, and deletes pods that cannot get their volume or exceed the CPU budget.
    /// Retries until this succeeds.
    pub async fn tidy_up(self: Rc<Self>) {
        while self.delete_blocked_pods().await.is_err() {
            self.sim.sleep(SECOND).await;
        }
        while self.delete_pods_with_priority().await.is_err() {
            self.sim.sleep(SECOND).await;
        }
        for node in &self.nodes {
            let path = format!("/api/v1/nodes/{node}");
            let body = json!({"spec": {"unschedulable": null,
                "taints": [{"key": "maintenance", "$patch": "delete"}]}});
            while let Err(failure) = self.client.patch(&path, STRATEGIC, &body).await {
                if failure.is_not_found() {
                    break;
                }
                self.sim.sleep(SECOND).await;
            }
        }
    }
}
