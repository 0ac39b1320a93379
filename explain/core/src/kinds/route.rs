//! Routes of Gateway API: their parents and backends.

mod attachment;
mod grant;
pub(super) mod request;

use api::json::fields::items;
use api_typed::gateway_api::{
    GROUP, Gateway, GatewayKind, ListenerSpec, Reference, ReferenceGrant, RouteKind, RouteSpec,
};
use api_typed::object::Object;
use controller_core::network_rules::{PortRef, allows_namespace, names_listener, shares_hostname};
use explain_types::{Finding, Fix, ObjectId, Verdict, Write};
use k8s_openapi::api::core::v1::{Namespace, Service};
use serde_json::{Value, json};

use super::backend::{self, Backend};
use super::gateway::{self, failed_condition, of_condition};
use super::network_policy::flow::NAME_LABEL;
use super::service::{effect, or_healthy, without_status};
use super::{alternatives, warnings};
use crate::Unreadable;
use crate::context::{Context, ExplainResult};

/// Route of any kind.
struct Route<'a> {
    id: ObjectId,
    object: &'a dyn Object,
    spec: &'a RouteSpec,
    status: &'a Value,
}

pub fn explain<K: RouteKind>(cx: &Context<'_>, route: &K) -> ExplainResult {
    let route = Route::of(route);
    let mut findings = route.parent_problems(cx, None);
    findings
        .extend((0..route.spec.rules.len()).flat_map(|index| route.backend_problems(cx, index)));
    if findings
        .iter()
        .all(|finding| finding.verdict == Verdict::Notice)
    {
        findings.extend(route.unresolved().map(|condition| {
            of_condition(
                cx,
                route.object,
                route.id.clone(),
                "has an invalid reference",
                condition,
            )
        }));
    }
    if findings
        .iter()
        .all(|finding| finding.reason != "RedirectLoop")
    {
        findings.extend(backend::redirect_loop(cx, &route.id));
    }
    let mut conditions = route
        .entries()
        .iter()
        .filter_map(|entry| entry["conditions"].as_array())
        .flatten();
    if let Some(partial) = conditions
        .find(|condition| condition["type"] == "PartiallyInvalid" && condition["status"] == "True")
    {
        let finding = Finding::notice(
            "PartiallyInvalid",
            route.id.clone(),
            "is served without some rules",
        );
        findings.push(
            finding
                .field("spec.rules")
                .evidence(partial["message"].as_str().unwrap_or_default()),
        );
    }
    findings.extend(backend::too_large(cx, &route.id));
    warnings::add(
        cx,
        &route.id,
        route.object,
        &gateway::WARNINGS,
        &mut findings,
    );
    Ok(or_healthy(
        findings,
        Finding::healthy(
            "Accepted",
            route.id,
            "is accepted, and its backends have ready endpoints",
        ),
    ))
}

// === impl Route ===

impl<'a> Route<'a> {
    fn of<K: RouteKind>(route: &'a K) -> Self {
        Self {
            id: ObjectId::of(route),
            object: route,
            spec: RouteKind::spec(route),
            status: GatewayKind::status(route),
        }
    }

    fn entries(&self) -> &'a [Value] {
        items(&self.status["parents"])
    }

    fn unresolved(&self) -> Option<&'a Value> {
        self.entries().iter().find_map(|entry| {
            failed_condition(entry, self.object.metadata().generation, &["ResolvedRefs"])
        })
    }

    /// Returns the problems of the parents. With a port, only the listeners on it matter.
    fn parent_problems(&self, cx: &Context<'_>, port: Option<u16>) -> Vec<Finding> {
        if self.spec.parent_refs.is_empty() {
            return vec![
                Finding::broken("NoParent", self.id.clone(), "names no Gateway")
                    .field("spec.parentRefs"),
            ];
        }
        let problems = self
            .spec
            .parent_refs
            .iter()
            .enumerate()
            .filter_map(|(index, parent)| {
                let field = format!("spec.parentRefs[{index}]");
                match self.gateway_problem(cx, parent, &field, port) {
                    Ok(Some(finding)) => Some(finding),
                    Ok(None) => {
                        self.status_problem(cx, parent, &field, parent.is(GROUP, "Gateway"))
                    }
                    // Tenants often may not read a shared Gateway. The answer names the permission.
                    Err(_) => self.status_problem(cx, parent, &field, false),
                }
            });
        problems.collect()
    }

    /// Returns what the status says about a parent. With `is_allowed`, a refusal of the namespace is known to be outdated.
    fn status_problem(
        &self,
        cx: &Context<'_>,
        parent: &Reference,
        field: &str,
        is_allowed: bool,
    ) -> Option<Finding> {
        let entry = self.entries().iter().find(|entry| {
            let text = |field: &str| entry["parentRef"][field].as_str();
            text("name") == Some(parent.name.as_str())
                && text("sectionName") == parent.section_name.as_deref()
                && text("namespace").unwrap_or(&self.id.namespace)
                    == parent.namespace_or(&self.id.namespace)
        });
        let Some(entry) = entry else {
            let message = format!(
                "has no status for its parent {}: no controller has taken it",
                parent.name
            );
            return Some(
                Finding::new(
                    without_status(cx, self.object),
                    "NoStatus",
                    self.id.clone(),
                    message,
                )
                .field(field),
            );
        };
        let condition = failed_condition(entry, self.object.metadata().generation, &["Accepted"])?;
        let message = format!("is not accepted by {}", parent.name);
        let mut finding = of_condition(cx, self.object, self.id.clone(), &message, condition);
        if is_allowed && condition["reason"] == "NotAllowedByListeners" {
            finding.verdict = Verdict::Unknown;
            finding.evidence.push(
                "a listener allows the namespace now; check its protocol and allowedRoutes.kinds"
                    .to_owned(),
            );
        }
        Some(finding.field(field))
    }

    fn gateway_problem(
        &self,
        cx: &Context<'_>,
        parent: &Reference,
        field: &str,
        port: Option<u16>,
    ) -> Result<Option<Finding>, Unreadable> {
        if !parent.is(GROUP, "Gateway") {
            return Ok(None);
        }
        let id = ObjectId::named::<Gateway>(parent.namespace_or(&self.id.namespace), &parent.name);
        let Some(gateway) = cx.get::<Gateway>(&id.namespace, &id.name)? else {
            return Ok(Some(self.missing_parent(cx, &id, field)));
        };
        let all = &gateway.spec.listeners;
        let mut listeners: Vec<(usize, &ListenerSpec)> = all
            .iter()
            .enumerate()
            .filter(|(_, listener)| names_listener(parent, listener))
            .collect();
        let Some(&named) = listeners.first() else {
            return Ok(Some(attachment::not_named(
                &self.id, &id, all, parent, field,
            )));
        };
        let not_allowed = |cause: Finding| {
            let message = "is not accepted (NotAllowedByListeners)";
            Some(effect("NotAttached", self.id.clone(), message, vec![cause]))
        };
        listeners.retain(|(_, listener)| attachment::takes_kind(listener, &self.id.kind));
        let Some(&first) = listeners.first() else {
            return Ok(not_allowed(attachment::kind_refused(
                &id,
                named,
                &self.id.kind,
            )));
        };
        let has_hostname = |listener: &ListenerSpec| shares_hostname(self.spec, listener);
        let meant = listeners
            .iter()
            .copied()
            .find(|(_, listener)| has_hostname(listener))
            .unwrap_or(first);
        let namespace = cx.get::<Namespace>("", &self.id.namespace)?;
        let is_same = id.namespace == self.id.namespace;
        listeners.retain(|(_, listener)| {
            allows_namespace(
                &listener.allowed_routes.namespaces,
                "Same",
                is_same,
                namespace.as_deref(),
            )
        });
        if listeners.is_empty() {
            return Ok(not_allowed(self.namespace_refused(&id, meant)));
        }
        listeners.retain(|(_, listener)| has_hostname(listener));
        if listeners.is_empty() {
            let lack = format!("for its hostnames {}", self.spec.hostnames.join(", "));
            let finding =
                attachment::no_listener(&self.id, &id, all, "NoMatchingListenerHostname", &lack);
            return Ok(Some(finding.field("spec.hostnames")));
        }
        listeners.retain(|(_, listener)| port.is_none_or(|port| port == listener.port));
        let causes = gateway::problems(
            cx,
            &gateway,
            &listeners
                .iter()
                .map(|(index, _)| *index)
                .collect::<Vec<_>>(),
        );
        if causes.is_empty() {
            return Ok(listeners.iter().find_map(|(_, listener)| {
                attachment::redirect_loop(cx, self, &id, listener, field)
            }));
        }
        Ok(Some(effect(
            "GatewayFails",
            self.id.clone(),
            format!("depends on {id}"),
            causes,
        )))
    }

    fn missing_parent(&self, cx: &Context<'_>, parent: &ObjectId, field: &str) -> Finding {
        let message = format!(
            "names the Gateway {}, which does not exist in namespace {}",
            parent.name, parent.namespace
        );
        let mut finding = Finding::broken("ParentNotFound", self.id.clone(), message)
            .field(format!("{field}.name"));
        finding.evidence.extend(alternatives::of(cx, parent));
        let set =
            |name: &str, value: &str| Write::set(self.id.clone(), format!("{field}.{name}"), value);
        if let Some(name) = cx.similar_name(parent) {
            finding
                .fixes
                .push(Fix::simulated(format!("use the Gateway {name}")).write(set("name", &name)));
        } else if let Some(other) = cx
            .list_visible::<Gateway>()
            .items
            .iter()
            .find(|gateway| gateway.name() == parent.name)
        {
            let namespace = other.namespace();
            finding.evidence.push(format!(
                "namespace {namespace} has a Gateway with this name"
            ));
            finding.fixes.push(
                Fix::simulated(format!("name the namespace {namespace}"))
                    .write(set("namespace", namespace)),
            );
        }
        finding
    }

    fn namespace_refused(
        &self,
        gateway: &ObjectId,
        (index, listener): (usize, &ListenerSpec),
    ) -> Finding {
        let field = format!("spec.listeners[{index}].allowedRoutes");
        let namespace = self.id.namespace.as_str();
        let message = format!(
            "does not allow routes of namespace {namespace} on the listener {}",
            listener.name
        );
        let finding = Finding::broken("NotAllowedByListeners", gateway.clone(), message)
            .field(field.as_str());
        let allowed = &listener.allowed_routes.namespaces;
        if allowed.from.as_deref().unwrap_or("Same") == "Same" {
            let names = json!({"key": NAME_LABEL, "operator": "In", "values": [gateway.namespace, namespace]});
            let value = json!({"from": "Selector", "selector": {"matchExpressions": [names]}});
            let write = Write::set(gateway.clone(), format!("{field}.namespaces"), value);
            return finding
                .fix(Fix::simulated(format!("allow namespace {namespace} too")).write(write));
        }
        finding
            .evidence(format!(
                "it selects namespaces with {}",
                json!(allowed.selector)
            ))
            .advice(format!(
                "give namespace {namespace} these labels, or extend the selector"
            ))
    }

    /// Returns the problems of the backends of the rule with this index.
    fn backend_problems(&self, cx: &Context<'_>, index: usize) -> Vec<Finding> {
        let Some(rule) = self.spec.rules.get(index) else {
            return Vec::new();
        };
        let field = format!("spec.rules[{index}].backendRefs");
        if rule.filters.is_empty() && rule.backend_refs.is_empty() {
            let message = "has a rule without backends and filters, whose requests fail";
            return vec![Finding::notice("NoBackends", self.id.clone(), message).field(field)];
        }
        if rule
            .filters
            .iter()
            .all(|filter| filter.request_redirect.is_none())
            && !rule.backend_refs.is_empty()
            && rule
                .backend_refs
                .iter()
                .all(|backend| backend.weight == Some(0))
        {
            let message =
                "has a rule whose backends all have the weight 0, so none gets its requests";
            let finding = Finding::broken("NoWeight", self.id.clone(), message)
                .field(format!("{field}[0].weight"));
            return vec![finding.advice("give one backend a weight above 0")];
        }
        let references = rule.backend_refs.iter().enumerate();
        let used = references.filter(|(_, backend)| {
            backend.weight != Some(0) && backend.reference.is("", "Service")
        });
        let problems = used.filter_map(|(number, backend)| {
            let reference = &backend.reference;
            let path = format!("spec.rules[{index}].backendRefs[{number}]");
            let service = ObjectId::named::<Service>(
                reference.namespace_or(&self.id.namespace),
                &reference.name,
            );
            let refusal = self.unresolved().filter(|condition| {
                let named = format!("Service {}/{} ", service.namespace, service.name);
                condition["reason"] == "RefNotPermitted"
                    && condition["message"]
                        .as_str()
                        .is_some_and(|text| text.contains(&named))
            });
            if refusal.is_some() {
                return Some(
                    self.missing_grant(&service)
                        .because(grant::near_miss(cx, &self.id, &service))
                        .field(path),
                );
            }
            let port = PortRef::Number(reference.port.unwrap_or_default());
            backend::problem(
                cx,
                &Backend {
                    owner: &self.id,
                    path,
                    service,
                    port,
                },
            )
        });
        problems.collect()
    }

    fn missing_grant(&self, service: &ObjectId) -> Finding {
        let ObjectId {
            kind,
            namespace,
            name,
            ..
        } = &self.id;
        let from = json!({"group": GROUP, "kind": kind, "namespace": namespace});
        let spec =
            json!({"from": [from], "to": [{"group": "", "kind": "Service", "name": service.name}]});
        let grant_name = format!("{namespace}-{name}-{}", service.name);
        let grant = ObjectId::named::<ReferenceGrant>(&service.namespace, &grant_name);
        let message = format!(
            "may not use {service}: namespace {} has no ReferenceGrant for it",
            service.namespace
        );
        let fix = Fix::simulated("create the ReferenceGrant")
            .write(Write::create(grant, json!({"spec": spec})));
        Finding::broken("RefNotPermitted", self.id.clone(), message).fix(fix)
    }
}

#[test]
fn fixtures() {
    crate::fixture::check(concat!(
        include_str!("testdata/network.txt"),
        include_str!("testdata/route.txt")
    ));
}
