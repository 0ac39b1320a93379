//! Configuration of the macvlan interfaces of pods, in the formats of CNI (<https://www.cni.dev/plugins/current/>) and of
//! Multus' annotation. What Orlop does not implement is an error (`docs/adr/083-lan-interfaces.md`).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

pub use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// Annotation of a pod with its [`selections`].
pub const NETWORKS: &str = "k8s.v1.cni.cncf.io/networks";
/// Resource of the NetworkAttachmentDefinitions that they name.
pub const RESOURCE: &str = "network-attachment-definitions";
/// Maximum number of further interfaces of a pod.
const MAX_SELECTIONS: usize = 8;
/// Fields that have no effect on the interface, also with Multus.
const INERT_FIELDS: [&str; 6] = [
    "capabilities",
    "cniVersion",
    "daemonSocketPath",
    "dns",
    "name",
    "type",
];

/// Network that a pod asks for.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(default, deny_unknown_fields)]
pub struct Selection {
    /// Name of the definition.
    pub name: String,
    /// Namespace of the definition. Empty for the namespace of the pod.
    pub namespace: String,
    /// Name of the interface in the pod.
    pub interface: String,
    mac: Option<String>,
    ips: Vec<String>,
}

/// Interface to create in a pod.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
#[serde(default)]
pub struct Attachment {
    /// `NAMESPACE/NAME` of the definition.
    pub network: String,
    /// Name of the interface in the pod.
    pub interface: String,
    /// Interface of the node. Empty for the interface of its default route.
    pub parent: String,
    /// Mode of macvlan.
    pub mode: Mode,
    /// MTU in bytes, or 0 for the MTU of the parent.
    pub mtu: u32,
    /// MAC address.
    pub mac: [u8; 6],
    /// Whether the address comes from a DHCP server.
    pub is_dhcp: bool,
    /// Static addresses, each with the prefix length of its network.
    pub addresses: Vec<IpNet>,
    /// Routers of the network. The first one of an IP family counts.
    pub gateways: Vec<IpAddr>,
    /// Further routes, without default routes.
    pub routes: Vec<Route>,
    /// Kernel parameters below `net`. `IFNAME` stands for the interface.
    pub sysctls: BTreeMap<String, String>,
    /// File for the DHCP lease, which outlasts the sandbox. The node agent sets it.
    pub lease_file: PathBuf,
}

/// How the macvlan interfaces of one parent reach each other. The numbers are the constants of the
/// kernel.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Directly.
    #[default]
    #[serde(alias = "")]
    Bridge = 4,
    /// Not at all.
    Private = 1,
    /// Through the switch.
    Vepa = 2,
}

/// Route of an interface.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Route {
    /// Destination.
    pub dst: IpNet,
    /// Next hop. Defaults to the router of the network.
    pub gw: Option<IpAddr>,
}

/// Entry of Multus' annotation `network-status`.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
#[serde(default)]
pub struct NetworkStatus {
    /// `NAMESPACE/NAME` of the definition.
    pub name: String,
    /// Name of the interface in the pod.
    pub interface: String,
    /// IP addresses.
    pub ips: Vec<IpAddr>,
    /// MAC address.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub mac: String,
    /// Whether this is the pod network.
    pub default: bool,
    /// Why the interface of a running pod does not work. Multus has no such field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// Reason why a selection or a configuration cannot be obeyed.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// It is no JSON, or has an unknown field or a wrong type.
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    /// A value is invalid or not supported. Contains the message.
    #[error("{0}")]
    Invalid(String),
}

/// Fields of the plugins macvlan and tuning.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Plugins {
    master: String,
    mode: Mode,
    mtu: u32,
    mac: Option<String>,
    sysctl: BTreeMap<String, String>,
    ipam: Map<String, Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Ipam {
    addresses: Vec<Address>,
    gateway: Option<IpAddr>,
    routes: Vec<Route>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Address {
    address: String,
    gateway: Option<IpAddr>,
}

/// Parses the annotation [`NETWORKS`]: a JSON list, or `[NAMESPACE/]NAME[@INTERFACE]` separated by commas.
pub fn selections(annotation: &str) -> Result<Vec<Selection>, ConfigError> {
    let short = |item: &str| {
        let (path, interface) = item.split_once('@').unwrap_or((item, ""));
        let (namespace, name) = path.split_once('/').unwrap_or(("", path));
        let [name, namespace, interface] = [name, namespace, interface].map(str::to_owned);
        Selection {
            name,
            namespace,
            interface,
            ..Selection::default()
        }
    };
    let mut all: Vec<Selection> = if annotation.contains(['[', '{']) {
        serde_json::from_str(annotation)?
    } else {
        annotation
            .split(',')
            .map(str::trim)
            .filter(|item| !item.is_empty())
            .map(short)
            .collect()
    };
    ensure(
        all.len() <= MAX_SELECTIONS,
        format!("a pod can have at most {MAX_SELECTIONS} networks"),
    )?;

    let mut taken = vec!["lo".to_owned(), "eth0".to_owned()];
    for (index, Selection { interface, .. }) in all.iter_mut().enumerate() {
        if interface.is_empty() {
            *interface = format!("net{}", index + 1);
        }
        // The kernel would replace `%d`, and the link would be created again and again.
        let is_plain = interface
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
        let is_free = is_plain && interface.len() <= 15 && !taken.contains(interface);
        ensure(
            is_free,
            format!("the interface {interface} needs an unused name of 1 to 15 letters or digits"),
        )?;
        taken.push(interface.clone());
    }
    Ok(all)
}

/// Formats a MAC address like `ip link`.
pub fn format_mac(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

/// Parses the MAC address of a single interface.
pub fn parse_mac(text: &str) -> Result<[u8; 6], ConfigError> {
    let bytes: Result<Vec<u8>, _> = text
        .split([':', '-'])
        .map(|digits| u8::from_str_radix(digits, 16))
        .collect();
    match bytes.map(<[u8; 6]>::try_from) {
        Ok(Ok(mac)) if mac[0] & 1 == 0 && mac != [0; 6] => Ok(mac),
        _ => Err(ConfigError::Invalid(format!(
            "{text} is no unicast MAC address like 02:00:00:00:00:01"
        ))),
    }
}

fn parse_address(text: &str) -> Result<IpNet, ConfigError> {
    let message = format!("{text} is no address with a prefix length, like 192.168.1.53/24");
    text.parse().map_err(|_| ConfigError::Invalid(message))
}

fn ensure(condition: bool, message: impl Into<String>) -> Result<(), ConfigError> {
    if condition {
        Ok(())
    } else {
        Err(ConfigError::Invalid(message.into()))
    }
}

fn type_of(fields: &Map<String, Value>) -> &str {
    fields
        .get("type")
        .and_then(Value::as_str)
        .unwrap_or_default()
}

fn without_inert_fields(fields: impl IntoIterator<Item = (String, Value)>) -> Value {
    fields
        .into_iter()
        .filter(|(name, _)| !INERT_FIELDS.contains(&name.as_str()))
        .collect()
}

/// Parses one plugin or a list of them. The fields of a later plugin replace the fields of an
/// earlier one.
fn parse_plugins(config: &str) -> Result<Plugins, ConfigError> {
    ensure(
        !config.trim().is_empty(),
        "spec.config is empty; files on the nodes are not read",
    )?;
    let mut root: Map<String, Value> = serde_json::from_str(config)?;
    let list = root
        .remove("plugins")
        .unwrap_or_else(|| vec![Value::Object(root)].into());
    let list: Vec<Map<String, Value>> = serde_json::from_value(list)?;

    // Every interface has source-based routing, which is what `sbr` adds.
    let types = Vec::from_iter(list.iter().map(type_of));
    let is_supported = matches!(types.as_slice(), ["macvlan", rest @ ..] if rest.iter().all(|plugin| ["tuning", "sbr"].contains(plugin)));
    ensure(
        is_supported,
        format!("it has the types {types:?}; use macvlan, and after it only tuning and sbr"),
    )?;
    Ok(serde_json::from_value(without_inert_fields(
        list.into_iter().flatten(),
    ))?)
}

// === impl Attachment ===

impl Attachment {
    /// Combines a selection with the `config` of its definition. `default_mac` applies if neither has a MAC address.
    pub fn new(
        selection: &Selection,
        config: &str,
        default_mac: [u8; 6],
    ) -> Result<Self, ConfigError> {
        let plugins = parse_plugins(config)?;
        let is_own = |name: &String| name.starts_with("net.") && !name.contains('/');
        ensure(
            plugins.sysctl.keys().all(is_own),
            "the names in sysctl must have the form net.A.B",
        )?;

        let kind = type_of(&plugins.ipam).to_owned();
        let is_supported = ["", "static", "dhcp"].contains(&kind.as_str());
        ensure(
            is_supported,
            format!("ipam has the type {kind}; use static or dhcp"),
        )?;
        let ipam: Ipam = serde_json::from_value(without_inert_fields(plugins.ipam))?;

        // The addresses of the pod replace the addresses of the definition.
        let mut addresses = Vec::new();
        if selection.ips.is_empty() {
            for entry in &ipam.addresses {
                addresses.push(parse_address(&entry.address)?);
            }
        } else {
            for text in &selection.ips {
                addresses.push(parse_address(text)?);
            }
        }
        ensure(
            kind != "static" || !addresses.is_empty(),
            "ipam is static; set its addresses, or the pod's ips",
        )?;
        ensure(
            kind == "static" || addresses.is_empty(),
            "a fixed address needs ipam of the type static",
        )?;

        // The default route stays on eth0, so another one only names the router.
        let (defaults, routes): (Vec<Route>, _) = ipam
            .routes
            .iter()
            .partition(|route| route.dst.prefix_len() == 0);
        let gateways = defaults
            .iter()
            .map(|route| route.gw)
            .chain(ipam.addresses.iter().map(|address| address.gateway));
        Ok(Self {
            network: format!("{}/{}", selection.namespace, selection.name),
            interface: selection.interface.clone(),
            parent: plugins.master,
            mode: plugins.mode,
            mtu: plugins.mtu,
            mac: selection
                .mac
                .as_deref()
                .or(plugins.mac.as_deref())
                .map_or(Ok(default_mac), parse_mac)?,
            is_dhcp: kind == "dhcp",
            addresses,
            gateways: gateways.flatten().chain(ipam.gateway).collect(),
            routes,
            sysctls: plugins.sysctl,
            lease_file: PathBuf::new(),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const DERIVED: [u8; 6] = [2, 0, 0, 0, 0, 9];

    fn attach(annotation: &str, config: &Value) -> Result<Attachment, ConfigError> {
        Attachment::new(&selections(annotation)?[0], &config.to_string(), DERIVED)
    }

    #[test]
    fn both_forms_of_the_annotation_mean_the_same() {
        let long = r#"[{"name": "a"}, {"name": "b", "namespace": "home", "interface": "lan0"}]"#;
        let short = selections("a, home/b@lan0").unwrap();
        assert_eq!(short, selections(long).unwrap());
        assert_eq!(short[0].interface, "net1");
        assert!(selections(" ").unwrap().is_empty());
    }

    #[test]
    fn pod_replaces_the_addresses_of_its_definition() {
        let routes = json!([{"dst": "0.0.0.0/0"}, {"dst": "10.8.0.0/24", "gw": "192.0.2.2"}]);
        let ipam = json!({"type": "static", "addresses": [{"address": "192.0.2.5/24", "gateway": "192.0.2.1"}],
            "routes": routes, "dns": {}});
        let config = json!({"cniVersion": "0.3.1", "name": "lan", "plugins": [
            {"type": "macvlan", "master": "eth1", "mode": "vepa", "capabilities": {"ips": true}, "ipam": ipam},
            {"type": "tuning", "capabilities": {"mac": true}, "mtu": 1400},
            {"type": "sbr"},
        ]});

        let plain = attach("lan", &config).unwrap();
        assert_eq!(
            (plain.parent.as_str(), plain.mode, plain.mtu),
            ("eth1", Mode::Vepa, 1400)
        );
        assert_eq!(plain.mac, DERIVED);
        assert_eq!(
            json!([plain.addresses, plain.gateways]),
            json!([["192.0.2.5/24"], ["192.0.2.1"]])
        );
        assert_eq!(json!(plain.routes), json!([routes[1]]));

        let own = attach(
            r#"[{"name": "lan", "mac": "02:AB:00:00:00:01", "ips": ["192.0.2.6/24"]}]"#,
            &config,
        );
        let own = own.unwrap();
        assert_eq!(format_mac(own.mac), "02:ab:00:00:00:01");
        assert_eq!(
            json!([own.addresses, own.gateways]),
            json!([["192.0.2.6/24"], ["192.0.2.1"]])
        );
    }

    #[test]
    fn what_is_not_obeyed_is_refused() {
        for (annotation, fields, expected) in [
            ("a", json!({"type": "ipvlan"}), "ipvlan"),
            (
                "a",
                json!({"plugins": [{"type": "macvlan"}, {"type": "firewall"}]}),
                "firewall",
            ),
            ("a", json!({"mode": "passthru"}), "passthru"),
            ("a", json!({"vlan": 3}), "vlan"),
            ("a", json!({"sysctl": {"kernel.panic": "1"}}), "net.A.B"),
            (
                "a",
                json!({"ipam": {"type": "host-local", "subnet": "192.0.2.0/24"}}),
                "host-local",
            ),
            (
                "a",
                json!({"ipam": {"type": "static"}}),
                "set its addresses",
            ),
            ("a@eth0", json!({}), "unused name"),
            ("a@net%d", json!({}), "letters or digits"),
            ("a@net2,b", json!({}), "unused name"),
            (
                r#"[{"name": "a", "default-route": ["192.0.2.1"]}]"#,
                json!({}),
                "default-route",
            ),
            (
                r#"[{"name": "a", "mac": "01:00:5e:00:00:01"}]"#,
                json!({}),
                "unicast",
            ),
            (
                r#"[{"name": "a", "ips": ["192.0.2.5"]}]"#,
                json!({}),
                "prefix length",
            ),
            (
                r#"[{"name": "a", "ips": ["192.0.2.5/24"]}]"#,
                json!({}),
                "type static",
            ),
        ] {
            let mut config = json!({"type": "macvlan", "ipam": {"type": "dhcp"}});
            assert!(attach("a", &config).unwrap().is_dhcp);
            config
                .as_object_mut()
                .unwrap()
                .extend(fields.as_object().unwrap().clone());
            let error = attach(annotation, &config).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
