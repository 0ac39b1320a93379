//! Test harness: runs text fixtures with objects, questions and expectations.
//!
//! Each line is a step, and indented lines continue it. Values are YAML. The time is 2026-01-01T01:00:00Z.
//!
//! | Step | Meaning |
//! |---|---|
//! | `case TITLE` | Starts again with the objects from before the first case, as an administrator |
//! | `object YAML` | Stores an object with its defaults, and its CRD. Namespace: `default`; UID: `uid-KIND-NAME` in lower case; age: an hour |
//! | `patch KIND/NAME YAML`, `delete KIND/NAME` | Applies a merge patch; removes. `KIND/NAMESPACE/NAME` also works |
//! | `observe NAME {sockets: […]}` | Sets an [`Observation`] of a pod or ServiceAccount, or of the `gateways`; others time out, except that a `timedLog` is empty. For a log, `POD/CONTAINER` also works. The network and the heartbeats have the name `nodes`, the control plane `servers` |
//! | `without-logs` | Excludes logs from the following questions |
//! | `revision NUMBER` | Asks the following questions about a failed revision |
//! | `allow VERB,… RESOURCE[.GROUP],… [NAMESPACE or *]` | Makes the caller a user who has only the allowed permissions |
//! | `why [KIND/NAME] [DESTINATION]` | Asks. Also checks that objects which other callers may not read do not change their answers |
//! | `verdict VERDICT`, `root REASON KIND/NAME` | Expects the verdict; a root cause |
//! | `says TEXT`, `never TEXT` | Expects a text in the rendered answer; in neither that nor the JSON |
//! | `fix` | Applies the recommended fixes to the objects, without controllers |

mod leaks;

use std::collections::BTreeMap;
use std::sync::Arc;

use api::registry::{ResourceRegistry, split_api_version};
use apiserver_core::{ApiServerConfig, ClusterState, StateIndexes, User, storage_keys};
use explain_types::render::{MAX_LINES, render};
use explain_types::review::{Answer, Question};
use explain_types::{Finding, ObjectId};
use serde_json::{Value, json};
use store_core::Snapshot;

use crate::answer::{self, Input, Step};
use crate::context::Registry;
use crate::observation::{Observation, ObservationRequest, Observations, Unavailable};
use crate::view::{ObjectCache, View};

const NOW: &str = "2026-01-01T01:00:00Z";

#[derive(Clone, Default)]
struct Cluster {
    objects: BTreeMap<ObjectId, Value>,
    observed: Vec<(String, Observation)>,
    without_logs: bool,
    revision: Option<i64>,
    is_restricted: bool,
    answer: Answer,
    /// Shared by all cases and callers, none of which may notice that.
    cache: Arc<ObjectCache>,
}

/// Runs a fixture.
pub fn check(fixture: &str) {
    check_with(&crate::kinds::registry(), fixture);
}

/// Runs a fixture with other explanations.
pub fn check_with(registry: &Registry, fixture: &str) {
    // A line that starts with a space continues the previous step.
    let mut steps: Vec<(usize, String)> = Vec::new();
    for (index, line) in fixture.lines().enumerate() {
        match steps.last_mut() {
            _ if line.trim().is_empty() || line.starts_with('#') => {}
            Some((_, step)) if line.starts_with(' ') => step.push_str(line),
            _ => steps.push((index + 1, line.to_owned())),
        }
    }

    let mut cluster = Cluster::default();
    let mut common = None;
    cluster.put(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "default"}}));
    for (number, step) in steps {
        let (verb, rest) = step.split_once(' ').unwrap_or((step.as_str(), ""));
        if verb == "case" {
            cluster = common.get_or_insert_with(|| cluster.clone()).clone();
        } else {
            // The test runner shows it if the step panics.
            println!("line {number}: {step}");
            let holds = cluster.step(registry, verb, rest.trim());
            assert!(holds, "line {number}: {step}\n{}", render(&cluster.answer));
        }
    }
}

// === impl Cluster ===

impl Cluster {
    /// Returns whether the expectation of the step holds.
    fn step(&mut self, registry: &Registry, verb: &str, text: &str) -> bool {
        let (first, rest) = text.split_once(' ').unwrap_or((text, ""));
        match verb {
            "object" => self.put(yaml(text)),
            "patch" => {
                let mut object = self.objects[&self.id(first)].clone();
                api::patch::merge(&mut object, &yaml(rest)).expect("patch");
                self.put(object);
            }
            "delete" => return self.objects.remove(&self.id(first)).is_some(),
            "observe" => self.observed.push((
                first.into(),
                serde_json::from_value(yaml(rest)).expect("observation"),
            )),
            "without-logs" => self.without_logs = true,
            "revision" => self.revision = Some(text.parse().expect("number")),
            "allow" => self.allow(first, rest),
            "why" => {
                self.answer = self.ask(registry, first, rest);
                leaks::check(self, registry, first, rest);
            }
            "fix" => return self.fix(),
            "verdict" => return format!("{:?}", self.answer.verdict).eq_ignore_ascii_case(text),
            "root" => {
                let all = self.answer.findings.iter().flat_map(Finding::all);
                let mut all = all.chain(self.answer.problems.iter().map(|problem| &problem.cause));
                return all.any(|found| {
                    found.causes.is_empty()
                        && found.reason == first
                        && found.object.to_string() == rest
                });
            }
            "says" => return render(&self.answer).contains(text),
            "never" => {
                return !(render(&self.answer) + json!(self.answer).to_string().as_str())
                    .contains(text);
            }
            _ => panic!("unknown step"),
        }

        render(&self.answer).lines().count() <= MAX_LINES
    }

    fn put(&mut self, mut object: Value) {
        let text = |value: &Value| {
            value
                .as_str()
                .expect("apiVersion, kind and name")
                .to_owned()
        };
        let version = text(&object["apiVersion"]);
        let kind = text(&object["kind"]);
        let name = text(&object["metadata"]["name"]);
        let resource = ResourceRegistry::builtin().by_type(&version, &kind);
        let is_namespaced =
            resource.map_or(!kind.ends_with("Class"), |resource| resource.namespaced());

        let metadata = object["metadata"].as_object_mut().expect("metadata");
        metadata
            .entry("uid")
            .or_insert(format!("uid-{}-{name}", kind.to_lowercase()).into());
        metadata
            .entry("creationTimestamp")
            .or_insert("2026-01-01T00:00:00Z".into());
        if is_namespaced {
            metadata.entry("namespace").or_insert("default".into());
        }

        match resource {
            Some(resource) => api::defaults::apply(resource, &mut object).expect("defaults"),
            None if version == registry_core::API_VERSION => {}
            None => self.define(&version, &kind, is_namespaced),
        }
        let namespace = object["metadata"]["namespace"].as_str().unwrap_or_default();
        self.objects.insert(
            ObjectId::new(split_api_version(&version).0, &kind, namespace, &name),
            object,
        );
    }

    /// Adds the CRD of a kind.
    fn define(&mut self, api_version: &str, kind: &str, is_namespaced: bool) {
        let (group, version) = split_api_version(api_version);
        let plural = plural(api_version, kind);
        let name = format!("{plural}.{group}");

        let names = json!({"kind": kind, "plural": plural, "singular": kind.to_lowercase()});
        let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
        let version = json!({"name": version, "served": true, "storage": true, "schema": schema, "subresources": {"status": {}}});
        let scope = if is_namespaced {
            "Namespaced"
        } else {
            "Cluster"
        };

        let definition = json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": name},
            "spec": {"group": group, "scope": scope, "names": names, "versions": [version]},
            "status": {"acceptedNames": names, "conditions": [{"type": "Established", "status": "True"}]},
        });

        self.objects.insert(
            ObjectId::new(
                "apiextensions.k8s.io",
                "CustomResourceDefinition",
                "",
                &name,
            ),
            definition,
        );
    }

    fn allow(&mut self, verbs: &str, text: &str) {
        let (resources, namespace) = text.split_once(' ').unwrap_or((text, "default"));
        let verbs: Vec<&str> = verbs.split(',').collect();
        let rules = resources.split(',').map(|resource| {
            let (resource, group) = resource.split_once('.').unwrap_or((resource, ""));
            json!({"verbs": verbs, "apiGroups": [group], "resources": [resource]})
        });

        let name = format!("allowed-{}", self.objects.len());
        let group = "rbac.authorization.k8s.io";
        let (kind, metadata) = match namespace {
            "*" => ("ClusterRole", json!({"name": name})),
            _ => ("Role", json!({"name": name, "namespace": namespace})),
        };
        let version = format!("{group}/v1");
        self.put(json!({"apiVersion": version, "kind": kind, "metadata": metadata, "rules": rules.collect::<Vec<_>>()}));
        self.put(json!({
            "apiVersion": version, "kind": format!("{kind}Binding"), "metadata": metadata,
            "roleRef": {"apiGroup": group, "kind": kind, "name": name},
            "subjects": [{"apiGroup": group, "kind": "User", "name": "caller"}],
        }));
        self.is_restricted = true;
    }

    fn with_state<T>(&self, read: impl FnOnce(ClusterState<'_>, &User) -> T) -> T {
        let objects = self.objects.iter().map(|(id, object)| {
            let plural = plural(object["apiVersion"].as_str().expect("version"), &id.kind);
            (
                storage_keys::object(&id.group, &plural, &id.namespace, &id.name),
                object.to_string(),
            )
        });
        let snapshot = Snapshot::for_tests(objects);
        let derived = StateIndexes::build(&snapshot);

        let mut config = ApiServerConfig::new(Vec::new());
        // As in a cluster, the default ServiceCIDR has the configured ranges.
        if let Some(default) = self.objects.get(&ObjectId::new(
            "networking.k8s.io",
            "ServiceCIDR",
            "",
            "kubernetes",
        )) {
            let cidrs = default["spec"]["cidrs"]
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(Value::as_str);
            config.service_cidrs = api::component::service_cidr::ranges(cidrs);
        }

        let groups = if self.is_restricted {
            Vec::new()
        } else {
            vec![apiserver_core::user::MASTERS.to_owned()]
        };
        read(
            ClusterState {
                snapshot: &snapshot,
                derived: &derived,
                config: &config,
            },
            &User::authenticated("caller", &groups),
        )
    }

    fn id(&self, text: &str) -> ObjectId {
        let Question {
            resource,
            namespace,
            name,
            ..
        } = question(text, "");
        self.with_state(|state, user| {
            let resource = answer::resolve(&View::new(state, user), &resource).expect("resource");
            ObjectId::new(
                &resource.group,
                &resource.kind,
                if resource.namespaced() {
                    &namespace
                } else {
                    ""
                },
                &name,
            )
        })
    }

    fn ask(&self, registry: &Registry, subject: &str, to: &str) -> Answer {
        let question = Question {
            without_logs: self.without_logs,
            revision: self.revision,
            ..question(subject, to)
        };
        let answer = self.ask_with(&self.cache, registry, &question);
        let uncached = self.ask_with(&Arc::default(), registry, &question);
        assert_eq!(answer, uncached, "the cache changes the answer");
        answer
    }

    fn ask_with(
        &self,
        cache: &Arc<ObjectCache>,
        registry: &Registry,
        question: &Question,
    ) -> Answer {
        self.with_state(|state, user| {
            let now = NOW.parse().expect("time");
            let mut observations = Observations::new();

            loop {
                let input = Input {
                    state,
                    user,
                    now,
                    observations: &observations,
                    can_observe: true,
                    cache,
                };
                match answer::answer_with(registry, input, question).expect("valid question") {
                    Step::Done(answer) => return *answer,
                    Step::Observe(requests) => {
                        observations.extend(
                            requests
                                .iter()
                                .map(|request| (request.clone(), self.observe(request))),
                        );
                    }
                }
            }
        })
    }

    fn observe(&self, request: &ObservationRequest) -> Result<Observation, Unavailable> {
        let variant = |debug: String| debug.split(['(', ' ']).next().map(str::to_owned);
        let (_, name) = request.permission();
        let is_named = |other: &str| match request {
            ObservationRequest::Log { container, .. }
            | ObservationRequest::TimedLog { container, .. } => {
                other == name || other == format!("{name}/{container}")
            }
            ObservationRequest::GatewayErrors => other == "gateways",
            ObservationRequest::Network | ObservationRequest::Heartbeats => other == "nodes",
            ObservationRequest::ControlPlane => other == "servers",
            _ => other == name,
        };

        let found = self.observed.iter().rev().find(|(other, observation)| {
            is_named(other)
                && variant(format!("{observation:?}")) == variant(format!("{request:?}"))
        });
        let default = match request {
            ObservationRequest::Network => Some(Observation::Network {
                status: Default::default(),
                servers: Vec::new(),
            }),
            ObservationRequest::TimedLog { .. } => Some(Observation::TimedLog(Vec::new())),
            ObservationRequest::Heartbeats => Some(Observation::Heartbeats(Vec::new())),
            ObservationRequest::ControlPlane => Some(Observation::ControlPlane(Box::default())),
            _ => None,
        };
        found
            .map(|(_, observation)| observation.clone())
            .or(default)
            .ok_or(Unavailable::Timeout)
    }

    fn fix(&mut self) -> bool {
        let requests: Vec<_> = self
            .answer
            .recommended_fixes()
            .iter()
            .flat_map(|fix| fix.requests.clone())
            .collect();

        for request in &requests {
            match request.method.as_str() {
                "POST" => self.put(request.body.clone()),
                "PATCH" => {
                    api::patch::json(
                        self.objects.get_mut(&request.object).expect("object"),
                        &request.body,
                    )
                    .expect("patch");
                }
                _ => drop(self.objects.remove(&request.object)),
            }
        }

        !requests.is_empty()
    }
}

fn question(subject: &str, to: &str) -> Question {
    let (resource, namespace, name) = match subject.splitn(3, '/').collect::<Vec<_>>()[..] {
        [resource, name] => (resource, "default", name),
        [resource, namespace, name] => (resource, namespace, name),
        _ => ("", "", ""),
    };
    Question {
        resource: resource.into(),
        namespace: namespace.into(),
        name: name.into(),
        to: to.into(),
        ..Question::default()
    }
}

fn plural(api_version: &str, kind: &str) -> String {
    let lower = kind.to_lowercase();
    match (
        ResourceRegistry::builtin().by_type(api_version, kind),
        lower.strip_suffix("cy"),
    ) {
        (Some(resource), _) => resource.plural.to_string(),
        (None, Some(stem)) => format!("{stem}cies"),
        (None, None) => format!("{lower}{}", if lower.ends_with('s') { "es" } else { "s" }),
    }
}

fn yaml(text: &str) -> Value {
    serde_saphyr::from_str(text).unwrap_or_else(|error| panic!("invalid YAML: {error}"))
}
