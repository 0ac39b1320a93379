//! Everything that `orlop status` has read from the cluster, with the reason for each read that has failed.

use std::collections::BTreeMap;

use admin_types::keys::KeyringStatus;
use api_typed::heartbeat::NodeHeartbeat;
use explain_types::review::{Answer, Summary};
use explain_types::servers::{Members, NO_QUORUM};
use jiff::{SignedDuration, Timestamp};
use overlay::status::NetworkStatus;
use serde::de::DeserializeOwned;
use serde_json::Value;

use admin_types::leader_records;

/// Collection that is listed or watched.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Source {
    /// Unique name, for messages.
    pub name: &'static str,
    /// API group. The version is `v1`.
    pub group: &'static str,
    /// Kind of the objects.
    pub kind: &'static str,
    /// Plural name of the resource.
    pub plural: &'static str,
    /// Namespaces that are read.
    pub scope: Scope,
    /// Field and value that select the objects.
    pub field: Option<(&'static str, &'static str)>,
}

/// Namespaces of a [`Source`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// The resource has no namespaces.
    Cluster,
    /// All namespaces, or the namespace that `--namespace` selects.
    Selected,
    /// Always this namespace.
    Namespace(&'static str),
}

/// Nodes, for their table.
pub const NODES: Source = Source {
    scope: Scope::Cluster,
    ..source("", "Node", "nodes")
};
/// Pods, for the resources that they request.
pub const PODS: Source = source("", "Pod", "pods");
/// Claims, for the times of their backups.
pub const CLAIMS: Source = source("", "PersistentVolumeClaim", "persistentvolumeclaims");
/// Events of the type Warning.
pub const WARNINGS: Source = Source {
    field: Some(("type", "Warning")),
    ..source("", "Event", "events")
};
/// Record of the alerts.
pub const ALERTS: Source = record(explain_types::alerts::NAME);
/// Record of the scheduled backups.
pub const BACKUPS: Source = record(leader_records::BACKUPS);
/// All sources of `orlop status`.
pub const SOURCES: &[Source] = &[NODES, PODS, CLAIMS, WARNINGS, ALERTS, BACKUPS];

/// Returns the source of all objects of a namespaced resource.
pub const fn source(group: &'static str, kind: &'static str, plural: &'static str) -> Source {
    Source {
        name: plural,
        group,
        kind,
        plural,
        scope: Scope::Selected,
        field: None,
    }
}

const fn record(name: &'static str) -> Source {
    let scope = Scope::Namespace(leader_records::NAMESPACE);
    Source {
        name,
        scope,
        field: Some(("metadata.name", name)),
        ..source("", "ConfigMap", "configmaps")
    }
}

/// Kind of a failed read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The user is not authenticated, or has no permission.
    Forbidden,
    /// The server does not have this API.
    NotFound,
    /// Most voters are unreachable.
    NoQuorum,
    /// The server did not respond in time.
    Timeout,
    /// The first response has not arrived yet.
    Pending,
    /// Any other error.
    ReadFailed,
}

/// Read that has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadFailure {
    /// Kind of the failure.
    pub cause: Cause,
    /// Explanation for the user.
    pub message: String,
}

/// Result of a read.
pub type Reading<T> = Result<T, ReadFailure>;

/// Objects by namespace and name.
pub type Objects = BTreeMap<(String, String), Value>;

/// Responses of the paths that cannot be watched. A server answers them without a quorum.
#[derive(Clone, Debug)]
pub struct ServerReadings {
    /// Current time of the server, or of this host if the server did not send one.
    pub now: Timestamp,
    /// Time by which the clock of this host is ahead of the server's.
    pub clock_offset: SignedDuration,
    /// Version of the server.
    pub version: Reading<String>,
    /// Failed checks of `/readyz`.
    pub failed_checks: Reading<Vec<String>>,
    /// Servers.
    pub members: Reading<Members>,
    /// Last heartbeats, by the name of their node.
    pub heartbeats: Reading<BTreeMap<String, NodeHeartbeat>>,
    /// Trusted CAs as PEM, the current one first.
    pub ca_bundle: Reading<String>,
    /// Keys and the certificates of servers and nodes.
    pub keys: Reading<KeyringStatus>,
    /// Reports of the nodes about the overlay network.
    pub network: Reading<NetworkStatus>,
    /// Versions of the hosts, and the last upgrade.
    pub versions: Reading<upgrade_core::api::Cluster>,
}

/// Input of all sections.
#[derive(Clone, Debug)]
pub struct Observation {
    /// URL of the API server.
    pub url: String,
    /// Value of `--namespace`.
    pub namespace: Option<String>,
    /// Client certificate of the user as PEM.
    pub own_certificate: Option<String>,
    /// Responses of the paths that cannot be watched.
    pub server: ServerReadings,
    /// Problems that the server has explained.
    pub problems: Reading<Answer>,
    /// Objects of the sources that were read.
    pub lists: BTreeMap<Source, Reading<Objects>>,
}

// === impl ReadFailure ===

impl ReadFailure {
    /// Returns a failure.
    pub fn new(cause: Cause, message: impl Into<String>) -> Self {
        Self {
            cause,
            message: message.into(),
        }
    }
}

// === impl Observation ===

impl Observation {
    /// Whether the server is still working on its first list of problems.
    pub fn awaits_problems(&self) -> bool {
        self.problems
            .as_ref()
            .is_err_and(|failure| failure.cause == Cause::Pending)
    }

    /// Returns the server's answer.
    pub fn answer(&self) -> Reading<&Answer> {
        self.problems
            .as_ref()
            .map_err(|failure| self.explained(failure.clone()))
    }

    /// Returns the server's findings about the single objects.
    pub fn summary(&self) -> Reading<&Summary> {
        let message = "the server does not report this; upgrade it to the release of this command";
        self.answer()?
            .summary
            .as_ref()
            .ok_or_else(|| ReadFailure::new(Cause::NotFound, message))
    }

    /// Returns the objects of a source.
    pub fn objects(&self, source: Source) -> Reading<&Objects> {
        match self.lists.get(&source) {
            Some(list) => list
                .as_ref()
                .map_err(|failure| self.explained(failure.clone())),
            None => Err(ReadFailure::new(
                Cause::ReadFailed,
                format!("{} were not read", source.name),
            )),
        }
    }

    /// Replaces a failure by the loss of the quorum, if that is its cause.
    fn explained(&self, failure: ReadFailure) -> ReadFailure {
        let outage = self
            .server
            .members
            .iter()
            .find_map(Members::outage)
            .filter(|outage| outage.reason == NO_QUORUM);
        if outage.is_none() || matches!(failure.cause, Cause::Forbidden | Cause::NotFound) {
            return failure;
        }
        ReadFailure::new(Cause::NoQuorum, "the servers have no quorum")
    }

    /// Returns one object. The namespace of a cluster-scoped one is empty.
    pub fn get(&self, source: Source, namespace: &str, name: &str) -> Reading<Option<&Value>> {
        Ok(self
            .objects(source)?
            .get(&(namespace.to_owned(), name.to_owned())))
    }

    /// Returns one of the [`leader_records`], if it exists.
    pub fn record<T: DeserializeOwned>(&self, source: Source) -> Reading<Option<T>> {
        let Some(object) = self.objects(source)?.values().next() else {
            return Ok(None);
        };
        let text = object["data"][leader_records::KEY]
            .as_str()
            .unwrap_or_default();
        serde_json::from_str(text).map(Some).map_err(|error| {
            ReadFailure::new(
                Cause::ReadFailed,
                format!("ConfigMap {} is invalid: {error}", source.name),
            )
        })
    }

    /// Returns the time since `time` on the server's clock. A missing time counts as long ago.
    pub fn age(&self, time: Option<Timestamp>) -> SignedDuration {
        self.server
            .now
            .duration_since(time.unwrap_or(Timestamp::UNIX_EPOCH))
    }
}
