//! API discovery: finds resources by any of their names, such as `po`, `pods` or `deployments.apps`.

use api::json::fields::{items, text};
use client::Client;
use client::core::object::RestMapping;
use futures::future::BoxFuture;
use http::header;
use serde_json::Value;

use super::error::{Error, Result, message};

/// Requests aggregated discovery (one response for all groups), or the unaggregated form from servers without it.
const ACCEPT: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList,application/json";

/// Resource type that the server supports.
#[derive(Clone, Debug, PartialEq)]
pub struct ApiResource {
    /// Group, version, kind and plural name.
    pub resource: RestMapping,
    /// Singular name.
    pub singular: String,
    /// Short names, such as `po`.
    pub short_names: Vec<String>,
    /// Categories, such as `all`.
    pub categories: Vec<String>,
    /// Supported verbs.
    pub verbs: Vec<String>,
    /// Whether this is the preferred version of the resource in its group.
    pub preferred: bool,
}

/// All resource types of the server.
#[derive(Debug, Default)]
pub struct Discovery {
    /// Resources in the server's order: by group, then by version (preferred first).
    pub resources: Vec<ApiResource>,
}

// === impl ApiResource ===

impl ApiResource {
    /// Returns a resource that discovery has not described: it has no short names, categories or verbs.
    pub(crate) fn new(resource: RestMapping) -> Self {
        Self {
            singular: resource.kind.to_lowercase(),
            resource,
            short_names: Vec::new(),
            categories: Vec::new(),
            verbs: Vec::new(),
            preferred: true,
        }
    }

    /// Returns the plural name with its group: `deployments.apps`, or `pods`.
    pub fn qualified_plural(&self) -> String {
        qualified(&self.resource.plural, &self.resource.group)
    }

    /// Returns the kind with its group, as in messages: `deployment.apps`, or `pod`.
    pub fn qualified_kind(&self) -> String {
        qualified(&self.resource.kind.to_lowercase(), &self.resource.group)
    }

    /// Whether the resource supports the verb.
    pub fn supports(&self, verb: &str) -> bool {
        self.verbs.iter().any(|known| known == verb)
    }

    fn has_name(&self, word: &str) -> bool {
        let same = |name: &str| name.eq_ignore_ascii_case(word);
        same(&self.resource.plural)
            || same(&self.singular)
            || same(&self.resource.kind)
            || self.short_names.iter().any(|name| same(name))
    }
}

/// Returns `name.group`, or only the name for the core group.
pub fn qualified(name: &str, group: &str) -> String {
    if group.is_empty() {
        name.to_owned()
    } else {
        format!("{name}.{group}")
    }
}

// === impl Discovery ===

impl Discovery {
    /// Fetches the resource types from the server.
    pub fn fetch(client: &Client) -> BoxFuture<'_, Result<Self>> {
        Box::pin(async move {
            let (core, groups) =
                futures::try_join!(fetch_root(client, "/api"), fetch_root(client, "/apis"))?;
            let mut discovery = Self::default();
            for (root, response) in [("/api", core), ("/apis", groups)] {
                if response.get("kind").and_then(Value::as_str) == Some("APIGroupDiscoveryList") {
                    discovery.add_aggregated(&response);
                } else {
                    discovery.add_unaggregated(client, root, &response).await?;
                }
            }
            Ok(discovery)
        })
    }

    /// Adds the resources of an `APIGroupDiscoveryList`.
    pub fn add_aggregated(&mut self, response: &Value) {
        for group in items(&response["items"]) {
            let name = group
                .pointer("/metadata/name")
                .and_then(Value::as_str)
                .unwrap_or_default();
            for version in items(&group["versions"]) {
                let version_name = text(&version["version"]);
                for entry in items(&version["resources"]) {
                    let kind = entry
                        .get("responseKind")
                        .map(|kind| text(&kind["kind"]))
                        .unwrap_or_default();
                    let namespaced = text(&entry["scope"]) == "Namespaced";
                    let resource = RestMapping::new(
                        name,
                        version_name,
                        kind,
                        text(&entry["resource"]),
                        namespaced,
                    );
                    self.add(resource, entry, "singularResource");
                }
            }
        }
    }

    /// Adds the resources of an unaggregated response, with one more request per group and version.
    async fn add_unaggregated(
        &mut self,
        client: &Client,
        root: &str,
        response: &Value,
    ) -> Result<()> {
        let mut versions: Vec<(String, String)> = Vec::new();
        for version in items(&response["versions"])
            .iter()
            .filter_map(Value::as_str)
        {
            versions.push((String::new(), version.to_owned()));
        }
        for group in items(&response["groups"]) {
            for version in items(&group["versions"]) {
                versions.push((
                    text(&group["name"]).to_owned(),
                    text(&version["version"]).to_owned(),
                ));
            }
        }
        for (group, version) in versions {
            let path = if group.is_empty() {
                format!("{root}/{version}")
            } else {
                format!("{root}/{group}/{version}")
            };
            // Skip groups whose server is unavailable, such as an aggregated API.
            let Ok(resources) = client.get_path::<Value>(&path).await else {
                continue;
            };
            for entry in items(&resources["resources"])
                .iter()
                .filter(|entry| !text(&entry["name"]).contains('/'))
            {
                let namespaced = entry
                    .get("namespaced")
                    .and_then(Value::as_bool)
                    .unwrap_or(false);
                let resource = RestMapping::new(
                    &*group,
                    &*version,
                    text(&entry["kind"]),
                    text(&entry["name"]),
                    namespaced,
                );
                self.add(resource, entry, "singularName");
            }
        }
        Ok(())
    }

    fn add(&mut self, resource: RestMapping, entry: &Value, singular: &str) {
        let words = |name| {
            items(&entry[name])
                .iter()
                .filter_map(Value::as_str)
                .map(str::to_owned)
                .collect()
        };
        let preferred = !self.resources.iter().any(|known| {
            known.resource.group == resource.group && known.resource.plural == resource.plural
        });
        let singular = match text(&entry[singular]) {
            "" => resource.kind.to_lowercase(),
            name => name.to_owned(),
        };
        self.resources.push(ApiResource {
            singular,
            short_names: words("shortNames"),
            categories: words("categories"),
            verbs: words("verbs"),
            preferred,
            resource,
        });
    }

    /// Returns the resource for a name: `po`, `Pod`, `deployments.apps` or `deployments.v1.apps`.
    pub fn find(&self, word: &str) -> Result<&ApiResource> {
        self.lookup(word).ok_or_else(|| {
            Error::Message(format!(
                "the server doesn't have a resource type \"{word}\""
            ))
        })
    }

    fn lookup(&self, word: &str) -> Option<&ApiResource> {
        // If several groups have a resource of this name, the server's order decides.
        if let Some(found) = self
            .resources
            .iter()
            .find(|known| known.preferred && known.has_name(word))
        {
            return Some(found);
        }
        let (name, rest) = word.split_once('.')?;
        let (version, group) = rest.split_once('.').unwrap_or((rest, ""));
        let named = || self.resources.iter().filter(|known| known.has_name(name));
        let in_version = |known: &&ApiResource| {
            known.resource.version == version && known.resource.group == group
        };
        named()
            .find(|known| known.resource.group == rest)
            .or_else(|| named().find(in_version))
    }

    /// Returns the resource for `apiVersion` and `kind` of a manifest.
    pub fn by_kind(&self, api_version: &str, kind: &str) -> Option<&ApiResource> {
        let (group, version) = api::registry::split_api_version(api_version);
        self.resources.iter().find(|known| {
            known.resource.kind == kind
                && known.resource.version == version
                && known.resource.group == group
        })
    }

    /// Returns the resources of a category such as `all`; none if there is no such category.
    pub fn category(&self, word: &str) -> Vec<&ApiResource> {
        let in_category = |known: &&ApiResource| {
            known.preferred
                && known.supports("list")
                && known.categories.iter().any(|category| category == word)
        };
        self.resources.iter().filter(in_category).collect()
    }

    /// Returns the resources for a comma-separated list of names and categories.
    pub fn find_all(&self, words: &str) -> Result<Vec<&ApiResource>> {
        let mut found: Vec<&ApiResource> = Vec::new();
        for word in words.split(',').filter(|word| !word.is_empty()) {
            let category = self.category(word);
            let more = if category.is_empty() {
                vec![self.find(word)?]
            } else {
                category
            };
            for resource in more {
                if !found.contains(&resource) {
                    found.push(resource);
                }
            }
        }
        if found.is_empty() {
            return message("you must specify the type of resource");
        }
        Ok(found)
    }
}

async fn fetch_root(client: &Client, path: &str) -> Result<Value> {
    let mut request = Client::new_request(http::Method::GET, path)?;
    request
        .headers_mut()
        .insert(header::ACCEPT, http::HeaderValue::from_static(ACCEPT));
    Ok(client.request(request).await?)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn discovery() -> Discovery {
        let mut discovery = Discovery::default();
        let resource = |name: &str,
                        kind: &str,
                        short: &[&str],
                        categories: &[&str],
                        group: &str,
                        scope: &str| {
            json!({"resource": name, "responseKind": {"kind": kind, "group": group, "version": ""}, "scope": scope,
                   "singularResource": kind.to_lowercase(), "shortNames": short, "categories": categories, "verbs": ["get", "list"]})
        };
        discovery.add_aggregated(&json!({"kind": "APIGroupDiscoveryList", "items": [
            {"metadata": {"name": ""}, "versions": [{"version": "v1", "resources": [
                resource("pods", "Pod", &["po"], &["all"], "", "Namespaced"),
                resource("events", "Event", &["ev"], &[], "", "Namespaced"),
                resource("nodes", "Node", &["no"], &[], "", "Cluster")]}]},
            {"metadata": {"name": "apps"}, "versions": [
                {"version": "v1", "resources": [resource("deployments", "Deployment", &["deploy"], &["all"], "apps", "Namespaced")]},
                {"version": "v1beta1", "resources": [resource("deployments", "Deployment", &["deploy"], &["all"], "apps", "Namespaced")]}]},
            {"metadata": {"name": "events.k8s.io"}, "versions": [{"version": "v1", "resources": [
                resource("events", "Event", &["ev"], &[], "events.k8s.io", "Namespaced")]}]}
        ]}));
        discovery
    }

    fn check(word: &str, expected: &str) {
        let discovery = discovery();
        let found = discovery
            .find(word)
            .map(|found| format!("{} {}", found.resource.api_version(), found.resource.plural));
        match found {
            Ok(found) => assert_eq!(found, expected, "{word}"),
            Err(error) => assert_eq!(error.to_string(), expected, "{word}"),
        }
    }

    #[test]
    fn resources_are_found_by_all_their_names() {
        for word in ["po", "pods", "pod", "Pod", "POD"] {
            check(word, "v1 pods");
        }
        check("ev", "v1 events");
        check("events.events.k8s.io", "events.k8s.io/v1 events");
        check("deploy", "apps/v1 deployments");
        check("deployments.apps", "apps/v1 deployments");
        check("deployments.v1beta1.apps", "apps/v1beta1 deployments");
        check("pods.v1.", "v1 pods");
        check("foo", "the server doesn't have a resource type \"foo\"");
        let discovery = discovery();
        let all = discovery.find_all("all,po").expect("resources");
        assert_eq!(
            all.iter()
                .map(|found| found.qualified_kind())
                .collect::<Vec<_>>(),
            ["pod", "deployment.apps"]
        );
    }
}
