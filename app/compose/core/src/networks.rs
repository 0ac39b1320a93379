//! Networks as NetworkPolicies. A pod has a label for each of its networks.

use api_typed::app::NETWORK_LABEL_PREFIX;
use compose_model::Network;
use serde_json::{Value, json};

use crate::context::{Context, Key};
use crate::macvlan;
use crate::names::object_name;
use crate::template::Template;
use crate::workload::Workload;

/// Start of the label of the pods of a network that other projects can join. Its name in Docker
/// follows.
const SHARED: &str = "shared-network.app.orlop.dev/";
const POLICY: (&str, &str) = ("networking.k8s.io/v1", "NetworkPolicy");

/// Adds the policies of the networks.
pub(crate) fn add_policies(cx: &mut Context<'_>) {
    let networks = &cx.project.networks;
    let restricts_egress = networks.values().any(|network| network.internal);
    for (name, network) in networks {
        let key = Key::new(&network.source, format!("networks.{name}"));
        match network.driver.as_deref() {
            None | Some("bridge" | "overlay" | "macvlan") => {}
            Some("ipvlan" | "host") => cx.refuse(
                &key.at("driver"),
                "is not supported; use macvlan, or publish ports",
            ),
            Some(_) => cx.warn(
                &key.at("driver"),
                "is ignored: networks are NetworkPolicies, and have no driver",
            ),
        }

        macvlan::check_options(cx, &key, network);
        if network.external {
            cx.warn(
                &key.at("external"),
                "the services of another project have the names SERVICE.PROJECT",
            );
        }

        if !has_policies(cx) {
            continue;
        }
        let selector = json!({"matchLabels": {member_label(name): "true"}});
        let mut peers = vec![json!({"podSelector": selector})];
        if let Some(label) = shared_label(cx, name, network) {
            peers.push(
                json!({"namespaceSelector": {}, "podSelector": {"matchLabels": {label: "true"}}}),
            );
        }

        // Policies add up, so a pod that is also in a network which is not internal reaches
        // everything.
        let egress = if !restricts_egress {
            Value::Null
        } else if network.internal {
            json!([{"to": peers}, dns()])
        } else {
            json!([{}])
        };
        let types = if restricts_egress {
            json!(["Ingress", "Egress"])
        } else {
            json!(["Ingress"])
        };
        let spec = json!({
            "podSelector": selector,
            "policyTypes": types,
            "ingress": [{"from": peers}],
            "egress": egress,
        });
        cx.add(
            &key,
            POLICY,
            &format!("network-{}", object_name(name)),
            json!({"spec": spec}),
        );
    }
}

/// Adds the labels of a pod's networks, and the policy for what reaches it from outside of them.
pub(crate) fn attach<'a>(
    cx: &mut Context<'a>,
    workload: &Workload<'_, 'a>,
    template: &mut Template,
) {
    macvlan::attach(cx, workload, template);
    let networks = &workload.main.service.networks;
    for name in networks.keys() {
        let shared = cx
            .project
            .networks
            .get(name)
            .and_then(|network| shared_label(cx, name, network));
        template.labels.extend(
            shared
                .into_iter()
                .chain([member_label(name)])
                .map(|label| (label, "true".to_owned())),
        );
    }

    let selector = json!({"matchLabels": workload.selector(cx)});
    let name = format!("service-{}", workload.name);
    if workload.network_mode() == "none" {
        let spec = json!({"podSelector": selector, "policyTypes": ["Ingress", "Egress"]});
        cx.add(&workload.key(), POLICY, &name, json!({"spec": spec}));
        return;
    }

    let mut rules = Vec::new();
    for member in &workload.members {
        let published = member.ports.published.iter();
        let ports: Vec<Value> = published
            .map(|((_, protocol), port)| json!({"port": port.target, "protocol": protocol}))
            .collect();
        if !ports.is_empty() {
            rules.push(json!({"ports": ports}));
        }
        if let Some(port) = member.http_port {
            let gateway = system_pods("app.kubernetes.io/name", "orlop-gateway");
            rules.push(json!({"from": [gateway], "ports": [{"port": port, "protocol": "TCP"}]}));
        }
    }

    if has_policies(cx) && !networks.is_empty() && !rules.is_empty() {
        let spec = json!({"podSelector": selector, "policyTypes": ["Ingress"], "ingress": rules});
        cx.add(&workload.key(), POLICY, &name, json!({"spec": spec}));
    }
}

fn has_policies(cx: &Context<'_>) -> bool {
    cx.project.networks.len() > 1 || cx.project.networks.values().any(|network| network.internal)
}

fn member_label(network: &str) -> String {
    format!("{NETWORK_LABEL_PREFIX}{}", object_name(network))
}

/// A project offers a network to others by giving it a name, and these use it with `external`.
fn shared_label(cx: &Context<'_>, name: &str, network: &Network) -> Option<String> {
    let is_named = network.external || network.name != format!("{}_{name}", cx.project.name);
    is_named.then(|| format!("{SHARED}{}", object_name(&network.name)))
}

/// Returns the peer that the gateway or the cluster's DNS counts as
/// (docs/guides/network-policies.md).
fn system_pods(label: &str, value: &str) -> Value {
    json!({
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}},
        "podSelector": {"matchLabels": {label: value}},
    })
}

fn dns() -> Value {
    let ports = json!([{"port": 53, "protocol": "UDP"}, {"port": 53, "protocol": "TCP"}]);
    json!({"to": [system_pods("k8s-app", "kube-dns")], "ports": ports})
}
