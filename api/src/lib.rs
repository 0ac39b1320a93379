//! Kubernetes API types: resource registry, schemas, defaults, validation, selectors, patches, protobuf and tables.
//!
//! Each layer uses only those before it:
//!
//! 1. Values and their syntax: `json`, `names`, `quantity`, `selector`, `time`, `flag_duration`, `url_encoding`,
//!    `field_error`.
//! 2. `schema`, then `cel`, then the CEL expressions in objects: `validation_rules`, `admission_policy`.
//! 3. Parts from which kinds are defined: `checks`, `columns`, `quota_usage`, `pod_defaults`, `disabled_fields`.
//! 4. `kind` says what a definition contains, and `kinds` has the definitions.
//! 5. `registry` lists the resources, and `crd` adds custom ones.
//! 6. Operations on the objects of any resource: `defaults`, `strategy`, `validation`, `printers`, `quota`,
//!    `managed_fields`, `openapi`.

pub mod admission_policy;
pub mod api_approval;
pub mod cel;
pub mod checks;
pub mod cidr;
pub mod columns;
pub mod component;
pub mod conversion;
pub mod crd;
pub mod cron;
pub mod defaults;
mod disabled_fields;
pub mod field_error;
pub mod flag_duration;
pub mod history;
pub mod int_or_string;
pub mod json;
pub mod json_path;
pub mod kind;
pub mod kinds;
pub mod managed_fields;
pub mod names;
pub mod openapi;
pub mod patch;
mod pod_defaults;
pub mod printers;
pub mod protobuf;
pub mod quantity;
pub mod quota;
pub mod quota_usage;
pub mod rbac;
pub mod registry;
pub mod schema;
pub mod selector;
pub mod status;
pub mod strategy;
pub mod time;
pub mod url_encoding;
pub mod validation;
mod validation_rules;
mod webhook_client;
pub mod work;

pub use names::generate_name;
