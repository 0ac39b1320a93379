//! Resources of a node that pods cannot have: `--system-reserved` and `--kube-reserved`, in the
//! kubelet's syntax.
//! <https://kubernetes.io/docs/tasks/administer-cluster/reserve-compute-resources/>

use std::fmt;
use std::str::FromStr;

use api::quantity::Quantity;
use cri::{CgroupResources, NodeLimits};

use crate::node_status::MachineInfo;
use crate::qos;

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
    "cannot reserve {resource}: nothing of the node's {capacity} would be left for pods; lower \
     --system-reserved or --kube-reserved"
)]
pub struct ReservationTooLarge {
    resource: &'static str,
    capacity: String,
}

// === impl Reserved ===

impl Reserved {
    /// Returns the sum of two reservations.
    pub fn plus(self, other: Self) -> Self {
        Self {
            cpu_milli: self.cpu_milli.saturating_add(other.cpu_milli),
            memory_bytes: self.memory_bytes.saturating_add(other.memory_bytes),
            disk_bytes: self.disk_bytes.saturating_add(other.disk_bytes),
            pids: self.pids.saturating_add(other.pids),
        }
    }

    /// Returns the limits of the cgroup that contains all pods: the capacity without the
    /// reservations. A resource has none if pods may use all that the host has.
    ///
    /// # Errors
    /// If nothing of a reserved resource is allocatable.
    pub fn pod_limits(
        &self,
        machine: &MachineInfo,
        limits: &NodeLimits,
    ) -> Result<CgroupResources, ReservationTooLarge> {
        let too_large = |resource, capacity| ReservationTooLarge { resource, capacity };
        let mebibytes = |bytes: i64| format!("{}Mi", bytes >> 20);

        let (cpu, memory, disk) = machine.allocatable();
        let pids = limits.pids.unwrap_or(i64::MAX);
        if self.cpu_milli > 0 && cpu <= 0 {
            return Err(too_large("cpu", format!("{}m", machine.cpu_milli)));
        }
        if self.memory_bytes > 0 && memory <= 0 {
            return Err(too_large("memory", mebibytes(machine.memory_bytes)));
        }
        if self.disk_bytes > 0 && disk <= 0 {
            return Err(too_large(
                "ephemeral-storage",
                mebibytes(machine.disk_bytes),
            ));
        }
        if self.pids > 0 && pids <= self.pids {
            return Err(too_large("pid", pids.to_string()));
        }

        let mut cgroup = CgroupResources::default();
        if self.cpu_milli > 0 {
            cgroup.cpu_shares = Some(qos::cpu_shares(cpu));
        }
        if self.memory_bytes > 0 || limits.memory_bytes.is_some() {
            // The eviction threshold is not subtracted, so that pods are evicted before the kernel
            // kills one.
            cgroup.memory_limit_bytes = Some(machine.memory_bytes - self.memory_bytes);
        }
        if self.pids > 0 {
            cgroup.pids_limit = limits.pids.map(|capacity| capacity - self.pids);
        }
        Ok(cgroup)
    }
}

impl FromStr for Reserved {
    type Err = ParseReservedError;

    fn from_str(text: &str) -> Result<Self, ParseReservedError> {
        let mut reserved = Self::default();
        for item in text.split(',').filter(|item| !item.is_empty()) {
            let unknown = || ParseReservedError::Resource(item.to_owned());
            let (name, amount) = item.split_once('=').ok_or_else(unknown)?;
            let name = name.trim();
            let field = match name {
                "cpu" => &mut reserved.cpu_milli,
                "memory" => &mut reserved.memory_bytes,
                "ephemeral-storage" => &mut reserved.disk_bytes,
                "pid" => &mut reserved.pids,
                _ => return Err(unknown()),
            };

            let invalid = || ParseReservedError::Amount(amount.to_owned());
            let quantity: Quantity = amount.trim().parse().map_err(|_| invalid())?;
            let value = qos::in_units(name, quantity);
            if value < 0 {
                return Err(invalid());
            }
            *field = value;
        }
        Ok(reserved)
    }
}

impl fmt::Display for Reserved {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "cpu={}m,memory={},ephemeral-storage={},pid={}",
            self.cpu_milli, self.memory_bytes, self.disk_bytes, self.pids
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
        let amounts = [
            parsed.cpu_milli,
            parsed.memory_bytes,
            parsed.disk_bytes,
            parsed.pids,
        ];
        assert_eq!(amounts, [500, 1024, 2000, 100]);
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
