//! The state of a registry, and the authorization of its clients.

use std::sync::Arc;
use std::time::Duration;

use oci::ImageName;

use crate::cluster::{Access, Caller, Cluster};
use crate::copies::Copies;
use crate::error::Error;
use crate::limits::Limit;
use crate::objects::Objects;

/// Maximum number of pulls of one namespace that a server serves at the same time.
pub(crate) const MAX_READS: usize = 64;

/// Maximum number of other requests of one namespace that a server serves at the same time.
pub(crate) const MAX_WRITES: usize = 16;

/// Settings of a [`Registry`].
#[derive(Debug, Clone)]
pub struct Options {
    /// How long content must be unused until it is unlinked, and then until its files are deleted.
    pub grace_period: Duration,
}

/// The registry of one API server. All its lasting state is in Images and on nodes.
pub struct Registry {
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) options: Options,
    pub(crate) objects: Objects,
    pub(crate) copies: Copies,
    pub(crate) reads: Limit,
    pub(crate) writes: Limit,
    /// Serializes the links of each namespace with the check of its limits.
    pub(crate) links: Limit,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            grace_period: Duration::from_secs(3600),
        }
    }
}

impl Registry {
    /// Returns a registry. It starts no task.
    pub fn new(cluster: Arc<dyn Cluster>, options: Options) -> Arc<Self> {
        Arc::new(Self {
            options,
            objects: Objects::new(cluster.clone()),
            copies: Copies::new(cluster.clone()),
            reads: Limit::new(MAX_READS, "pulls of"),
            writes: Limit::new(MAX_WRITES, "pushes to the namespace"),
            links: Limit::new(1, "writes to the repositories of"),
            cluster,
        })
    }

    /// Fails unless the caller may use this verb on the Image of a repository.
    pub(crate) async fn authorize(
        &self,
        caller: &Caller,
        verb: &str,
        name: &ImageName,
    ) -> Result<(), Error> {
        let namespace = name.namespace.as_str();
        let object = name.object_name();
        if verb == "get" && self.is_node_of(caller, namespace).await? {
            return Ok(());
        }
        let access = Access {
            verb,
            resource: "images",
            namespace: Some(namespace),
            name: Some(&object),
        };
        self.require(caller, access).await
    }

    /// Fails unless the caller may use this verb on all Images of a namespace, or of the cluster.
    pub(crate) async fn authorize_all(
        &self,
        caller: &Caller,
        verb: &str,
        namespace: Option<&str>,
    ) -> Result<(), Error> {
        self.require(
            caller,
            Access {
                verb,
                resource: "images",
                namespace,
                name: None,
            },
        )
        .await
    }

    async fn require(&self, caller: &Caller, access: Access<'_>) -> Result<(), Error> {
        if self
            .cluster
            .authorize(caller, access)
            .await
            .map_err(undecided)?
        {
            return Ok(());
        }

        let Access {
            verb,
            resource,
            namespace,
            name,
        } = access;
        let named = name
            .map(|name| format!(" named {name:?}"))
            .unwrap_or_default();
        let scope = match namespace {
            Some(namespace) => format!("in the namespace {namespace:?}"),
            None => "at the cluster scope".to_owned(),
        };
        Err(Error::denied(format!(
            "user {:?} cannot {verb} resource {resource:?}{named} in API group \"orlop.dev\" {scope}",
            caller.name
        )))
    }

    /// Returns whether the caller is a node that has a pod of the namespace.
    pub(crate) async fn is_node_of(&self, caller: &Caller, namespace: &str) -> Result<bool, Error> {
        let Some(node) = &caller.node else {
            return Ok(false);
        };
        self.cluster
            .has_pod(node, namespace)
            .await
            .map_err(undecided)
    }
}

fn undecided(error: std::io::Error) -> Error {
    Error::unavailable(format!("cannot authorize the request: {error}"))
}
