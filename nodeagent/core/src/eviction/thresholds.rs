//! Eviction signals, and their thresholds in the syntax of the kubelet's flag `--eviction-hard`.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use api::quantity::{Quantity, QuantityFormat};

use crate::disk_thresholds;

/// Resource of a node that can run out. Resources are reclaimed in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::Display, strum::EnumString)]
pub enum Signal {
    /// Available memory, in bytes.
    #[strum(serialize = "memory.available")]
    MemoryAvailable,
    /// Free space of the file system with the node's data, in bytes.
    #[strum(serialize = "nodefs.available")]
    NodeFsAvailable,
    /// Free inodes of that file system.
    #[strum(serialize = "nodefs.inodesFree")]
    NodeFsInodesFree,
    /// Number of processes and threads that can still be started.
    #[strum(serialize = "pid.available")]
    PidAvailable,
}

/// Condition of a node that has run out of a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodePressure {
    /// `MemoryPressure`
    Memory,
    /// `DiskPressure`
    Disk,
    /// `PIDPressure`
    Pid,
}

/// Thresholds that differ from the defaults, such as `memory.available<500Mi,nodefs.available<10%`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Thresholds(BTreeMap<Signal, Threshold>);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Threshold {
    Amount(u64),
    Percent(f64),
}

/// Error of parsing [`Thresholds`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ThresholdsError {
    /// An item has no `<`, or the text before it is no signal.
    #[error(
        "{0:?} must begin with memory.available, nodefs.available, nodefs.inodesFree or \
         pid.available, followed by <"
    )]
    Signal(String),
    /// The text after `<` is invalid.
    #[error("{0:?} must be a quantity such as 500Mi, or a percentage below 100%")]
    Amount(String),
}

// === impl Signal ===

impl Signal {
    /// Returns the name of the resource in requests and messages.
    pub fn resource(self) -> &'static str {
        match self {
            Self::MemoryAvailable => "memory",
            Self::NodeFsAvailable => "ephemeral-storage",
            Self::NodeFsInodesFree => "inodes",
            Self::PidAvailable => "pids",
        }
    }

    /// Returns the condition of a node on which the threshold of this signal is met.
    pub fn pressure(self) -> NodePressure {
        match self {
            Self::MemoryAvailable => NodePressure::Memory,
            Self::NodeFsAvailable | Self::NodeFsInodesFree => NodePressure::Disk,
            Self::PidAvailable => NodePressure::Pid,
        }
    }

    /// Converts an amount of the resource for messages.
    pub(super) fn quantity(self, amount: u64) -> Quantity {
        let format = match self {
            Self::MemoryAvailable | Self::NodeFsAvailable => QuantityFormat::BinarySi,
            Self::NodeFsInodesFree | Self::PidAvailable => QuantityFormat::DecimalSi,
        };
        Quantity::from_value(i64::try_from(amount).unwrap_or(i64::MAX), format)
    }

    fn default_threshold(self, capacity: u64) -> u64 {
        match self {
            Self::MemoryAvailable => 100 << 20,
            Self::NodeFsAvailable => disk_thresholds::eviction(capacity),
            Self::NodeFsInodesFree => capacity / 20,
            // The runtime limits all containers together to 90%, so evictions must begin before
            // that.
            Self::PidAvailable => capacity / 100 * 15,
        }
    }
}

// === impl NodePressure ===

impl NodePressure {
    /// Returns the `type` of the condition.
    pub fn condition_type(self) -> &'static str {
        match self {
            Self::Memory => "MemoryPressure",
            Self::Disk => "DiskPressure",
            Self::Pid => "PIDPressure",
        }
    }
}

// === impl Thresholds ===

impl Thresholds {
    /// Returns the amount of a resource that must stay available.
    pub fn amount(&self, signal: Signal, capacity: u64) -> u64 {
        match self.0.get(&signal) {
            Some(Threshold::Amount(amount)) => *amount,
            Some(Threshold::Percent(percent)) => (capacity as f64 * percent / 100.0) as u64,
            None => signal.default_threshold(capacity),
        }
    }
}

impl FromStr for Thresholds {
    type Err = ThresholdsError;

    fn from_str(text: &str) -> Result<Self, ThresholdsError> {
        let mut thresholds = BTreeMap::new();
        for item in text.split(',').filter(|item| !item.is_empty()) {
            let unknown = || ThresholdsError::Signal(item.to_owned());
            let (name, amount) = item.split_once('<').ok_or_else(unknown)?;
            let signal = name.trim().parse::<Signal>().map_err(|_| unknown())?;
            let threshold = parse_threshold(amount.trim())
                .ok_or_else(|| ThresholdsError::Amount(amount.to_owned()))?;
            thresholds.insert(signal, threshold);
        }
        Ok(Self(thresholds))
    }
}

impl fmt::Display for Thresholds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let format_item = |(signal, threshold): (&Signal, &Threshold)| match threshold {
            Threshold::Amount(amount) => format!("{signal}<{}", signal.quantity(*amount)),
            Threshold::Percent(percent) => format!("{signal}<{percent}%"),
        };
        f.write_str(&self.0.iter().map(format_item).collect::<Vec<_>>().join(","))
    }
}

fn parse_threshold(text: &str) -> Option<Threshold> {
    if let Some(number) = text.strip_suffix('%') {
        let percent: f64 = number.parse().ok()?;
        if !(0.0..100.0).contains(&percent) {
            return None;
        }
        return Some(Threshold::Percent(percent));
    }

    let quantity: Quantity = text.parse().ok()?;
    let amount = u64::try_from(quantity.value()).ok()?;
    Some(Threshold::Amount(amount))
}
