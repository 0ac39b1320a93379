//! Networks with `driver: macvlan` as NetworkAttachmentDefinitions (`docs/guides/lan.md`).

use std::net::IpAddr;

use cni_core::{Attachment, IpNet, NETWORKS};
use compose_model::Network;
use oci::Digest;
use serde_json::{Value, json};

use crate::context::{Context, Key, prune};
use crate::names::object_name;
use crate::template::Template;
use crate::workload::{Kind, Workload};

const DEFINITION: (&str, &str) = ("k8s.cni.cncf.io/v1", "NetworkAttachmentDefinition");
/// Annotation of a pod with a hash of its definitions, so that it is replaced when they change.
const DEFINITIONS_HASH: &str = "app.orlop.dev/networks";
const NEEDS_MACVLAN: &str = "needs a network with driver: macvlan; use that, or remove the key";

fn is_macvlan(network: &Network) -> bool {
    network.driver.as_deref() == Some("macvlan")
}

fn text<'a>(key: &Key<'a>) -> Option<&'a str> {
    key.node?.as_str().filter(|text| !text.is_empty())
}

/// Warns about what is not obeyed in `driver_opts` and `ipam` of a network.
pub(crate) fn check_options(cx: &mut Context<'_>, key: &Key<'_>, network: &Network) {
    let pools = key.at("ipam").at("config").items();
    let mut ignored = vec![key.at("driver_opts"), key.at("ipam")];
    let mut message =
        "is ignored without driver: macvlan: pods get their addresses from the cluster";
    if is_macvlan(network) {
        let options = ignored.iter().chain(&pools).flat_map(Key::entries);
        let obeyed = [
            "parent",
            "macvlan_mode",
            "config",
            "driver",
            "subnet",
            "gateway",
        ];
        ignored = options
            .filter(|(name, _)| !obeyed.contains(name))
            .map(|(_, key)| key)
            .collect();
        message =
            "is ignored: a service has its fixed address, or one from the DHCP server of the LAN";
    }
    for key in ignored.iter().filter(|key| key.is_set()) {
        cx.warn(key, message);
    }
}

/// Gives a pod an interface in each of its macvlan networks.
pub(crate) fn attach<'a>(
    cx: &mut Context<'a>,
    workload: &Workload<'_, 'a>,
    template: &mut Template,
) {
    let project = cx.project;
    let service = workload.main.service;
    // As in Docker, the MAC address of the service applies to its first network.
    let mut service_mac = Some(workload.key().at("mac_address")).filter(Key::is_set);
    let mut selections = Vec::new();
    let mut configs = String::new();

    for name in service.networks.keys() {
        let key = workload.key().at("networks").at(name);
        let Some(network) = project
            .networks
            .get(name)
            .filter(|network| is_macvlan(network))
        else {
            let keys = ["ipv4_address", "ipv6_address", "mac_address"].map(|field| key.at(field));
            for key in keys.iter().filter(|key| key.is_set()) {
                cx.refuse(key, NEEDS_MACVLAN);
            }
            continue;
        };

        let network_key = Key::new(&network.source, format!("networks.{name}"));
        let ips = fixed_addresses(cx, &key, &network_key);
        let mac = text(&key.at("mac_address")).or_else(|| text(&service_mac.take()?));
        let is_shared = workload.kind == Kind::DaemonSet && (mac.is_some() || !ips.is_empty());
        if is_shared || service.replicas() > 1 || workload.update_order() == Some("start-first") {
            cx.refuse(
                &key,
                "only one pod at a time can have its addresses; use one replica, and stop-first",
            );
        }

        let definition = object_name(name) + if ips.is_empty() { "-dhcp" } else { "" };
        let config = config(cx, &network_key, ips.is_empty());
        let mut selection = json!({"name": definition, "mac": mac, "ips": ips});
        prune(&mut selection);
        let parsed = cni_core::selections(&json!([selection]).to_string());
        if let Err(error) = parsed.and_then(|all| {
            all.iter()
                .try_for_each(|selection| Attachment::new(selection, &config, [0; 6]).map(drop))
        }) {
            cx.refuse(&key, error);
        }

        // Services share a definition. A definition with the same name and another configuration is
        // refused.
        let added = cx.objects.get(&(DEFINITION.1, definition.clone()));
        if added.is_none_or(|(object, _)| object["spec"]["config"] != config) {
            cx.add(
                &network_key,
                DEFINITION,
                &definition,
                json!({"spec": {"config": config}}),
            );
        }
        selections.push(selection);
        configs.push_str(&config);
    }

    let joined = workload
        .members
        .iter()
        .skip(1)
        .map(|member| Key::of(member.service).at("mac_address"));
    for key in joined.chain(service_mac).filter(Key::is_set) {
        cx.refuse(&key, NEEDS_MACVLAN);
    }

    if !selections.is_empty() {
        template
            .annotations
            .insert(NETWORKS.to_owned(), Value::from(selections).to_string());
        template.annotations.insert(
            DEFINITIONS_HASH.to_owned(),
            Digest::of(configs.as_bytes()).to_string(),
        );
        template.is_exclusive = true;
    }
}

/// Returns the addresses of a service in a network, each with the prefix length of its subnet.
fn fixed_addresses(cx: &mut Context<'_>, key: &Key<'_>, network: &Key<'_>) -> Vec<String> {
    let pools = network.at("ipam").at("config").items();
    let with_prefix = |address: &str| {
        // Error ignored: an invalid address is in no subnet.
        let ip: IpAddr = address.parse().ok()?;
        // Error ignored: an invalid subnet has no address.
        let mut subnets = pools
            .iter()
            .filter_map(|pool| text(&pool.at("subnet"))?.parse::<IpNet>().ok());
        Some(format!(
            "{ip}/{}",
            subnets.find(|subnet| subnet.contains(&ip))?.prefix_len()
        ))
    };

    let mut addresses = Vec::new();
    for key in ["ipv4_address", "ipv6_address"].map(|name| key.at(name)) {
        match text(&key).map(with_prefix) {
            Some(None) => cx.refuse(
                &key,
                "must be an address in a subnet of the network's ipam.config",
            ),
            found => addresses.extend(found.flatten()),
        }
    }
    addresses
}

/// Returns the configuration of CNI for the services of a network that use DHCP, or for the others.
fn config(cx: &mut Context<'_>, network: &Key<'_>, is_dhcp: bool) -> String {
    let options = network.at("driver_opts");
    let parent = text(&options.at("parent"));
    if parent.is_none() {
        cx.refuse(
            &options.at("parent"),
            "is missing; set it to the nodes' interface in the LAN",
        );
    }

    let pools = network.at("ipam").at("config").items();
    let gateways = pools.iter().filter_map(|pool| text(&pool.at("gateway")));
    let routes = gateways
        .map(|gw| json!({"dst": if gw.contains(':') { "::/0" } else { "0.0.0.0/0" }, "gw": gw}));
    let ipam = if is_dhcp {
        json!({"type": "dhcp"})
    } else {
        json!({"type": "static", "routes": Value::from_iter(routes)})
    };
    let mode = text(&options.at("macvlan_mode"));
    let mut config = json!({"cniVersion": "1.0.0", "type": "macvlan", "master": parent, "mode": mode, "ipam": ipam});
    prune(&mut config);
    config.to_string()
}
