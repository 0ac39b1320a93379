//! Recent requests of ServiceAccounts that one server has denied.
//!
//! `orlop why` uses them to name the permission that a pod lacks.

use std::collections::BTreeMap;

use api_typed::observation::DeniedRequest;
use api_typed::observation::recent::Recent;

use crate::authz::{self, AuthzAttributes};
use crate::cluster_state::ClusterState;
use crate::request::RequestInfo;
use crate::user::User;

/// Maximum number of different requests of one ServiceAccount.
const MAX_REQUESTS: usize = 16;
/// Maximum length of the attributes of a request, which its client chooses.
const MAX_BYTES: usize = 512;

/// Denied requests by user name, as servers exchange them.
pub type DenialsByUser = BTreeMap<String, Vec<DeniedRequest>>;

/// Returns the requests of a user that any of the servers has denied, each once, the most recent
/// first.
pub fn merge(servers: &[DenialsByUser], user: &User) -> Vec<DeniedRequest> {
    let mut requests: Vec<&DeniedRequest> = servers
        .iter()
        .filter_map(|denials| denials.get(&user.name))
        .flatten()
        .collect();
    requests.sort_by_key(|request| request.age_seconds);

    let mut merged: Vec<DeniedRequest> = Vec::new();
    for request in requests {
        let key = without_statistics(request);
        match merged
            .iter_mut()
            .find(|entry| without_statistics(entry) == key)
        {
            Some(entry) => entry.count = entry.count.saturating_add(request.count),
            None => merged.push(request.clone()),
        }
    }
    merged
}

/// Clears the count and the age, so that two records of the same request compare equal.
fn without_statistics(request: &DeniedRequest) -> DeniedRequest {
    DeniedRequest {
        count: 0,
        age_seconds: 0,
        ..request.clone()
    }
}

/// Denied requests by user name. Times are seconds of a monotonic clock.
#[derive(Debug, Default)]
pub struct Denials(Recent<String, DeniedRequest, (), MAX_REQUESTS>);

impl Denials {
    /// Returns what to record about a request that was rejected with status 403. Returns `None`
    /// unless a ServiceAccount requested a resource and the authorizer denies that; admission can
    /// respond with 403, too.
    pub fn denied(
        state: &ClusterState<'_>,
        user: &User,
        info: &RequestInfo,
    ) -> Option<DeniedRequest> {
        if !info.is_resource || !user.in_group("system:serviceaccounts") {
            return None;
        }

        let attributes = AuthzAttributes::from_request(info, "");
        let resource = attributes.full_resource();
        let bytes = user.name.len()
            + info.group.len()
            + resource.len()
            + info.namespace.len()
            + info.name.len();
        if bytes > MAX_BYTES || authz::authorize(state, user, &attributes).allowed() {
            return None;
        }

        Some(DeniedRequest {
            verb: attributes.verb.to_owned(),
            group: info.group.clone(),
            resource,
            namespace: info.namespace.clone(),
            name: info.name.clone(),
            ..DeniedRequest::default()
        })
    }

    /// Whether a user still lacks the permission for a request.
    pub fn is_still_denied(state: &ClusterState<'_>, user: &User, request: &DeniedRequest) -> bool {
        let (resource, subresource) = request
            .resource
            .split_once('/')
            .unwrap_or((request.resource.as_str(), ""));
        let attributes = AuthzAttributes::new(&request.verb, &request.group, resource);
        let attributes = AuthzAttributes {
            subresource,
            ..attributes.at(&request.namespace, &request.name)
        };
        !authz::authorize(state, user, &attributes).allowed()
    }

    /// Records a result of [`Denials::denied`].
    pub fn record(&mut self, now: u64, user: &User, request: DeniedRequest) {
        self.0.record(now, user.name.clone(), request, ());
    }

    /// Returns the requests by user name, the most recent first.
    pub fn by_user(&self, now: u64) -> DenialsByUser {
        let mut denials = DenialsByUser::new();
        for user in self.0.owners() {
            let requests = self.0.of(now, user).map(|event| DeniedRequest {
                count: event.count,
                age_seconds: event.age(now),
                ..event.key.clone()
            });
            denials.insert(user.clone(), requests.collect());
        }
        denials
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use store_core::Snapshot;

    use super::*;
    use crate::{ApiServerConfig, StateIndexes, storage_keys};

    #[test]
    fn requests_that_several_servers_have_denied_are_listed_once() {
        let user = User::service_account("shop", "web");
        let server = |time: u64, verbs: &[&str]| {
            let mut denials = Denials::default();
            for verb in verbs {
                denials.record(
                    time,
                    &user,
                    DeniedRequest {
                        verb: (*verb).to_owned(),
                        ..Default::default()
                    },
                );
            }
            denials.by_user(9)
        };

        let merged = merge(
            &[
                server(1, &["get", "list"]),
                server(0, &[]),
                server(5, &["list"]),
            ],
            &user,
        );
        let summary: Vec<_> = merged
            .iter()
            .map(|request| (request.verb.as_str(), request.count, request.age_seconds))
            .collect();
        assert_eq!(summary, [("list", 2, 4), ("get", 1, 8)]);
    }

    #[test]
    fn only_unauthorized_requests_of_service_accounts_count() {
        let group = "rbac.authorization.k8s.io";
        let metadata = json!({"name": "logs"});
        let rules = json!([{"apiGroups": [""], "resources": ["pods/log"], "verbs": ["get"]}]);
        let binding = json!({"metadata": metadata, "roleRef": {"apiGroup": group, "kind": "ClusterRole", "name": "logs"},
            "subjects": [{"kind": "ServiceAccount", "namespace": "shop", "name": "reader"}]});
        let objects = [
            (
                "clusterroles",
                json!({"metadata": metadata, "rules": rules}),
            ),
            ("clusterrolebindings", binding),
        ];
        let snapshot = Snapshot::for_tests(objects.iter().map(|(plural, object)| {
            (
                storage_keys::object(group, plural, "", "logs"),
                object.to_string(),
            )
        }));
        let derived = StateIndexes::build(&snapshot);
        let config = ApiServerConfig::new(Vec::new());
        let state = ClusterState {
            snapshot: &snapshot,
            derived: &derived,
            config: &config,
        };
        let denied = |user: &User, pod: &str| {
            let path = format!("/api/v1/namespaces/shop/pods/{pod}/log");
            let info = RequestInfo::parse(&"GET".parse().unwrap(), &path, "").unwrap();
            Denials::denied(&state, user, &info)
        };
        let web = User::service_account("shop", "web");
        let reader = User::service_account("shop", "reader");
        assert_eq!(denied(&reader, "db"), None);
        assert_eq!(denied(&User::authenticated("ann", &[]), "db"), None);
        assert_eq!(denied(&web, &"x".repeat(MAX_BYTES)), None);

        let mut denials = Denials::default();
        let request = denied(&web, "db").unwrap();
        assert!(Denials::is_still_denied(&state, &web, &request));
        assert!(!Denials::is_still_denied(&state, &reader, &request));
        denials.record(1, &web, request.clone());
        denials.record(2, &web, request.clone());
        assert_eq!(request.resource, "pods/log");
        assert_eq!(
            merge(&[denials.by_user(5)], &web),
            [DeniedRequest {
                count: 2,
                age_seconds: 3,
                ..request
            }]
        );
        assert!(merge(&[denials.by_user(5)], &reader).is_empty());
    }
}
