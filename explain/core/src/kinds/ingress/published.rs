//! What the controller has published for an Ingress. It depends on objects of all namespaces.

use api_typed::gateway_api::{Gateway, HttpRoute};
use api_typed::object::Object;
use controller_core::network_rules::{INGRESS_SECRET_PREFIX, has_problems, ingress_host_covers};
use explain_types::{Finding, Fix, ObjectId, Permission, Verdict};
use gateway_core::fragment::{Fragment, NAMESPACE, SECRET_KEY};
use gateway_core::model::Filter;
use gateway_core::ownership::{Name, RECORD_ANNOTATION, Record, SHARE_ANNOTATION};
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::networking::v1::Ingress;

use super::has_address;
use crate::Context;
use crate::kinds::service::{effect, without_status};
use crate::kinds::warnings;

/// Returns the problems for one hostname, or for all. With `is_explained`, only conflicts and blocks are added.
pub(super) fn problems(
    cx: &Context<'_>,
    ingress: &Ingress,
    only: Option<&str>,
    is_explained: bool,
) -> Vec<Finding> {
    let id = ObjectId::of(ingress);
    let name = format!("{INGRESS_SECRET_PREFIX}{}", ingress.uid());
    // Tenants have the status and the events instead.
    let may_read = cx.may(&Permission::new("get", "", "secrets", NAMESPACE), &name);
    let secret = if may_read {
        cx.secret_with_values(NAMESPACE, &name).ok().flatten()
    } else {
        None
    };
    let conflicts = secret
        .as_ref()
        .map(|secret| conflicts(cx, &id, secret, only))
        .unwrap_or_default();
    if !conflicts.is_empty() {
        return conflicts;
    }
    let is_served = has_address(ingress);
    let has_problems = only.is_none() && !is_explained && secret.as_ref().is_some_and(has_problems);
    if is_served && !may_read && only.is_none() && !is_explained {
        return warnings::recent(cx, &id, ingress, &["InvalidConfiguration"]);
    }
    if is_served && !has_problems {
        return Vec::new();
    }
    // The answer names the permission if the events cannot be read.
    let events = cx.events(ingress).unwrap_or_default();
    let event = events
        .iter()
        .rev()
        .find(|event| event.reason.as_deref() == Some("InvalidConfiguration"));
    let report = event.and_then(|event| event.message.clone());
    let mut finding = if !is_served {
        let is_refused = report
            .as_ref()
            .is_some_and(|text| text.contains("not served") || text.contains("nothing is served"));
        let verdict = if is_refused {
            Verdict::Broken
        } else {
            without_status(cx, ingress)
        };
        Finding::new(
            verdict,
            "NoAddress",
            id,
            "has no address, so it is not served",
        )
    } else if secret.as_ref().is_some_and(is_blocked) {
        Finding::broken(
            "Blocked",
            id,
            "responds with status 503, because a setting cannot be enforced",
        )
    } else {
        Finding::notice(
            "InvalidConfiguration",
            id,
            "is served, but not all of its settings are",
        )
    };
    if report
        .as_ref()
        .is_some_and(|text| text.starts_with("Middleware") && text.ends_with("does not exist"))
    {
        let advice =
            "create it, or begin the reference with its namespace: NAMESPACE-NAME@kubernetescrd";
        finding = finding.advice(advice);
    }
    finding.evidence.extend(report);
    vec![finding]
}

fn is_blocked(secret: &Secret) -> bool {
    let json = secret.data.as_ref().and_then(|data| data.get(SECRET_KEY));
    // Error ignored: only the controller writes fragments, and it replaces an invalid one.
    let fragment: Fragment = json
        .and_then(|json| serde_json::from_slice(&json.0).ok())
        .unwrap_or_default();
    let routes = fragment
        .attachments
        .iter()
        .flat_map(|attachment| &attachment.routes);
    routes
        .flat_map(|route| &route.filters)
        .any(|filter| matches!(filter, Filter::Unavailable(_)))
}

fn conflicts(cx: &Context<'_>, id: &ObjectId, secret: &Secret, only: Option<&str>) -> Vec<Finding> {
    // Error ignored: only the controller writes the record, and it replaces an invalid one.
    let record: Record =
        serde_json::from_str(secret.annotation(RECORD_ANNOTATION).unwrap_or_default())
            .unwrap_or_default();
    let concerns = |name: &Name| match (name, only) {
        (Name::Hostname(hostname), Some(host)) => ingress_host_covers(hostname, host),
        _ => true,
    };
    let refused = record.refused.iter().filter(|(name, _)| concerns(name));
    let findings = refused.map(|(name, uid)| {
        let fix = Fix::guess(format!("remove it from one of the two; its owner can also share a hostname with the annotation {SHARE_ANNOTATION}"));
        let message = format!("is not served for {name}");
        match owner(cx, uid) {
            Some(owner) => {
                let cause = Finding::broken("HostnameTaken", owner, format!("had {name} first, and gets its requests"));
                effect("HostnameConflict", id.clone(), message, vec![cause.fix(fix)])
            }
            None => Finding::broken("HostnameConflict", id.clone(), format!("{message}: another object had it first")).fix(fix),
        }
    });
    findings.collect()
}

/// Returns the object with a UID, if the caller may see it.
fn owner(cx: &Context<'_>, uid: &str) -> Option<ObjectId> {
    let ingress = cx
        .list_visible::<Ingress>()
        .items
        .into_iter()
        .find(|object| object.uid() == uid);
    let gateway = || {
        cx.list_visible::<Gateway>()
            .items
            .into_iter()
            .find(|object| object.uid() == uid)
    };
    let route = || {
        cx.list_visible::<HttpRoute>()
            .items
            .into_iter()
            .find(|object| object.uid() == uid)
    };
    ingress
        .map(|object| ObjectId::of::<Ingress>(&object))
        .or_else(|| gateway().map(|object| ObjectId::of::<Gateway>(&object)))
        .or_else(|| route().map(|object| ObjectId::of::<HttpRoute>(&object)))
}
