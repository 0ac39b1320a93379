//! Resources of a node that pods cannot have: `--system-reserved` and `--kube-reserved`, in the kubelet's syntax.
//! <https://kubernetes.io/docs/tasks/administer-cluster/reserve-compute-resources/>

use std::fmt;
use std::str::FromStr;

use api::quantity::Quantity;
use cri::{CgroupResources, NodeLimits};

use crate::node_status::MachineInfo;
use crate::qos;

/// Names of the resources that can be reserved, in the order of [`Reserved::amounts`].
const NAMES: [&str; 4] = ["cpu", "memory", "ephemeral-storage", "pid"];

/// Reserved amounts, such as `cpu=500m,memory=1Gi`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reserved {
    /// CPU in millicores.
    pub cpu_milli: i64,
    /// Memory in bytes.
    pub memory_bytes: i64,
    /// Ephemeral storage in bytes.
    pub disk_bytes: i64,
    /// Number of processes and threads.
    pub pids: i64,
}

/// Error of parsing [`Reserved`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseReservedError {
    /// An item has no `=`, or the text before it is no resource.
    #[error("{0:?} must begin with cpu, memory, ephemeral-storage or pid, followed by =")]
    Resource(String),
    /// The text after `=` is invalid.
    #[error("{0:?} must be a quantity that is not negative, such as 500m or 1Gi")]
    Amount(String),
}

/// The reservations leave nothing of a resource for pods.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "cannot reserve {resource}: nothing of the node's {capacity} would be left for pods; lower --system-reserved or --kube-reserved"
)]
pub struct ReservationTooLarge {
    resource: &'static str,
    capacity: String,
}

// === impl Reserved ===

impl Reserved {
    /// Returns the sum of two reservations.
    pub fn plus(self, other: Self) -> Self {
        let own = self.amounts();
        let other = other.amounts();
        Self::of_amounts(std::array::from_fn(|index| {
            own[index].saturating_add(other[index])
        }))
    }

    /// Returns the limits of the cgroup that contains all pods: the capacity without the reservations. A resource has
    /// none if pods may use all that the host has.
    ///
    /// # Errors
    /// If nothing of a reserved resource is allocatable.
    pub fn pod_limits(
        &self,
        machine: &MachineInfo,
        limits: &NodeLimits,
    ) -> Result<CgroupResources, ReservationTooLarge> {
        let check = |resource, reserved: i64, allocatable: i64, capacity: String| {
            if reserved > 0 && allocatable <= 0 {
                Err(ReservationTooLarge { resource, capacity })
            } else {
                Ok(())
            }
        };
        let mebibytes = |bytes: i64| format!("{}Mi", bytes >> 20);
        let (cpu, memory, disk) = machine.allocatable();
        let pids = limits.pids.unwrap_or(i64::MAX);
        check(
            "cpu",
            self.cpu_milli,
            cpu,
            format!("{}m", machine.cpu_milli),
        )?;
        check(
            "memory",
            self.memory_bytes,
            memory,
            mebibytes(machine.memory_bytes),
        )?;
        check(
            "ephemeral-storage",
            self.disk_bytes,
            disk,
            mebibytes(machine.disk_bytes),
        )?;
        check("pid", self.pids, pids - self.pids, pids.to_string())?;
        let limits_memory = self.memory_bytes > 0 || limits.memory_bytes.is_some();
        Ok(CgroupResources {
            cpu_shares: (self.cpu_milli > 0).then(|| qos::cpu_shares(cpu)),
            // The eviction threshold is not subtracted, so that pods are evicted before the kernel kills one.
            memory_limit_bytes: limits_memory.then_some(machine.memory_bytes - self.memory_bytes),
            pids_limit: limits
                .pids
                .filter(|_| self.pids > 0)
                .map(|all| all - self.pids),
            ..CgroupResources::default()
        })
    }

    fn amounts(&self) -> [i64; 4] {
        [
            self.cpu_milli,
            self.memory_bytes,
            self.disk_bytes,
            self.pids,
        ]
    }

    fn of_amounts([cpu_milli, memory_bytes, disk_bytes, pids]: [i64; 4]) -> Self {
        Self {
            cpu_milli,
            memory_bytes,
            disk_bytes,
            pids,
        }
    }
}

impl FromStr for Reserved {
    type Err = ParseReservedError;

    fn from_str(text: &str) -> Result<Self, ParseReservedError> {
        let mut amounts = [0; 4];
        for item in text.split(',').filter(|item| !item.is_empty()) {
            let unknown = || ParseReservedError::Resource(item.to_owned());
            let (name, amount) = item.split_once('=').ok_or_else(unknown)?;
            let index = NAMES
                .iter()
                .position(|it| *it == name.trim())
                .ok_or_else(unknown)?;
            let parsed = amount
                .trim()
                .parse::<Quantity>()
                .ok()
                .map(|it| qos::in_units(NAMES[index], it));
            amounts[index] = parsed
                .filter(|it| *it >= 0)
                .ok_or_else(|| ParseReservedError::Amount(amount.to_owned()))?;
        }
        Ok(Self::of_amounts(amounts))
    }
}

impl fmt::Display for Reserved {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [cpu, memory, disk, pids] = self.amounts();
        write!(
            f,
            "cpu={cpu}m,memory={memory},ephemeral-storage={disk},pid={pids}"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syntax_is_that_of_the_kubelet() {
        let parsed: Reserved = "cpu=0.5, memory=1Ki,ephemeral-storage=2k,pid=100"
            .parse()
            .unwrap();
        assert_eq!(parsed.amounts(), [500, 1024, 2000, 100]);
        assert_eq!(parsed.to_string().parse(), Ok(parsed));
        assert_eq!("".parse(), Ok(Reserved::default()));
        for invalid in ["cpu", "gpu=1", "memory=-1", "memory=10%", "cpu="] {
            assert!(invalid.parse::<Reserved>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn pods_are_limited_to_what_is_not_reserved() {
        let limit = |text: &str, memory_bytes: Option<i64>| {
            let reserved: Reserved = text.parse().unwrap();
            let machine = MachineInfo {
                cpu_milli: 2000,
                memory_bytes: 4 << 30,
                reserved_cpu_milli: reserved.cpu_milli,
                reserved_memory_bytes: reserved.memory_bytes + (100 << 20),
                ..MachineInfo::default()
            };
            let limits = NodeLimits {
                cpu_milli: None,
                memory_bytes,
                pids: Some(1000),
            };
            let found = reserved
                .pod_limits(&machine, &limits)
                .map_err(|error| error.resource)?;
            Ok((found.cpu_shares, found.memory_limit_bytes, found.pids_limit))
        };
        assert_eq!(limit("", None), Ok((None, None, None)));
        assert_eq!(limit("", Some(4 << 30)), Ok((None, Some(4 << 30), None)));
        assert_eq!(
            limit("cpu=500m,memory=1Gi,pid=100", None),
            Ok((Some(1536), Some(3 << 30), Some(900)))
        );
        assert_eq!(limit("cpu=2", None), Err("cpu"));
        assert_eq!(limit("memory=4000Mi", None), Err("memory"));
        assert_eq!(limit("pid=1000", None), Err("pid"));
    }
}
