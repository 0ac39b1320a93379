//! ResourceQuota: the usage of objects, and which quotas count them.
//!
//! The API server uses this on each write, to add the usage of the object. The quota controller uses it to recalculate
//! the total usage of a namespace.

use jiff::Timestamp;
use serde_json::{Map, Value};

use crate::kinds;
use crate::quota_usage::{QuotaUsage, quantity_of, scope};

pub use crate::quota_usage::ResourceList;
pub use crate::quota_usage::devices::add_extended_resources;
pub use crate::quota_usage::pod::{counted_until, missing_requests};
pub use crate::quota_usage::scope::QuotaScope;

/// Group and plural of a resource, which quotas use to identify it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotaResource<'a> {
    /// API group.
    pub group: &'a str,
    /// Plural name.
    pub plural: &'a str,
}

/// Enforced state of a ResourceQuota.
#[derive(Clone, Debug, PartialEq)]
pub struct Quota {
    /// Name of the ResourceQuota.
    pub name: String,
    /// Enforced limits: `status.hard`.
    pub hard: ResourceList,
    /// Current usage: `status.used`.
    pub used: ResourceList,
    /// Scopes. The quota counts an object only if all scopes match.
    pub scopes: Vec<QuotaScope>,
}

// === impl QuotaResource ===

impl QuotaResource<'_> {
    fn usage_rules(self) -> &'static QuotaUsage {
        kinds::find(self.group, self.plural).map_or(&QuotaUsage::Count, |kind| &kind.quota)
    }

    /// Whether quotas count the objects of this resource.
    pub fn is_counted(self) -> bool {
        !matches!(self.usage_rules(), QuotaUsage::Uncounted)
    }

    /// Returns the name of the object count quota, such as `count/deployments.apps`.
    pub fn count(self) -> String {
        match self.group {
            "" => format!("count/{}", self.plural),
            group => format!("count/{}.{group}", self.plural),
        }
    }

    /// Whether objects of this resource count towards the quota resource `name`.
    pub fn counts_as(self, name: &str) -> bool {
        if name.strip_prefix("count/").is_some() {
            return name == self.count();
        }
        match self.usage_rules() {
            QuotaUsage::Uncounted | QuotaUsage::Count => false,
            QuotaUsage::Name => name == self.plural,
            QuotaUsage::Measured(usage) => (usage.counts_as)(name),
        }
    }

    /// Returns the usage of an object of this resource.
    pub fn usage(self, object: &Value, now: Timestamp) -> ResourceList {
        let mut usage = ResourceList::from([(self.count(), quantity_of(1))]);
        match self.usage_rules() {
            QuotaUsage::Uncounted | QuotaUsage::Count => {}
            QuotaUsage::Name => drop(usage.insert(self.plural.to_owned(), quantity_of(1))),
            QuotaUsage::Measured(measured) => (measured.add)(object, now, &mut usage),
        }
        usage
    }

    /// Whether an object of this resource is in a scope. Only some kinds have scopes.
    fn is_in_scope(self, scope: &QuotaScope, object: &Value) -> bool {
        match self.usage_rules() {
            QuotaUsage::Measured(usage) => (usage.is_in_scope)(scope, object),
            _ => false,
        }
    }
}

// === impl Quota ===

impl Quota {
    /// Converts a ResourceQuota.
    pub fn of(object: &Value) -> Quota {
        Quota {
            name: object["metadata"]["name"]
                .as_str()
                .unwrap_or_default()
                .to_owned(),
            hard: amounts(&object["status"]["hard"]),
            used: amounts(&object["status"]["used"]),
            scopes: scope::from_spec(&object["spec"]),
        }
    }

    /// Whether the quota counts this object.
    pub fn covers(&self, resource: QuotaResource<'_>, object: &Value) -> bool {
        self.hard.keys().any(|name| resource.counts_as(name))
            && self
                .scopes
                .iter()
                .all(|scope| resource.is_in_scope(scope, object))
    }
}

/// Parses a map of quantities. Skips invalid ones.
pub fn amounts(object: &Value) -> ResourceList {
    let entries = object.as_object().into_iter().flatten();
    entries
        .filter_map(|(name, value)| Some((name.clone(), value.as_str()?.parse().ok()?)))
        .collect()
}

/// Converts quantities to a JSON object.
pub fn document(amounts: &ResourceList) -> Value {
    let entries = amounts
        .iter()
        .map(|(name, amount)| (name.clone(), Value::from(amount.to_string())));
    Value::Object(entries.collect::<Map<_, _>>())
}

/// Adds the quantities of `more` to the quantities of the same name in `to`.
pub fn add(to: &mut ResourceList, more: &ResourceList) {
    for (name, amount) in more {
        *to.entry(name.clone()).or_default() += *amount;
    }
}

/// Formats quantities as Kubernetes does in messages: `cpu=1,pods=2`.
pub fn format_list(amounts: &ResourceList) -> String {
    let parts: Vec<String> = amounts
        .iter()
        .map(|(name, amount)| format!("{name}={amount}"))
        .collect();
    parts.join(",")
}

#[cfg(test)]
mod tests;
