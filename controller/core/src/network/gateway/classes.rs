//! Creates the IngressClass and the GatewayClass `orlop`.

use api::rbac::Rule;
use api_typed::gateway_api::{GROUP, GatewayClass};
use api_typed::object::{Object as _, Resource as _};
use k8s_openapi::api::networking::v1::IngressClass;
use serde_json::json;

use super::CONTROLLER_NAME;
use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller};
use crate::framework::plan::{Plan, PlannedWrite, create, merge_patch_at_revision};
use crate::framework::watches::Watches;
use crate::framework::write::RestMapping;

/// Name of both classes.
const CLASS: &str = "orlop";
/// Annotation of an IngressClass: with the value `true`, it is the class of Ingresses that name none.
pub const IS_DEFAULT: &str = "ingressclass.kubernetes.io/is-default-class";
/// Annotation of the IngressClass `orlop`: while it is `true`, the class is the default exactly if there is no other.
/// Another Ingress controller may serve Ingresses without a class, and a default class would take them away from it.
const AUTOMATIC_DEFAULT: &str = "orlop.dev/automatic-default";

/// Controller of the built-in classes. Its keys are the names of the two kinds.
pub struct ClassController;

impl Controller for ClassController {
    const NAME: &'static str = "gateway-class-controller";
    const RULES: &'static [Rule] = &[
        Rule {
            group: "networking.k8s.io",
            resources: &["ingressclasses"],
            verbs: &["create", "get", "list", "patch", "watch"],
        },
        Rule { group: GROUP, resources: &["gatewayclasses"], verbs: &["create", "get", "list", "watch"] },
    ];

    fn watches(w: &mut impl Watches<Self>) {
        w.api_resources(|_, _, _| {
            vec![Key::cluster(IngressClass::kind(&())), Key::cluster(GatewayClass::kind(&()))]
        })
        .maps::<IngressClass>(|_, _| vec![Key::cluster(IngressClass::kind(&()))])
        .maps::<GatewayClass>(|_, _| vec![Key::cluster(GatewayClass::kind(&()))]);
    }

    fn reconcile(&self, cache: &Cache, key: &Key, _: &mut Context) -> Plan {
        let write =
            if *key.name == *IngressClass::kind(&()) { ingress_class(cache) } else { gateway_class(cache) };
        let mut plan = Plan::default();
        plan.push_parallel(write.into_iter().collect());
        plan
    }
}

fn ingress_class(cache: &Cache) -> Option<PlannedWrite> {
    let is_default = cache.all::<IngressClass>().all(|class| class.name() == CLASS).to_string();
    let Some(class) = cache.named::<IngressClass>("", CLASS) else {
        let metadata =
            json!({"name": CLASS, "annotations": {IS_DEFAULT: is_default, AUTOMATIC_DEFAULT: "true"}});
        let class = json!({"metadata": metadata, "spec": {"controller": CONTROLLER_NAME}});
        return Some(create::<IngressClass>(None, class).ignore_missing_or_existing());
    };
    let meta = &class.metadata;
    let is_outdated = meta.annotation(AUTOMATIC_DEFAULT) == Some("true")
        && meta.annotation(IS_DEFAULT) != Some(&is_default);
    let body = json!({"metadata": {"annotations": {IS_DEFAULT: is_default}}});
    is_outdated.then(|| merge_patch_at_revision::<IngressClass>(meta, None, body))
}

fn gateway_class(cache: &Cache) -> Option<PlannedWrite> {
    let is_missing = cache.resources().serves(&RestMapping::of::<GatewayClass>())
        && cache.named::<GatewayClass>("", CLASS).is_none();
    let class = json!({"metadata": {"name": CLASS}, "spec": {"controllerName": CONTROLLER_NAME}});
    is_missing.then(|| create::<GatewayClass>(None, class).ignore_missing_or_existing())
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
        let nginx = json!({"metadata": {"name": "nginx"}, "spec": {"controller": "k8s.io/ingress-nginx"}});
        cluster.put("ingressclasses", nginx.clone());
        assert!(!is_default(&mut cluster));
        cluster.delete("ingressclasses", "nginx");
        assert!(is_default(&mut cluster));
        cluster.put("ingressclasses", nginx);
        assert!(!is_default(&mut cluster));

        let chosen = json!({"metadata": {"annotations": {IS_DEFAULT: "true", AUTOMATIC_DEFAULT: "false"}}});
        cluster.patch("ingressclasses", CLASS, chosen);
        assert!(is_default(&mut cluster));
    }

    #[test]
    fn gateway_class_is_created_when_its_crd_is_installed() {
        let mut cluster = FakeCluster::new(1, &[ClassController::NAME]);
        cluster.serve(&[]);
        cluster.settle();
        assert_eq!(
            (cluster.names("ingressclasses"), cluster.names("gatewayclasses")),
            (CLASS.into(), "".into())
        );
        cluster.serve(&[RestMapping::of::<GatewayClass>()]);
        cluster.settle();
        assert_eq!(cluster.get("gatewayclasses", CLASS)["spec"]["controllerName"], CONTROLLER_NAME);
    }
}
