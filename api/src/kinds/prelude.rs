//! Everything that the files of [`crate::kinds`] use.

pub(crate) use jiff::Timestamp;
pub(crate) use serde_json::{Value, json};

pub(crate) use crate::checks::immutable::{check_same, forbid_changes};
pub(crate) use crate::checks::{
    ErrorList, Field, FieldPath, NOT_A_CIDR, endpoints, labels, pod_spec, pod_warnings, scheduling,
};
pub(crate) use crate::columns::{Column, cell};
pub(crate) use crate::field_error::{ErrorKind, FieldError};
pub(crate) use crate::json::JsonObject;
pub(crate) use crate::json::fields::{
    child, each, entries, existing_child, is_set, items, object_in, restore_field, set_default,
    set_default_if_zero, text, text_in,
};
pub(crate) use crate::kind::{
    Access, Action, Allocation, CreateContext, Deletion, Generation, Kind, Names, PROXY_VERBS,
    ResourceScope, ResourceVerb, SCALE, STATUS, STATUS_ONLY, SelectableField, ServedVersion,
    Subresource, WORKLOAD_STATUS,
};
pub(crate) use crate::names;
pub(crate) use crate::pod_defaults;
pub(crate) use crate::quantity::Quantity;
pub(crate) use crate::quota_usage::{MeasuredUsage, QuotaUsage, ResourceList, quantity_of};
pub(crate) use crate::selector::LabelSelector;
pub(crate) use crate::{cidr, time, webhook_client, work};
