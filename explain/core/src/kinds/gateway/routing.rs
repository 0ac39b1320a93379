//! Which virtual host and route get a request. The router of the nodes' gateways decides.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use explain_types::{Finding, ObjectId};
use gateway_core::forwarded::TrustedProxies;
use gateway_core::fragment::{Fragment, combine};
use gateway_core::message::Failure;
use gateway_core::model::{Filter, Route};
use gateway_core::pattern;
use gateway_core::plan::{Connection, Context, Handshake, plan_request};
use gateway_core::router::Router;
use http::{Request, header};

use crate::Destination;

/// Stands for the node and for the client (RFC 5737).
const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
/// Work of one unit of [`pattern::cost`], as [`api::work::charge`] measures it.
const WORK_PER_COST: usize = 8192;

/// What a gateway does with a request.
pub struct Selection {
    /// Hostname of the virtual host.
    pub hostname: Arc<str>,
    pub outcome: Outcome,
}

pub enum Outcome {
    Route(Box<Route>),
    NoRoute,
    /// The connection goes to a backend as a whole.
    Relayed,
    /// The response has the status 400, for this reason.
    BadRequest(&'static str),
}

/// Plans a GET request without further headers. Returns `None` if no virtual host takes its connection.
pub fn select(mut fragments: Vec<Fragment>, to: &Destination) -> Option<Selection> {
    // A plan identifies its route only by the name, which the rules of an object share.
    let mut routes = Vec::new();
    for route in fragments
        .iter_mut()
        .flat_map(|fragment| &mut fragment.attachments)
        .flat_map(|attachment| &mut attachment.routes)
    {
        charge_expressions(route);
        let numbered = format!("{}#{}", route.name, routes.len());
        routes.push(route.clone());
        route.name = numbered;
    }
    let config = combine(&fragments, ADDRESS, |_| Vec::new());
    let router = Router::new(&config);
    let socket = SocketAddr::new(ADDRESS, to.port);
    let listener = router.listener(socket)?;
    let host = listener.host(to.host.trim_end_matches('.'))?;
    let selected = |outcome| {
        Some(Selection {
            hostname: host.hostname.clone(),
            outcome,
        })
    };
    if !host.is_http {
        return selected(Outcome::Relayed);
    }
    if !to.scheme.is_empty() && to.scheme != if listener.uses_tls { "https" } else { "http" } {
        return None;
    }
    let tls = host
        .tls
        .and_then(|index| router.server_tls.get(index))
        .map(|settings| Handshake {
            hostname: host.hostname.clone(),
            client_validation: settings.client_validation.clone().map(Arc::new),
            certificate: None,
        });
    let target = if to.path.is_empty() { "/" } else { &to.path };
    let authority = if to.host.contains(':') {
        format!("[{}]", to.host)
    } else {
        to.host.clone()
    };
    let Ok(request) = Request::get(target)
        .header(header::HOST, authority)
        .body(())
    else {
        return selected(Outcome::BadRequest("the URL is malformed"));
    };
    let context = Context {
        router: &router,
        acme: &config.acme,
        trusted_proxies: &TrustedProxies::default(),
        services: &config.services,
        unix_time: || 0,
    };
    let connection = Connection {
        listener: socket,
        peer: ADDRESS.into(),
        tls,
    };
    let plan = plan_request(context, &connection, &mut request.into_parts().0, &mut || 0);
    if let Err(Failure::BadRequest(reason)) = plan.action {
        return selected(Outcome::BadRequest(reason));
    }
    let number = plan.route.and_then(|selected| {
        router
            .route_names
            .get(selected.index)?
            .rsplit('#')
            .next()?
            .parse()
            .ok()
    });
    let route = number.and_then(|number| routes.into_iter().nth(number));
    selected(route.map_or(Outcome::NoRoute, |route| Outcome::Route(Box::new(route))))
}

/// Returns the finding for [`Outcome::BadRequest`].
pub fn bad_request(id: ObjectId, to: &Destination, reason: &str) -> Finding {
    Finding::broken(
        "BadRequest",
        id,
        format!("responds to {to} with status 400: {reason}"),
    )
}

fn charge_expressions(route: &Route) {
    let paths = route
        .matches
        .iter()
        .filter_map(|route_match| route_match.path.expression());
    for expression in paths.chain(route.filters.iter().filter_map(Filter::expression)) {
        api::work::charge((pattern::cost(expression) as usize).saturating_mul(WORK_PER_COST));
    }
}
