//! Tests of what all explanations share, with two small explanations of their own.

use api_typed::object::Object as _;
use explain_types::{Finding, Fix, ObjectId, Write};
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Service};

use crate::context::{Context, ExplainResult, Registry};
use crate::fixture;

/// A pod needs the ConfigMap in its label `needs`, and the Service in its label `calls`.
fn pod(cx: &Context<'_>, pod: &Pod) -> ExplainResult {
    let id = ObjectId::of(pod);
    let mut causes = Vec::new();
    if let Some(name) = pod.label("needs") {
        causes.extend(cx.causes(&ObjectId::named::<ConfigMap>("default", name)));
    }
    if let Some(name) = pod.label("calls") {
        causes.extend(cx.causes(&ObjectId::named::<Service>("default", name)));
    }
    if causes.is_empty() {
        return Ok(vec![Finding::healthy("Runs", id, "runs")]);
    }
    let fix = Fix::guess("need nothing").write(Write::remove(id.clone(), "metadata.labels[needs]"));
    let deletion = Fix::guess("start again").write(Write::delete(ObjectId::new(
        "",
        "Namespace",
        "",
        "default",
    )));
    let mut finding = Finding::broken("Fails", id, "fails")
        .because(causes)
        .fix(deletion)
        .fix(fix);
    finding.evidence = cx.log(pod, "main", false).unwrap_or_default();
    Ok(vec![finding])
}

/// A Service needs the pod with its name.
fn service(cx: &Context<'_>, service: &Service) -> ExplainResult {
    let causes = cx.causes(&ObjectId::named::<Pod>("default", service.name()));
    let is_down = !causes.is_empty();
    Ok(is_down
        .then(|| Finding::broken("Down", ObjectId::of(service), "is down").because(causes))
        .into_iter()
        .collect())
}

#[test]
fn fixtures() {
    let mut registry = Registry::default();
    registry
        .add(pod)
        .add(service)
        .add::<ConfigMap>(|_, _| Ok(Vec::new()))
        .only_when_asked();
    fixture::check_with(&registry, include_str!("testdata/answer.txt"));
}

#[test]
fn a_namespace_with_too_much_work_does_not_hide_the_others() {
    let mut registry = Registry::default();
    registry.add::<ConfigMap>(|_, map| {
        api::work::charge(if map.name() == "large" { usize::MAX } else { 0 });
        Ok(vec![Finding::broken(
            "Wrong",
            ObjectId::of(map),
            "is wrong",
        )])
    });
    let steps = "object {apiVersion: v1, kind: ConfigMap, metadata: {name: large, namespace: busy}}\n\
        object {apiVersion: v1, kind: ConfigMap, metadata: {name: small}}\n\
        why\n\
        root Wrong configmap/small\n\
        says there is too much in namespace busy";
    api::work::limited(1 << 60, || fixture::check_with(&registry, steps)).unwrap();
}

#[test]
fn a_failed_read_is_named_even_if_the_explanation_drops_it() {
    let mut registry = Registry::default();
    registry.add::<Service>(|cx, service| {
        let maps = cx.list::<ConfigMap>("default").unwrap_or_default();
        Ok(vec![Finding::healthy(
            "Works",
            ObjectId::of(service),
            format!("has {} maps", maps.len()),
        )])
    });
    let steps = "object {apiVersion: v1, kind: Service, metadata: {name: web}}\n\
        object {apiVersion: v1, kind: ConfigMap, metadata: {name: odd}}\n\
        why service/web\n\
        verdict healthy\n\
        patch configmap/odd {binaryData: {key: '!'}}\n\
        why service/web\n\
        verdict unknown\n\
        says odd cannot be decoded\n\
        never has 0 maps\n\
        why\n\
        verdict unknown\n\
        says Not observed: some objects";
    fixture::check_with(&registry, steps);
}

#[test]
fn gateway_errors_name_only_readable_nodes() {
    let mut registry = Registry::default();
    registry.add::<Service>(|cx, service| {
        let errors = cx.gateway_errors("default", "web").unwrap_or_default();
        let message = format!(
            "fails on [{}]",
            errors.first().map_or("?", |error| error.node.as_str())
        );
        Ok(vec![Finding::broken(
            "Fails",
            ObjectId::of(service),
            message,
        )])
    });
    let steps = "object {apiVersion: v1, kind: Service, metadata: {name: web}}\n\
        observe gateways {gatewayErrors: {unanswered: [{service: default/web, node: edge}]}}\n\
        why service/web\n\
        says fails on [edge]\n\
        allow get services\n\
        why service/web\n\
        says fails on []";
    fixture::check_with(&registry, steps);
}

#[test]
fn usage_that_is_left_out_is_named() {
    let mut registry = Registry::default();
    registry.add::<Pod>(|cx, pod| {
        for number in 0..200 {
            let mut other = pod.clone();
            other.metadata.name = Some(format!("web-{number}"));
            assert!(cx.optional_usage(&other).is_none());
        }
        Ok(Vec::new())
    });
    let steps = "object {apiVersion: v1, kind: Pod, metadata: {name: web}, spec: {nodeName: a, containers: [{name: a}]}}\n\
        why pod/web\n\
        says Not observed: the throttling and usage of some pods";
    fixture::check_with(&registry, steps);
}
