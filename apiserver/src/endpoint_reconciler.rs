//! Reconciles the endpoints of `default/kubernetes`: the API servers that the leader can reach.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use apiserver_core::bootstrap;
use store::MemberStatus;

use crate::planned_writes::{PlannedWriteError, commit_until_done};
use crate::server_state::ServerState;

/// Interval between checks by the leader.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(2);
/// Number of consecutive failed checks after which a server is removed from the endpoints.
const MAX_MISSES: u32 = 3;

/// Publishes the address of a single server. With several servers, [`run`] on the leader does it.
pub(crate) async fn reconcile(state: &ServerState) -> Result<(), PlannedWriteError> {
    let members = state.store.members().await;
    if members.len() > 1 {
        return Ok(());
    }

    let addresses = endpoints(state, members, &mut BTreeMap::new());
    write_endpoints(state, &addresses).await
}

/// Updates the endpoints until the server stops.
pub(crate) async fn run(state: Arc<ServerState>) {
    let leadership = state.store.leadership();
    let mut missed_checks: BTreeMap<u64, u32> = BTreeMap::new();
    let mut has_warned = false;

    while state.sleep_unless_stopped(RECONCILE_INTERVAL).await {
        if !leadership.borrow().leads() {
            missed_checks.clear();
            continue;
        }

        let members = state.store.members().await;
        let addresses = endpoints(&state, members, &mut missed_checks);

        // Warn once if no endpoint belongs to the IP family of the Service.
        let family = state.config.load().primary_family();
        let is_unreachable =
            !addresses.is_empty() && !addresses.iter().any(|(ip, _)| family.has(*ip));
        if is_unreachable && !has_warned {
            tracing::warn!(
                "pods cannot reach the API: no server has an {family} address yet, which the \
                 Service default/kubernetes needs; if this lasts, set one with --advertise-address"
            );
        }
        has_warned = is_unreachable;

        if let Err(error) = write_endpoints(&state, &addresses).await {
            tracing::debug!(
                %error,
                "cannot update the endpoints of default/kubernetes, will retry"
            );
        }
    }
}

/// Returns the endpoints. A server's overlay address is preferred, because pods in other networks
/// may be unable to reach its advertised address.
fn endpoints(
    state: &ServerState,
    mut members: Vec<MemberStatus>,
    missed_checks: &mut BTreeMap<u64, u32>,
) -> Vec<(IpAddr, u16)> {
    // This is used only if the cluster has a single member, which is then this server.
    let mut local_addresses = state.config.load().advertise.clone();
    for member in &mut members {
        if let Some(address) = state.relay.api_address(&member.name) {
            member.address = address.to_string();
            local_addresses = vec![(address.ip(), address.port())];
        }
    }

    reachable_servers(&local_addresses, &members, missed_checks)
}

/// Returns the addresses of the reachable servers, or `local_addresses` if this server is the only
/// member. Updates `missed_checks`, the number of consecutive failed checks by member ID.
fn reachable_servers(
    local_addresses: &[(IpAddr, u16)],
    members: &[MemberStatus],
    missed_checks: &mut BTreeMap<u64, u32>,
) -> Vec<(IpAddr, u16)> {
    missed_checks.retain(|id, _| members.iter().any(|member| member.id == *id));
    if members.len() < 2 {
        return local_addresses.to_vec();
    }

    let mut addresses = Vec::new();
    for member in members {
        let misses = missed_checks.entry(member.id).or_default();
        let has_answered = member.applied.is_some();
        if has_answered {
            *misses = 0;
        } else {
            *misses += 1;
        }

        // Endpoints need IP addresses, so a server with a host name is skipped.
        if *misses < MAX_MISSES
            && let Ok(address) = member.address.parse::<SocketAddr>()
        {
            addresses.push((address.ip(), address.port()));
        }
    }
    addresses
}

async fn write_endpoints(
    state: &ServerState,
    addresses: &[(IpAddr, u16)],
) -> Result<(), PlannedWriteError> {
    let config = state.config.load_full();
    commit_until_done(state, |snapshot, now, ids| {
        bootstrap::endpoints(snapshot, &config, addresses, now, ids)
    })
    .await
}

#[cfg(test)]
pub(crate) mod tests {
    use store::Role;

    use super::*;

    /// Returns the status of server `sID` at 10.0.0.ID, which is unreachable if `applied` is
    /// `None`.
    pub(crate) fn member(id: u64, applied: Option<u64>) -> MemberStatus {
        MemberStatus {
            id,
            name: format!("s{id}"),
            address: format!("10.0.0.{id}:6443"),
            role: Role::Voter,
            is_leader: false,
            applied,
            match_index: None,
            available_bytes: None,
        }
    }

    #[test]
    fn server_is_removed_from_endpoints_after_repeated_misses() {
        let at = |last: u8| (IpAddr::from([10, 0, 0, last]), 6443);
        let one = member(1, Some(7));
        let unreachable = member(2, None);
        let mut missed_checks = BTreeMap::new();
        let mut check = |members: &[MemberStatus], expected: &[u8]| {
            let expected: Vec<_> = expected.iter().copied().map(at).collect();
            assert_eq!(
                reachable_servers(&[at(1)], members, &mut missed_checks),
                expected
            );
        };
        let both = [one.clone(), unreachable];
        check(&both, &[1, 2]);
        check(&both, &[1, 2]);
        check(&both, &[1]);
        check(&[one.clone(), member(2, Some(7))], &[1, 2]);
        check(&[one], &[1]);
    }
}
