//! Notations that many components read: CIDRs, durations, sizes and YAML.

pub mod cidr;
pub mod units;
pub mod yaml;
