//! Durations as Go writes them, and sizes as Docker writes them.
//!
//! Quantities of Kubernetes, such as `500m` or `1Gi`, have another syntax: see `api::quantity`.

mod duration;
mod size;

pub use duration::{
    format_duration, parse_compose_duration, parse_duration, parse_signed_duration,
};
pub use size::{format_size, parse_size};
