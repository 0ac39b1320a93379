//! Connects the container runtime to the enforcement of NetworkPolicies. The two crates do not know each other.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use anyhow::Result;
use api_typed::object::ObjectKey;
use client::InformerFactory;
use cri::{ContainerRuntime, SandboxStatus};
use futures::future::BoxFuture;
use proxy::dns::LookupLog;
use proxy::network_policy::{LocalPod, PolicyConfig, PolicyEnforcer};
use runtime::{EmbeddedRuntime, NetworkHook, NetworkHookError};
use tokio::sync::watch;

use config::cluster_network::ClusterNetwork;

/// The enforcer ends with its task, not with the runtime: nothing else can remove the rules while its socket is open.
struct PolicyHook {
    enforcer: Weak<PolicyEnforcer>,
    lookups: Arc<LookupLog>,
    denies_egress: bool,
}

/// Reason why a sandbox cannot be passed to the enforcer.
#[derive(Debug, thiserror::Error)]
enum HookError {
    #[error("cannot enforce NetworkPolicies: the agent is stopping")]
    Stopping,
    #[error(
        "a test restore runs no pods with hostNetwork, which could connect outwards; restore it with --allow-egress"
    )]
    HostNetwork,
}

/// Makes all later sandboxes of `runtime` wait for their policies. Returns the task that follows changes.
/// A sandbox does not inherit the `lookups` of a former one with its address.
///
/// # Errors
/// When a CIDR of the cluster is invalid, or the node's network namespace cannot be entered.
pub async fn enforce(
    node_name: &str,
    netns: Option<PathBuf>,
    cluster: &ClusterNetwork,
    informers: &InformerFactory,
    runtime: &EmbeddedRuntime,
    gateway_endpoints: watch::Receiver<BTreeSet<SocketAddr>>,
    lookups: &Arc<LookupLog>,
) -> Result<impl Future<Output = Result<()>> + use<>> {
    let cidrs = crate::kube_proxy::cluster_cidrs(cluster)?;
    let node_name = node_name.to_owned();
    let lookups = lookups.clone();
    let config = PolicyConfig {
        node_name,
        netns,
        cidrs,
        gateway_endpoints,
    };
    let running = runtime
        .list_sandboxes()
        .await?
        .into_iter()
        .filter(|sandbox| sandbox.ready);
    let running =
        running.map(|sandbox| (sandbox.id.0.clone(), (sandbox.ips.clone(), pod(&sandbox))));
    let enforcer = Arc::new(PolicyEnforcer::new(config, informers, running.collect())?);
    let denies_egress = cluster.denies_egress();
    runtime.set_network_hook(Box::new(PolicyHook {
        enforcer: Arc::downgrade(&enforcer),
        lookups,
        denies_egress,
    }));
    Ok(async move { Ok(enforcer.run().await?) })
}

impl PolicyHook {
    fn enforcer(&self) -> Result<Arc<PolicyEnforcer>, NetworkHookError> {
        self.enforcer
            .upgrade()
            .ok_or_else(|| NetworkHookError::new(HookError::Stopping))
    }
}

impl NetworkHook for PolicyHook {
    fn admit_host_network(&self) -> Result<(), NetworkHookError> {
        if self.denies_egress {
            Err(NetworkHookError::new(HookError::HostNetwork))
        } else {
            Ok(())
        }
    }

    fn prepare<'a>(
        &'a self,
        sandbox: &'a SandboxStatus,
    ) -> BoxFuture<'a, Result<BTreeSet<IpAddr>, NetworkHookError>> {
        Box::pin(async {
            self.enforcer()?
                .prepare(&pod(sandbox))
                .await
                .map_err(NetworkHookError::new)
        })
    }

    fn add<'a>(
        &'a self,
        sandbox: &'a SandboxStatus,
    ) -> BoxFuture<'a, Result<(), NetworkHookError>> {
        Box::pin(async {
            sandbox
                .ips
                .iter()
                .for_each(|address| self.lookups.forget(*address));
            self.enforcer()?
                .add(&sandbox.id.0, &sandbox.ips, pod(sandbox))
                .await
                .map_err(NetworkHookError::new)
        })
    }

    fn remove(&self, sandbox: &SandboxStatus) {
        if let Ok(enforcer) = self.enforcer() {
            enforcer.remove(&sandbox.id.0);
        }
    }
}

fn pod(sandbox: &SandboxStatus) -> LocalPod {
    LocalPod {
        key: ObjectKey::new(&*sandbox.pod_namespace, &*sandbox.pod_name),
        uid: sandbox.pod_uid.clone(),
    }
}
