//! Decides which IP families a Service has, from `ipFamilyPolicy`, `ipFamilies` and `clusterIPs`
//! (KEP-563).
//!
//! A Service keeps its primary family. It gains or loses the secondary one when its policy changes.

use std::net::IpAddr;

use api::field_error::FieldError;
use api::json::fields::items;
use formats::cidr::IpFamily;
use serde_json::{Map, Value, json};

/// Cluster IP of a headless Service.
const HEADLESS: &str = "None";
const SINGLE_STACK: &str = "SingleStack";
const REQUIRE_DUAL_STACK: &str = "RequireDualStack";

const POLICY: &str = "spec.ipFamilyPolicy";
const CLUSTER_IPS: &str = "spec.clusterIPs";

/// The fields of a Service that concern IP families. Their syntax is valid.
#[derive(Debug)]
pub(super) struct FamilyFields {
    policy: String,
    /// Families, the primary one first.
    pub families: Vec<IpFamily>,
    /// Cluster IPs in the order of the families, as far as they are known.
    pub cluster_ips: Vec<String>,
}

/// Returns the fields of a Service with all its families. `old` is the stored specification, or
/// null. `cluster_families` has the families of the cluster.
pub(super) fn resolve(
    spec: &Value,
    old: &Value,
    cluster_families: &[IpFamily],
) -> Result<FamilyFields, FieldError> {
    let mut new = FamilyFields::from_spec(spec);
    let old = FamilyFields::from_spec(old);

    // The endpoints of a headless Service without a selector are not pods of this cluster, so it
    // can have any family.
    let is_unrestricted =
        new.is_headless() && spec["selector"].as_object().is_none_or(Map::is_empty);
    if new.policy.is_empty() {
        let policy = if is_unrestricted {
            REQUIRE_DUAL_STACK
        } else {
            SINGLE_STACK
        };
        new.policy = policy.to_owned();
    }

    new.apply_policy(&old)?;
    new.add_implied_families(cluster_families)?;
    if !is_unrestricted {
        new.check_configured(cluster_families)?;
    }

    // Fill in the families that the client has left open.
    if new.families.is_empty() {
        new.families.extend(cluster_families.first());
    }
    if let [primary] = new.families[..]
        && new.policy != SINGLE_STACK
        && (is_unrestricted || cluster_families.len() > 1)
    {
        new.families.push(primary.other());
    }

    new.check_unchanged(&old)?;
    Ok(new)
}

// === impl FamilyFields ===

impl FamilyFields {
    fn from_spec(spec: &Value) -> FamilyFields {
        let texts = |field: &str| items(&spec[field]).iter().filter_map(Value::as_str);
        let mut cluster_ips: Vec<String> = texts("clusterIPs").map(str::to_owned).collect();
        if cluster_ips.is_empty()
            && let Some(ip) = spec["clusterIP"].as_str()
            && !ip.is_empty()
        {
            cluster_ips.push(ip.to_owned());
        }

        FamilyFields {
            policy: spec["ipFamilyPolicy"]
                .as_str()
                .unwrap_or_default()
                .to_owned(),
            families: texts("ipFamilies")
                .filter_map(IpFamily::from_name)
                .collect(),
            cluster_ips,
        }
    }

    pub fn is_headless(&self) -> bool {
        self.cluster_ips.first().is_some_and(|ip| ip == HEADLESS)
    }

    /// Writes the fields into the specification.
    pub fn write(&self, spec: &mut Map<String, Value>) {
        spec.insert("clusterIP".into(), json!(self.cluster_ips.first()));
        spec.insert("clusterIPs".into(), json!(self.cluster_ips));
        spec.insert("ipFamilyPolicy".into(), json!(self.policy));
        spec.insert("ipFamilies".into(), self.family_names());
    }

    fn family_names(&self) -> Value {
        self.families.iter().map(|family| family.name()).collect()
    }

    /// Drops the secondary family if the policy has changed to `SingleStack`. Checks that the lists
    /// fit the policy.
    fn apply_policy(&mut self, old: &FamilyFields) -> Result<(), FieldError> {
        let is_single_stack = self.policy == SINGLE_STACK;
        if is_single_stack && self.cluster_ips == old.cluster_ips {
            self.cluster_ips.truncate(1);
        }
        if is_single_stack && self.families == old.families {
            self.families.truncate(1);
        }

        let lists = [
            (
                self.cluster_ips.len(),
                old.cluster_ips.len(),
                "cluster IP",
                "cluster IPs",
            ),
            (
                self.families.len(),
                old.families.len(),
                "IP family",
                "IP families",
            ),
        ];
        for (count, old_count, singular, plural) in lists {
            let detail = if is_single_stack && count > 1 {
                format!(
                    "must be 'RequireDualStack' or 'PreferDualStack' when multiple {plural} are \
                     specified"
                )
            } else if !is_single_stack && (1..old_count).contains(&count) {
                format!("must be 'SingleStack' to release the secondary {singular}")
            } else {
                continue;
            };
            return Err(FieldError::invalid(POLICY, self.policy.as_str(), detail));
        }
        Ok(())
    }

    /// Appends the families of the requested IPs for which `ipFamilies` has no item.
    fn add_implied_families(&mut self, cluster_families: &[IpFamily]) -> Result<(), FieldError> {
        for (index, text) in self
            .cluster_ips
            .iter()
            .enumerate()
            .skip(self.families.len())
        {
            let Ok(family) = text.parse::<IpAddr>().map(IpFamily::of) else {
                break;
            };
            if !cluster_families.contains(&family) {
                let detail = format!("{family} is not configured on this cluster");
                let path = format!("{CLUSTER_IPS}[{index}]");
                return Err(FieldError::invalid(path, json!(self.cluster_ips), detail));
            }
            self.families.push(family);
        }
        Ok(())
    }

    fn check_configured(&self, cluster_families: &[IpFamily]) -> Result<(), FieldError> {
        if self.policy == REQUIRE_DUAL_STACK && cluster_families.len() < 2 {
            let detail = "this cluster is not configured for dual-stack services";
            return Err(FieldError::invalid(POLICY, REQUIRE_DUAL_STACK, detail));
        }

        for (index, family) in self.families.iter().enumerate() {
            if !cluster_families.contains(family) {
                let path = format!("spec.ipFamilies[{index}]");
                return Err(FieldError::invalid(
                    path,
                    family.name(),
                    "not configured on this cluster",
                ));
            }
        }
        Ok(())
    }

    /// Checks that no cluster IP is replaced by another IP. This also keeps their families
    /// unchanged.
    fn check_unchanged(&self, old: &FamilyFields) -> Result<(), FieldError> {
        let changed = self
            .cluster_ips
            .iter()
            .zip(&old.cluster_ips)
            .position(|(new, old)| new != old);
        let Some(index) = changed else { return Ok(()) };

        let path = format!("{CLUSTER_IPS}[{index}]");
        Err(FieldError::invalid(
            path,
            json!(self.cluster_ips),
            "may not change once set",
        ))
    }
}
