//! The scheduler and the controller manager: whether their Leases have a holder that is alive.

use admin_types::leader_records::{
    CONTROLLER_LEASE, NAMESPACE, SCHEDULER_LEASE, SERVER_LEASE, STANDALONE_COMPONENTS,
};
use api::time::human_duration;
use explain_types::servers::{self, Members};
use explain_types::{Finding, ObjectId};
use jiff::SignedDuration;
use k8s_openapi::api::coordination::v1::Lease;

use crate::Unreadable;
use crate::context::Context;

/// Allowance for the difference between the clocks of a Lease's holder and the responding server.
const CLOCK_SKEW: SignedDuration = SignedDuration::from_secs(5);
/// Name of each component, and of the Lease that it has as a separate process.
const COMPONENTS: [(&str, &str); 2] = [
    ("scheduler", SCHEDULER_LEASE),
    ("controller-manager", CONTROLLER_LEASE),
];

pub fn check(cx: &Context<'_>) -> Vec<Finding> {
    // The check of the servers reports it if they are unknown.
    let Ok(plane) = cx.control_plane() else {
        return Vec::new();
    };
    if plane.members.list.is_empty() {
        return Vec::new();
    }

    let check = |(name, lease)| {
        let id = ObjectId::part("Component", name);
        component(cx, &plane.members, &id, lease).unwrap_or_else(|error| error.finding(id))
    };
    COMPONENTS.map(check).into()
}

fn component(
    cx: &Context<'_>,
    members: &Members,
    id: &ObjectId,
    own_lease: &str,
) -> Result<Finding, Unreadable> {
    let standalone: Option<Vec<String>> = cx.record(STANDALONE_COMPONENTS)?;
    let is_standalone = standalone.iter().flatten().any(|name| name == own_lease);
    let name = if is_standalone {
        own_lease
    } else {
        SERVER_LEASE
    };
    let advice = if is_standalone {
        format!("start `orlop {own_lease}`")
    } else {
        "read the log of the leader".into()
    };
    let not_running = |why: String| {
        Finding::broken("NotRunning", id.clone(), format!("is not running: {why}")).advice(&advice)
    };

    let lease = cx.get::<Lease>(NAMESPACE, name)?;
    let spec = lease.as_ref().and_then(|lease| lease.spec.as_ref());
    let holder = spec
        .and_then(|spec| spec.holder_identity.as_deref())
        .filter(|holder| !holder.is_empty());
    let Some((spec, holder)) = spec.zip(holder) else {
        return Ok(not_running(format!("the Lease {name} has no holder")));
    };

    let age = spec
        .renew_time
        .as_ref()
        .map_or(SignedDuration::ZERO, |time| cx.age(time.0));
    let duration = SignedDuration::from_secs(spec.lease_duration_seconds.unwrap_or(0).into());
    let expiry = (age > duration + CLOCK_SKEW).then(|| {
        format!(
            "{holder} last renewed the Lease {name} {} ago",
            human_duration(age)
        )
    });
    if is_standalone {
        return Ok(expiry.map_or_else(|| running(id, holder), not_running));
    }

    // A server renews its Lease rarely, and exits if one of its components does. So it is the server that is checked.
    let server = members
        .list
        .iter()
        .find(|member| format!("{}_{}", member.name, member.id) == holder);
    Ok(match (server, expiry) {
        (None, _) => not_running(format!("{holder} holds the Lease, but is no member")),
        (Some(server), _) if server.applied_index.is_none() => {
            let id = ObjectId::part(servers::KIND, &server.name);
            let cause = super::servers::check(cx)
                .into_iter()
                .filter(|finding| finding.object == id);
            not_running(format!("{holder} holds the Lease, but is unreachable")).because(cause)
        }
        (Some(_), Some(expiry)) => Finding::unknown(
            "LeaseExpired",
            id.clone(),
            format!("is stuck, or a clock is wrong: {expiry}"),
        ),
        (Some(server), None) => running(id, &server.name),
    })
}

fn running(id: &ObjectId, place: &str) -> Finding {
    Finding::healthy("Running", id.clone(), format!("runs on {place}"))
}
