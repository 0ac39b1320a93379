//! Deleted ServiceCIDRs that stay because Services have addresses in them.

use api::component::service_cidr::DEFAULT_NAME;
use api_typed::object::Object as _;
use api_typed::service::cluster_ips;
use api_typed::service_cidr::{needs_range, served_ranges};
use explain_types::{Finding, ObjectId};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::networking::v1::ServiceCIDR;

use crate::context::{Context, ExplainResult};

/// Maximum number of Services that are named.
const MAX_SERVICES: usize = 8;

/// Names the Services that keep a deleted range. Returns nothing if there are none.
pub fn in_use(cx: &Context<'_>, id: &ObjectId) -> ExplainResult {
    let cidrs = cx.list::<ServiceCIDR>("")?;
    let deleted = cidrs
        .iter()
        .find(|cidr| cidr.name() == id.name && id.name != DEFAULT_NAME);
    let Some(ranges) = deleted.map(|cidr| served_ranges(cidr)) else {
        return Ok(Vec::new());
    };
    let remaining = cidrs.iter().filter(|cidr| !cidr.is_terminating());
    let remaining: Vec<_> = remaining.flat_map(|cidr| served_ranges(cidr)).collect();
    let services = cx.list::<Service>("")?;
    let users: Vec<String> = services
        .iter()
        .filter_map(|service| {
            let ip = cluster_ips(service).find(|ip| needs_range(*ip, &ranges, &remaining))?;
            let user = ObjectId::of::<Service>(service);
            Some(format!("{user} in namespace {} has {ip}", user.namespace))
        })
        .collect();
    if users.is_empty() {
        return Ok(Vec::new());
    }
    let ranges = ranges
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(" or ");
    let message = format!("is being deleted, but stays while Services have addresses in {ranges}");
    let mut finding = Finding::broken("RangeInUse", id.clone(), message).advice(
        "delete these Services; if you create them again, they get addresses of another range",
    );
    let more = users.len().saturating_sub(MAX_SERVICES);
    finding
        .evidence
        .extend(users.into_iter().take(MAX_SERVICES));
    finding
        .evidence
        .extend((more > 0).then(|| format!("and {more} more")));
    Ok(vec![finding])
}
