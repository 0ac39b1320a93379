//! Index of the aggregated APIs: APIServices that refer to a Service.

use std::cmp::Reverse;
use std::sync::Arc;

use api::json::fields::items;
use api::registry::{ApiGroup, ResourceRegistry, compare_kube_versions};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use imbl::OrdMap;
use serde_json::Value;

use super::metrics_registry;
use crate::object;

/// Priority of each group of custom resources.
pub(crate) const CRD_GROUP_PRIORITY: u32 = 1000;
/// Priority of each version of custom resources.
pub(crate) const CRD_VERSION_PRIORITY: u32 = 100;

/// Aggregated APIs by the key of their APIService. Cheap to clone.
#[derive(Clone, Default)]
pub struct AggregatedApis(OrdMap<Bytes, Arc<AggregatedApi>>);

/// Version of an API group that another server serves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AggregatedApi {
    /// Name of the APIService: `VERSION.GROUP`.
    pub name: String,
    /// The server.
    pub service: ServiceBackend,
    pub(crate) group: String,
    pub(crate) version: String,
    /// Whether the condition `Available` is true.
    pub(crate) is_available: bool,
    group_priority: u32,
    version_priority: u32,
}

/// Service of an aggregated API, and how its certificate is verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceBackend {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) port: u32,
    /// CAs in PEM format. If it is empty, the host's CAs are trusted. With `None`, any certificate
    /// is accepted.
    pub ca_bundle: Option<Bytes>,
}

// === impl AggregatedApi ===

impl AggregatedApi {
    /// Parses an APIService; `None` if it is local. Built-in versions are always local, because the
    /// cluster depends on them.
    pub(crate) fn read(api_service: &Value) -> Option<AggregatedApi> {
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let number = |value: &Value| u32::try_from(value.as_u64()?).ok();
        let spec = &api_service["spec"];
        let service = &api_service["spec"]["service"];
        let group = text(&spec["group"])?;
        let version = text(&spec["version"])?;
        if ResourceRegistry::builtin()
            .of_version(&group, &version)
            .next()
            .is_some()
        {
            return None;
        }

        // Error ignored: the API server has validated the base64.
        let ca_bundle = spec["caBundle"]
            .as_str()
            .and_then(|bundle| BASE64.decode(bundle).ok());
        let ca_bundle = if spec["insecureSkipTLSVerify"] == true {
            None
        } else {
            Some(ca_bundle.unwrap_or_default().into())
        };

        let conditions = items(&api_service["status"]["conditions"]);
        Some(AggregatedApi {
            name: format!("{version}.{group}"),
            service: ServiceBackend {
                namespace: text(&service["namespace"])?,
                name: text(&service["name"])?,
                port: number(&service["port"])?,
                ca_bundle,
            },
            group,
            version,
            is_available: conditions
                .iter()
                .any(|condition| condition["type"] == "Available" && condition["status"] == "True"),
            group_priority: number(&spec["groupPriorityMinimum"])?,
            version_priority: number(&spec["versionPriority"])?,
        })
    }

    /// Returns the path of the version, without a leading slash: `apis/GROUP/VERSION`.
    pub fn path(&self) -> String {
        api::openapi::v3_path(&self.group, &self.version)
    }

    /// Whether requests are routed to the server. The built-in metrics replace a metrics server
    /// that is unavailable.
    fn is_routed(&self) -> bool {
        self.is_available || self.group != metrics_registry::GROUP
    }
}

// === impl ServiceBackend ===

impl ServiceBackend {
    /// Returns the URL of a path with a leading slash. The server's certificate must be valid for
    /// its host.
    pub fn url(&self, path: &str) -> String {
        format!(
            "https://{}.{}.svc:{}{path}",
            self.name, self.namespace, self.port
        )
    }
}

// === impl AggregatedApis ===

impl AggregatedApis {
    pub(super) fn put(&mut self, key: &Bytes, value: &[u8]) {
        match object::parse(value).as_ref().and_then(AggregatedApi::read) {
            Some(api) => {
                self.0.insert(key.clone(), Arc::new(api));
            }
            None => self.remove(key),
        }
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        self.0.remove(key);
    }

    /// Whether there are no aggregated APIs.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over all aggregated APIs.
    pub fn all(&self) -> impl Iterator<Item = &Arc<AggregatedApi>> {
        self.0.values()
    }

    /// Returns the aggregated API that requests for this version are routed to.
    pub(crate) fn get(&self, group: &str, version: &str) -> Option<&Arc<AggregatedApi>> {
        self.all()
            .find(|api| api.group == group && api.version == version && api.is_routed())
    }

    /// Adds the aggregated APIs to the groups of built-in and custom resources, in the order of
    /// their priorities. Built-in groups and versions stay first.
    pub(super) fn merge_groups(&self, mut groups: Vec<ApiGroup>) -> Vec<ApiGroup> {
        let builtin_count = ResourceRegistry::builtin().groups().len();
        for api in self.all().filter(|api| api.is_routed()) {
            let index = groups
                .iter()
                .position(|group| group.name == api.group)
                .unwrap_or(groups.len());
            if index == groups.len() {
                groups.push(ApiGroup {
                    name: api.group.clone().into(),
                    versions: Vec::new(),
                });
            }

            let versions = &mut groups[index].versions;
            if versions.iter().all(|version| *version != api.version) {
                versions.push(api.version.clone().into());
            }
            if index >= builtin_count {
                let priority = |version: &str| self.version_priority(&api.group, version);
                versions.sort_by(|a, b| {
                    priority(b)
                        .cmp(&priority(a))
                        .then_with(|| compare_kube_versions(a, b))
                });
            }
        }

        groups[builtin_count..].sort_by_cached_key(|group| {
            Reverse(
                group
                    .versions
                    .iter()
                    .map(|version| self.group_priority(&group.name, version))
                    .max(),
            )
        });
        groups
    }

    fn group_priority(&self, group: &str, version: &str) -> u32 {
        self.get(group, version)
            .map_or(CRD_GROUP_PRIORITY, |api| api.group_priority)
    }

    fn version_priority(&self, group: &str, version: &str) -> u32 {
        self.get(group, version)
            .map_or(CRD_VERSION_PRIORITY, |api| api.version_priority)
    }
}
