//! How ResourceQuotas count the objects of a kind. Each kind declares this; [`crate::quota`] applies it.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde_json::Value;

use crate::quantity::{Quantity, QuantityFormat};

pub(crate) mod devices;
pub(crate) mod pod;
pub(crate) mod scope;

use scope::QuotaScope;

/// Quantities by quota resource name, such as `pods`, `requests.cpu` or `count/deployments.apps`.
pub type ResourceList = BTreeMap<String, Quantity>;

/// How quotas count the objects of a kind.
#[derive(Debug)]
pub enum QuotaUsage {
    /// Not at all.
    Uncounted,
    /// Only as `count/RESOURCE`, such as `count/deployments.apps`.
    Count,
    /// Also by the plural name, such as `secrets`.
    Name,
    /// Also by names and amounts of its own.
    Measured(MeasuredUsage),
}

/// Usage that depends on the content of an object.
#[derive(Debug)]
pub struct MeasuredUsage {
    /// Whether objects count towards the quota resource with this name.
    pub counts_as: fn(&str) -> bool,
    /// Adds the usage of an object at a time.
    pub add: fn(&Value, Timestamp, &mut ResourceList),
    /// Whether an object is in a scope.
    pub is_in_scope: fn(&QuotaScope, &Value) -> bool,
}

/// Converts a number of objects.
pub(crate) fn quantity_of(value: usize) -> Quantity {
    Quantity::from_value(
        i64::try_from(value).unwrap_or(i64::MAX),
        QuantityFormat::DecimalSi,
    )
}
