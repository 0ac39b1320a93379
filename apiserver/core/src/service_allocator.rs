//! Allocation of cluster IPs and node ports for services.
//!
//! Each allocated address or port has a claim key, which is written in the same transaction as the
//! service. Each address also has an IPAddress object, which is created and deleted with the claim.
//! Addresses come from the configured range of their family, and from the ServiceCIDRs that are
//! ready.

mod ip_families;

use std::collections::BTreeSet;
use std::net::IpAddr;

use api::component::{condition, service_cidr};
use api::field_error::FieldError;
use api::json::fields::items;
use api::registry::ResourceRegistry;
use api::status::Status;
use formats::cidr::{IpFamily, IpNet};
use jiff::Timestamp;
use serde_json::{Map, Value, json};
use store_core::{Compare, Condition, Op, Txn, Value as Stored};

use self::ip_families::FamilyFields;
use crate::errors::ApiError;
use crate::id_generator::IdGenerator;
use crate::object::{self, meta};
use crate::request_context::RequestContext;
use crate::{storage_keys, system_objects};

/// Number of random attempts before all candidates are searched.
const RANDOM_TRIES: usize = 16;
/// Maximum number of addresses of a range among which a free one is searched. An IPv6 range can
/// have far more.
const MAX_CANDIDATES: usize = u32::MAX as usize;
/// Prefix of the keys of ServiceCIDRs.
const SERVICE_CIDRS: &[u8] = b"/networking.k8s.io/servicecidrs/";

/// The service that owns a claim. The value of the claim is `NAMESPACE/NAME`.
#[derive(Clone, Copy, Debug, derive_more::Display)]
#[display("{namespace}/{name}")]
pub(crate) struct ServiceRef<'a> {
    pub namespace: &'a str,
    pub name: &'a str,
}

/// Range from which new addresses can be allocated.
struct ServiceRange {
    cidr: IpNet,
    /// Precondition that its ServiceCIDR is not deleted in the meantime. The configured range needs
    /// none.
    unchanged: Option<Compare>,
}

/// Why a cluster IP cannot be allocated, in the wording of Kubernetes.
#[derive(Debug, thiserror::Error)]
enum AddressError {
    #[error("failed to allocate IP: not an {0} address")]
    WrongFamily(IpFamily),
    #[error(
        "failed to allocate IP {address}: the provided IP is not in the valid range. The range of \
         valid IPs is {ranges}"
    )]
    OutOfRange { address: IpAddr, ranges: String },
    #[error("failed to allocate IP {0}: provided IP is already allocated")]
    InUse(IpAddr),
    #[error("failed to allocate a serviceIP: range is full")]
    Exhausted,
}

/// Returns the configured range of a family, followed by the ranges of the ready ServiceCIDRs. The
/// ServiceCIDRs are parsed only if the caller iterates that far.
fn ranges(call: &RequestContext<'_>, family: IpFamily) -> impl Iterator<Item = ServiceRange> {
    let configured = family.first(&call.state.config.service_cidrs);
    let snapshot = call.state.snapshot;
    let additional = snapshot
        .prefix(SERVICE_CIDRS)
        .filter_map(move |(key, entry)| {
            let stored =
                object::parse(&entry.value()).filter(|stored| !object::is_terminating(stored))?;
            let ready =
                condition::find(items(&stored["status"]["conditions"]), service_cidr::READY)?;
            let cidrs = items(&stored["spec"]["cidrs"])
                .iter()
                .filter_map(Value::as_str);
            let cidr = family.first(&service_cidr::ranges(cidrs))?;
            if ready["status"] != "True" || Some(cidr) == configured {
                return None;
            }

            let unchanged = Some(Compare {
                key: key.clone(),
                expect: Condition::Revision(entry.mod_revision),
            });
            Some(ServiceRange { cidr, unchanged })
        });

    configured
        .map(|cidr| ServiceRange {
            cidr,
            unchanged: None,
        })
        .into_iter()
        .chain(additional)
}

/// Returns the number of addresses that Services can have: all but the first, and in IPv4 the
/// broadcast address.
fn host_count(range: IpNet) -> u128 {
    let broadcast_addresses = u128::from(IpFamily::V4.has(range));
    formats::cidr::last_offset(range).saturating_sub(broadcast_addresses)
}

// === impl ServiceRef ===

impl<'a> ServiceRef<'a> {
    fn from_service(service: &'a Value) -> ServiceRef<'a> {
        ServiceRef {
            namespace: meta(service, "namespace"),
            name: meta(service, "name"),
        }
    }

    pub fn parse(claim: &'a str) -> Option<ServiceRef<'a>> {
        let (namespace, name) = claim.split_once('/')?;
        Some(ServiceRef { namespace, name })
    }
}

/// Releases all addresses and ports of a service.
pub(crate) fn release(service: &Value, txn: &mut Txn) {
    release_claims(claims_of(service), txn);
}

fn release_claims(claims: BTreeSet<String>, txn: &mut Txn) {
    for claim in claims {
        let ip_address =
            storage_keys::service_ip_of(claim.as_bytes()).map(storage_keys::ip_address);
        txn.ops.push(Op::Delete { key: claim.into() });
        if let Some(key) = ip_address {
            txn.ops.push(Op::Delete { key });
        }
    }
}

/// Returns the claim keys of a service.
fn claims_of(service: &Value) -> BTreeSet<String> {
    let spec = &service["spec"];
    let key = |bytes: bytes::Bytes| String::from_utf8_lossy(&bytes).into_owned();
    let addresses = items(&spec["clusterIPs"])
        .iter()
        .chain([&spec["clusterIP"]]);
    let addresses = addresses.filter_map(|address| address.as_str()?.parse().ok());
    let mut claims: BTreeSet<String> = addresses
        .map(|address| key(address_claim(address)))
        .collect();

    claims.extend(
        node_ports(spec)
            .chain(health_check_port(spec))
            .map(|port| key(storage_keys::node_port(port))),
    );
    claims
}

fn node_ports(spec: &Value) -> impl Iterator<Item = u16> {
    let ports = items(&spec["ports"])
        .iter()
        .filter_map(|port| port["nodePort"].as_u64());
    ports.filter(|port| *port > 0).map(|port| port as u16)
}

fn health_check_port(spec: &Value) -> Option<u16> {
    spec["healthCheckNodePort"]
        .as_u64()
        .and_then(|port| u16::try_from(port).ok())
        .filter(|port| *port > 0)
}

/// Returns the claim key of an address. It has the canonical form, because an IPv6 address has many
/// spellings.
fn address_claim(address: IpAddr) -> bytes::Bytes {
    storage_keys::service_ip(&address.to_string())
}

fn service_type(service: &Value) -> &str {
    service["spec"]["type"].as_str().unwrap_or("ClusterIP")
}

fn needs_node_ports(service: &Value) -> bool {
    match service_type(service) {
        "NodePort" => true,
        "LoadBalancer" => service["spec"]["allocateLoadBalancerNodePorts"] != false,
        _ => false,
    }
}

/// Allocates the addresses and ports of a new or changed service, and releases the claims that only
/// `old` needs.
pub(crate) fn allocate(
    call: &RequestContext<'_>,
    ids: &mut IdGenerator<'_>,
    service: &mut Value,
    old: Option<&Value>,
    txn: &mut Txn,
) -> Result<(), ApiError> {
    let held = old.map(claims_of).unwrap_or_default();
    let owner = ServiceRef::from_service(service).to_string();
    let mut claims = ServiceAllocation {
        call,
        held,
        owner,
        txn,
        taken: BTreeSet::new(),
        errors: Vec::new(),
    };

    let malformed = api::kinds::ip_family_errors(&service["spec"]);
    if service_type(service) == "ExternalName" {
        remove_addresses(object::object_field_mut(service, "spec"));
    } else if !malformed.is_empty() {
        claims.errors = malformed;
    } else {
        let old_spec = old.map_or(&Value::Null, |old| &old["spec"]);
        let families = call.state.config.families();
        let fields = ip_families::resolve(&service["spec"], old_spec, &families);
        match fields.and_then(|fields| claims.allocate_addresses(ids, fields)) {
            Ok(fields) => fields.write(object::object_field_mut(service, "spec")),
            Err(error) => claims.errors.push(error),
        }
    }

    if needs_node_ports(service) {
        claims.allocate_node_ports(ids, service);
    } else if let Some(old) = old.filter(|old| needs_node_ports(old)) {
        remove_node_ports(object::object_field_mut(service, "spec"), old);
    }
    if service_type(service) == "LoadBalancer"
        && service["spec"]["externalTrafficPolicy"] == "Local"
    {
        claims.allocate_health_check_port(ids, service);
    }

    if !claims.errors.is_empty() {
        return Err(Status::invalid("", "Service", meta(service, "name"), &claims.errors).into());
    }

    let mut unused = claims.held;
    if !unused.is_empty() {
        let used = claims_of(service);
        unused.retain(|claim| !used.contains(claim));
    }
    release_claims(unused, txn);
    Ok(())
}

fn remove_addresses(spec: &mut Map<String, Value>) {
    for field in [
        "clusterIP",
        "clusterIPs",
        "ipFamilies",
        "ipFamilyPolicy",
        "internalTrafficPolicy",
    ] {
        spec.remove(field);
    }
}

/// Removes the node ports of a service that needs none any more. Ports that the request sets itself
/// stay.
fn remove_node_ports(spec: &mut Map<String, Value>, old: &Value) {
    let held: BTreeSet<u64> = node_ports(&old["spec"]).map(u64::from).collect();
    if let Some(Value::Array(ports)) = spec.get_mut("ports") {
        for port in ports.iter_mut().filter_map(Value::as_object_mut) {
            if port
                .get("nodePort")
                .and_then(Value::as_u64)
                .is_some_and(|number| held.contains(&number))
            {
                port.remove("nodePort");
            }
        }
    }
}

/// An allocation in progress.
struct ServiceAllocation<'c, 'w> {
    call: &'c RequestContext<'w>,
    /// Keys of the claims that the stored service already has.
    held: BTreeSet<String>,
    /// Value of new claims: `NAMESPACE/NAME` of the service.
    owner: String,
    txn: &'c mut Txn,
    /// Keys of the claims that this allocation has used so far.
    taken: BTreeSet<String>,
    errors: Vec<FieldError>,
}

// === impl ServiceAllocation ===

impl ServiceAllocation<'_, '_> {
    /// Whether this service may use a claim: no other service has it, and this allocation has not
    /// used it yet.
    fn is_free(&self, key: &[u8]) -> bool {
        let text = String::from_utf8_lossy(key);
        !self.taken.contains(&*text)
            && (self.held.contains(&*text) || self.call.state.snapshot.get(key).is_none())
    }

    /// Adds a claim to the transaction, unless the service has it already.
    fn claim(&mut self, key: bytes::Bytes) {
        let text = String::from_utf8_lossy(&key).into_owned();
        if !self.held.contains(&text) {
            self.txn.compares.push(Compare {
                key: key.clone(),
                expect: Condition::Absent,
            });
            let value = Stored::plain(self.owner.clone());
            self.txn.ops.push(Op::Put {
                key,
                value,
                expires_at_ms: None,
            });
        }
        self.taken.insert(text);
    }

    /// Claims the requested cluster IPs, and allocates one for each other family.
    fn allocate_addresses(
        &mut self,
        ids: &mut IdGenerator<'_>,
        mut fields: FamilyFields,
    ) -> Result<FamilyFields, FieldError> {
        if fields.is_headless() {
            return Ok(fields);
        }

        let requested = fields.cluster_ips.clone();
        for (index, family) in fields.families.iter().copied().enumerate() {
            let address = match requested.get(index) {
                Some(text) => self.check_requested_address(text, family),
                None => self.find_free_address(ids, family),
            };
            let address = address.map_err(|error| {
                FieldError::invalid("spec.clusterIPs", json!(requested), error.to_string())
            })?;
            if index >= requested.len() {
                fields.cluster_ips.push(address.to_string());
            }

            // Only a new claim needs a new IPAddress object.
            let op_count = self.txn.ops.len();
            self.claim(address_claim(address));
            if self.txn.ops.len() > op_count
                && let Some(owner) = ServiceRef::parse(&self.owner)
            {
                self.txn.ops.extend(ip_address(
                    &address.to_string(),
                    &owner,
                    &ids.uid(),
                    self.call.now,
                ));
            }
        }
        Ok(fields)
    }

    fn check_requested_address(
        &mut self,
        text: &str,
        family: IpFamily,
    ) -> Result<IpAddr, AddressError> {
        let address = match text.parse::<IpAddr>() {
            Ok(address) if family.has(address) => address,
            _ => return Err(AddressError::WrongFamily(family)),
        };

        let key = address_claim(address);
        // A Service keeps its address while the range is being deleted.
        if !self.held.contains(&*String::from_utf8_lossy(&key)) {
            let is_host = |cidr| {
                formats::cidr::offset(cidr, address)
                    .is_some_and(|offset| (1..=host_count(cidr)).contains(&offset))
            };
            let Some(range) = ranges(self.call, family).find(|range| is_host(range.cidr)) else {
                let valid: Vec<String> = ranges(self.call, family)
                    .map(|range| range.cidr.to_string())
                    .collect();
                return Err(AddressError::OutOfRange {
                    address,
                    ranges: valid.join(", "),
                });
            };
            self.txn.compares.extend(range.unchanged);
        }

        if !self.is_free(&key) {
            return Err(AddressError::InUse(address));
        }
        Ok(address)
    }

    /// Returns a free address of the first range that has one.
    fn find_free_address(
        &mut self,
        ids: &mut IdGenerator<'_>,
        family: IpFamily,
    ) -> Result<IpAddr, AddressError> {
        for range in ranges(self.call, family) {
            if let Some(address) = self.find_free_address_in(range.cidr, ids) {
                self.txn.compares.extend(range.unchanged);
                return Ok(address);
            }
        }
        Err(AddressError::Exhausted)
    }

    /// Returns a free address. The lower part of the range is used last, because users choose their
    /// addresses there.
    fn find_free_address_in(&self, range: IpNet, ids: &mut IdGenerator<'_>) -> Option<IpAddr> {
        let usable = host_count(range).min(MAX_CANDIDATES as u128) as usize;
        // The size of this static band follows KEP-3070.
        let static_band = (usable / 16).clamp(16, 256).min(usable);
        let address_if_free = |index: usize| {
            formats::cidr::nth(range, index as u128 + 1)
                .filter(|address| self.is_free(&address_claim(*address)))
        };

        if static_band < usable {
            for _ in 0..RANDOM_TRIES {
                let index = static_band + ids.random_below(usable - static_band);
                if let Some(address) = address_if_free(index) {
                    return Some(address);
                }
            }
        }
        (static_band..usable)
            .chain(0..static_band)
            .find_map(address_if_free)
    }

    /// Claims the requested node ports, and allocates a node port for each other port of the
    /// service.
    fn allocate_node_ports(&mut self, ids: &mut IdGenerator<'_>, service: &mut Value) {
        let (first, last) = self.call.state.config.node_ports;
        let Some(Value::Array(ports)) = object::object_field_mut(service, "spec").get_mut("ports")
        else {
            return;
        };

        // Claim the requested ports before allocating others. Ports with the same number but
        // different protocols share one claim.
        let mut seen: BTreeSet<(u64, String)> = BTreeSet::new();
        for (index, port) in ports.iter().enumerate() {
            let Some(number) = port["nodePort"].as_u64().filter(|number| *number > 0) else {
                continue;
            };
            let path = format!("spec.ports[{index}].nodePort");
            let protocol = port["protocol"].as_str().unwrap_or("TCP").to_owned();
            let shares_claim = seen.iter().any(|(seen_number, seen_protocol)| {
                *seen_number == number && *seen_protocol != protocol
            });
            seen.insert((number, protocol));

            if number < u64::from(first) || number > u64::from(last) {
                let why = format!(
                    "provided port is not in the valid range. The range of valid ports is \
                     {first}-{last}"
                );
                self.errors.push(FieldError::invalid(path, number, why));
            } else if shares_claim {
                continue;
            } else if self.is_free(&storage_keys::node_port(number as u16)) {
                self.claim(storage_keys::node_port(number as u16));
            } else {
                self.errors.push(FieldError::invalid(
                    path,
                    number,
                    "provided port is already allocated",
                ));
            }
        }

        for (index, port) in ports.iter_mut().enumerate() {
            if port["nodePort"].as_u64().unwrap_or(0) > 0 {
                continue;
            }
            match self.find_free_port(ids) {
                Some(number) => {
                    self.claim(storage_keys::node_port(number));
                    port["nodePort"] = number.into();
                }
                None => {
                    let path = format!("spec.ports[{index}].nodePort");
                    self.errors.push(FieldError::invalid(
                        path,
                        0,
                        "failed to allocate a nodePort: range is full",
                    ));
                }
            }
        }
    }

    /// Allocates `healthCheckNodePort`, or claims the requested one.
    fn allocate_health_check_port(&mut self, ids: &mut IdGenerator<'_>, service: &mut Value) {
        let (first, last) = self.call.state.config.node_ports;
        let requested = health_check_port(&service["spec"]);
        let port = match requested {
            None => self
                .find_free_port(ids)
                .ok_or("failed to allocate a HealthCheck NodePort: range is full"),
            Some(port) if !(first..=last).contains(&port) => {
                Err("provided port is not in the valid range")
            }
            Some(port) if self.is_free(&storage_keys::node_port(port)) => Ok(port),
            Some(_) => Err("provided port is already allocated"),
        };

        match port {
            Ok(port) => {
                self.claim(storage_keys::node_port(port));
                object::object_field_mut(service, "spec")
                    .insert("healthCheckNodePort".into(), port.into());
            }
            Err(why) => {
                self.errors.push(FieldError::invalid(
                    "spec.healthCheckNodePort",
                    requested.unwrap_or(0),
                    why,
                ));
            }
        }
    }

    fn find_free_port(&self, ids: &mut IdGenerator<'_>) -> Option<u16> {
        let (first, last) = self.call.state.config.node_ports;
        let is_free = |port: &u16| self.is_free(&storage_keys::node_port(*port));
        let size = usize::from(last.saturating_sub(first)) + 1;
        // The lowest ports are used last, because users choose their ports there.
        let static_band = (size / 32).clamp(16, 128).min(size.saturating_sub(1));

        for _ in 0..RANDOM_TRIES {
            let offset = static_band + ids.random_below(size - static_band);
            let port = first + offset as u16;
            if is_free(&port) {
                return Some(port);
            }
        }
        (first..=last).rev().find(is_free)
    }
}

/// Returns the operation that creates the IPAddress of a service.
pub(crate) fn ip_address(
    address: &str,
    owner: &ServiceRef<'_>,
    uid: &str,
    now: Timestamp,
) -> Option<Op> {
    let resource = ResourceRegistry::builtin().by_type("networking.k8s.io/v1", "IPAddress")?;
    let family = IpFamily::of(address.parse::<IpAddr>().ok()?);
    let object = serde_json::json!({
        "metadata": {"name": address, "labels": {
            "ipaddress.kubernetes.io/ip-family": family.name(),
            "ipaddress.kubernetes.io/managed-by": "ipallocator.k8s.io",
        }},
        "spec": {"parentRef":
            {"resource": "services", "namespace": owner.namespace, "name": owner.name}},
    });
    Some(system_objects::put_object(resource, object, uid, now))
}
