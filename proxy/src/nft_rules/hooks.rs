//! Netfilter hooks to which base chains attach, with the numbers of the kernel's `NF_INET_*`.

use hostnet::nftables::Hook;

pub const PREROUTING: u32 = 0;
pub const INPUT: u32 = 1;
pub const FORWARD: u32 = 2;
pub const OUTPUT: u32 = 3;
pub const POSTROUTING: u32 = 4;

/// Hook for source NAT, with the priority `NF_IP_PRI_NAT_SRC`.
pub const SNAT: Hook = Hook {
    kind: "nat",
    number: POSTROUTING,
    priority: 100,
};

/// Returns a hook for destination NAT, with the priority `NF_IP_PRI_NAT_DST`.
pub fn dnat(number: u32) -> Hook {
    Hook {
        kind: "nat",
        number,
        priority: -100,
    }
}

/// Returns a hook for filtering, with the priority `NF_IP_PRI_FILTER`.
pub fn filter(number: u32) -> Hook {
    Hook {
        kind: "filter",
        number,
        priority: 0,
    }
}
