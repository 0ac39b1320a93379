//! Creates the IngressClass and the GatewayClass `orlop`, and the CRDs of Traefik's Middleware and
//! Multus' NetworkAttachmentDefinition.

use annotations_core::class::{CLASS_ANNOTATION, Class, IS_DEFAULT, OWN_CLASS as CLASS};
use annotations_core::reading::{Finding, misplaced};
use api::rbac::Rule;
use api_typed::gateway_api::{GROUP, GatewayClass};
use api_typed::network_attachment::NetworkAttachmentDefinition;
use api_typed::object::{Object as _, Resource as _};
use api_typed::traefik::Middleware;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use serde_json::{Value, json};

use super::CONTROLLER_NAME;
use super::annotations::{has_pair, pairs};
use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::plan::{Plan, PlannedWrite, create, merge_patch_at_revision};
use crate::framework::watches::Watches;
use crate::framework::write::{ApiWrite, RestMapping};

/// Annotation of the IngressClass `orlop`: while it is `true`, the class is the default exactly if
/// no class has another controller. That controller may serve Ingresses without a class, and a
/// default class would take them away from it.
const AUTOMATIC_DEFAULT: &str = "orlop.dev/automatic-default";

/// Controller of the built-in classes. Its keys are the names of the kinds.
pub struct ClassController;

impl Controller for ClassController {
    const NAME: &'static str = "gateway-class-controller";
    const RULES: &'static [Rule] = &[
        rule(
            "networking.k8s.io",
            &["ingressclasses"],
            &["create", "get", "list", "patch", "watch"],
        ),
        rule(
            GROUP,
            &["gatewayclasses"],
            &["create", "get", "list", "watch"],
        ),
        rule(
            "apiextensions.k8s.io",
            &["customresourcedefinitions"],
            &["create"],
        ),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.api_resources(|_, _, _| {
            let networks = NetworkAttachmentDefinition::kind(&());
            [
                IngressClass::kind(&()),
                GatewayClass::kind(&()),
                Middleware::kind(&()),
                networks,
            ]
            .map(Key::cluster)
            .into()
        })
        .maps::<IngressClass>(|_, _| vec![Key::cluster(IngressClass::kind(&()))])
        .maps::<GatewayClass>(|_, _| vec![Key::cluster(GatewayClass::kind(&()))]);
    }

    fn reconcile(&self, cache: &Cache, key: &Key, _: &mut Context) -> Plan {
        let mut plan = Plan::default();
        let write = if *key.name == *IngressClass::kind(&()) {
            ingress_class(cache)
        } else if *key.name == *GatewayClass::kind(&()) {
            gateway_class(cache)
        } else {
            // The kind is missing until the next discovery.
            plan.has_next_stage = true;
            if *key.name == *Middleware::kind(&()) {
                crd(cache, &RestMapping::of::<Middleware>(), json!({}))
            } else {
                let names = json!({
                    "singular": "network-attachment-definition",
                    "shortNames": ["net-attach-def"],
                });
                crd(
                    cache,
                    &RestMapping::of::<NetworkAttachmentDefinition>(),
                    names,
                )
            }
        };
        plan.push_parallel(write.into_iter().collect());
        plan
    }
}

/// Returns all IngressClasses.
pub fn all(cache: &Cache) -> Vec<Class> {
    cache
        .all::<IngressClass>()
        .map(|class| class_of(class))
        .collect()
}

/// Returns the fields of an IngressClass that decide who serves an Ingress.
pub fn class_of(class: &IngressClass) -> Class {
    Class {
        name: class.name().to_owned(),
        controller: class
            .spec
            .as_ref()
            .and_then(|spec| spec.controller.clone())
            .unwrap_or_default(),
        is_default: class.annotation(IS_DEFAULT) == Some("true"),
    }
}

/// Returns a restriction of access in the annotations of the class of an Ingress, unless the
/// Ingress has it too.
pub fn restriction(cache: &Cache, ingress: &Ingress) -> Option<Finding> {
    let field = ingress
        .spec
        .as_ref()
        .and_then(|spec| spec.ingress_class_name.as_deref());
    let names = [field, ingress.annotation(CLASS_ANNOTATION)];
    let advice = "it has no effect there; move it to each Ingress";

    cache.all::<IngressClass>().find_map(|class| {
        let is_default = names == [None, None] && class.annotation(IS_DEFAULT) == Some("true");
        if !is_default && !names.contains(&Some(class.name())) {
            return None;
        }
        let finding = misplaced(
            pairs(&class.metadata),
            |key, value| has_pair(&ingress.metadata, key, value),
            advice,
        )?;
        Some(Finding {
            subject: format!("{} of IngressClass {}", finding.subject, class.name()),
            ..finding
        })
    })
}

fn ingress_class(cache: &Cache) -> Option<PlannedWrite> {
    // A class of Orlop that is the default keeps that role.
    let is_rival = |class: &Class| {
        class.name != CLASS && (class.controller != CONTROLLER_NAME || class.is_default)
    };
    let is_default = (!all(cache).iter().any(is_rival)).to_string();

    let Some(class) = cache.named::<IngressClass>("", CLASS) else {
        let metadata = json!({
            "name": CLASS,
            "annotations": {IS_DEFAULT: is_default, AUTOMATIC_DEFAULT: "true"},
        });
        let class = json!({"metadata": metadata, "spec": {"controller": CONTROLLER_NAME}});
        return Some(create::<IngressClass>(None, class).ignore_missing_or_existing());
    };

    let meta = &class.metadata;
    let is_outdated = meta.annotation(AUTOMATIC_DEFAULT) == Some("true")
        && meta.annotation(IS_DEFAULT) != Some(&is_default);
    if !is_outdated {
        return None;
    }
    let body = json!({"metadata": {"annotations": {IS_DEFAULT: is_default}}});
    Some(merge_patch_at_revision::<IngressClass>(meta, None, body))
}

fn gateway_class(cache: &Cache) -> Option<PlannedWrite> {
    let is_missing = cache.resources().serves(&RestMapping::of::<GatewayClass>())
        && cache.named::<GatewayClass>("", CLASS).is_none();
    if !is_missing {
        return None;
    }

    let class = json!({"metadata": {"name": CLASS}, "spec": {"controllerName": CONTROLLER_NAME}});
    Some(create::<GatewayClass>(None, class).ignore_missing_or_existing())
}

fn crds() -> RestMapping {
    RestMapping::new(
        "apiextensions.k8s.io",
        "v1",
        "CustomResourceDefinition",
        "customresourcedefinitions",
        false,
    )
}

/// Returns the write that creates a CRD with these further `names`, if its kind is missing. It has
/// no schema, because the Ingress controller must see unknown options. The CRD of Traefik or Multus
/// can replace it.
fn crd(cache: &Cache, kind: &RestMapping, mut names: Value) -> Option<PlannedWrite> {
    let resource = crds();
    if !cache.resources().serves(&resource) || cache.resources().serves(kind) {
        return None;
    }

    names["kind"] = json!(kind.kind);
    names["plural"] = json!(kind.plural);
    let schema = json!({
        "openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
    });
    let object = json!({
        "apiVersion": resource.api_version(),
        "kind": resource.kind,
        "metadata": {"name": format!("{}.{}", kind.plural, kind.group)},
        "spec": {
            "group": kind.group,
            "scope": "Namespaced",
            "names": names,
            "versions": [{"name": kind.version, "served": true, "storage": true, "schema": schema}],
        },
    });
    let write = PlannedWrite::from(ApiWrite::Create {
        resource,
        namespace: String::new(),
        object,
    });
    Some(write.ignore_missing_or_existing())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_cluster::FakeCluster;

    fn is_default(cluster: &mut FakeCluster) -> bool {
        cluster.settle();
        cluster.get("ingressclasses", CLASS)["metadata"]["annotations"][IS_DEFAULT] == "true"
    }

    #[test]
    fn ingress_class_is_the_default_only_while_there_is_no_other() {
        let mut cluster = FakeCluster::new(1, &[ClassController::NAME]);
        let nginx =
            json!({"metadata": {"name": "nginx"}, "spec": {"controller": "k8s.io/ingress-nginx"}});
        cluster.put("ingressclasses", nginx.clone());
        assert!(!is_default(&mut cluster));
        cluster.delete("ingressclasses", "nginx");
        assert!(is_default(&mut cluster));
        cluster.put("ingressclasses", nginx);
        assert!(!is_default(&mut cluster));

        let chosen =
            json!({"metadata": {"annotations": {IS_DEFAULT: "true", AUTOMATIC_DEFAULT: "false"}}});
        cluster.patch("ingressclasses", CLASS, chosen);
        assert!(is_default(&mut cluster));
    }

    #[test]
    fn second_class_of_orlop_does_not_end_the_default() {
        let mut cluster = FakeCluster::new(1, &[ClassController::NAME]);
        cluster.put(
            "ingressclasses",
            json!({"metadata": {"name": "nginx"}, "spec": {"controller": CONTROLLER_NAME}}),
        );
        assert!(is_default(&mut cluster));
    }

    #[test]
    fn crd_is_created_unless_its_kind_exists() {
        for kind in [
            RestMapping::of::<Middleware>(),
            RestMapping::of::<NetworkAttachmentDefinition>(),
        ] {
            let mut cluster = FakeCluster::new(1, &[ClassController::NAME]);
            let key = Key::cluster(kind.kind.to_string());
            cluster.serve(&[crds()]);
            assert_eq!(cluster.plan::<ClassController>(&key).actions().count(), 1);
            cluster.serve(&[crds(), kind]);
            assert_eq!(cluster.plan::<ClassController>(&key).actions().count(), 0);
        }
    }

    #[test]
    fn gateway_class_is_created_when_its_crd_is_installed() {
        let mut cluster = FakeCluster::new(1, &[ClassController::NAME]);
        cluster.serve(&[]);
        cluster.settle();
        assert_eq!(
            (
                cluster.names("ingressclasses"),
                cluster.names("gatewayclasses")
            ),
            (CLASS.into(), "".into())
        );
        cluster.serve(&[RestMapping::of::<GatewayClass>()]);
        cluster.settle();
        assert_eq!(
            cluster.get("gatewayclasses", CLASS)["spec"]["controllerName"],
            CONTROLLER_NAME
        );
    }
}
