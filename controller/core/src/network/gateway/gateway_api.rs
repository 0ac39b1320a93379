//! Gateway API controller: translates the Gateways of Orlop's classes with their routes, and writes
//! the status of all.
//!
//! A [`Gateway`] and its ListenerSets are the *parents* of routes. Each parent's listeners become
//! virtual hosts, and each route becomes attachments to them.

mod address;
pub(crate) mod attachment;
mod backend_tls;
mod class;
mod gateway;
mod listener;
pub(crate) mod resolver;
mod route;
pub(crate) mod rule;
mod shadowing;
mod status;

use api::rbac::{READ, Rule};
use api_typed::gateway_api::{
    BackendTlsPolicy, GROUP, Gateway, GatewayClass, GrpcRoute, HttpRoute, ListenerSet,
    ReferenceGrant, TcpRoute, TlsRoute,
};
use api_typed::object::Object as _;
use api_typed::traefik::{self, Middleware};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, Service};
use k8s_openapi::api::networking::v1::{Ingress, NetworkPolicy};

use self::backend_tls::Policies;
use self::gateway::GatewayState;
use self::resolver::Resolver;
use self::route::RouteTranslator;
use super::CONTROLLER_NAME;
use super::publisher::{Publication, Publisher, only_key, source};
use crate::framework::cache::{Cache, Key};
use crate::framework::controller::{Context, Controller, rule};
use crate::framework::plan::Plan;
use crate::framework::time::add_seconds;
use crate::framework::watches::Watches;

/// Controller of Gateway API.
pub struct GatewayController(Publisher);

impl Default for GatewayController {
    fn default() -> Self {
        Self(Publisher::new("orlop-gateway-"))
    }
}

impl Controller for GatewayController {
    const NAME: &'static str = "gateway-controller";
    const RULES: &'static [Rule] = &[
        rule(GROUP, &["*"], READ),
        rule(GROUP, &["*/status"], &["patch"]),
        rule(GROUP, &["gateways/finalizers"], &["update"]),
        rule("networking.k8s.io", &["ingresses", "networkpolicies"], READ),
        rule(traefik::GROUP, &["middlewares"], READ),
        rule("", &["namespaces"], READ),
        rule("", &["configmaps"], &["get"]),
        rule(
            "",
            &["secrets"],
            &["create", "delete", "get", "list", "patch"],
        ),
        rule(
            "",
            &["services"],
            &["create", "delete", "get", "list", "patch", "watch"],
        ),
    ];

    fn watches(w: &mut impl Watches<Self>) {
        let if_used = |cache: &Cache| {
            if cache.all::<Gateway>().next().is_some() {
                only_key()
            } else {
                Vec::new()
            }
        };

        w.all_metadata(|controller, change| controller.0.keys(change))
            .maps::<GatewayClass>(|_, _| only_key())
            .maps::<Gateway>(|_, _| only_key())
            .maps::<ListenerSet>(|_, _| only_key())
            .maps::<HttpRoute>(|_, _| only_key())
            .maps::<GrpcRoute>(|_, _| only_key())
            .maps::<TlsRoute>(|_, _| only_key())
            .maps::<TcpRoute>(|_, _| only_key())
            .maps::<ReferenceGrant>(|_, _| only_key())
            .maps::<BackendTlsPolicy>(|_, _| only_key())
            .maps::<Service>(move |_, change| if_used(&change.cache))
            // These three can protect the Service of an authentication server.
            .maps::<Middleware>(move |_, change| if_used(&change.cache))
            .maps::<NetworkPolicy>(move |_, change| if_used(&change.cache))
            .maps::<Ingress>(move |_, change| if_used(&change.cache))
            .when(|change| change.differs(|ingress| (&ingress.spec, &ingress.metadata.annotations)))
            .maps::<Namespace>(move |_, change| if_used(&change.cache))
            .when(|change| change.differs(|namespace| &namespace.metadata.labels));
    }

    fn reconcile(&self, cache: &Cache, _: &Key, cx: &mut Context) -> Plan {
        // A translation of some of the objects would withdraw the routes of the others.
        if is_listing(cache) {
            return Plan::with_requeue(add_seconds(cx.now, 1));
        }
        self.0.plan(cx, |tls, publication| {
            translate(Resolver { cache: *cache, tls }, cx.now, publication)
        })
    }
}

fn is_listing(cache: &Cache) -> bool {
    cache.is_listing::<GatewayClass>()
        || cache.is_listing::<Gateway>()
        || cache.is_listing::<ListenerSet>()
        || cache.is_listing::<HttpRoute>()
        || cache.is_listing::<GrpcRoute>()
        || cache.is_listing::<TlsRoute>()
        || cache.is_listing::<TcpRoute>()
        || cache.is_listing::<ReferenceGrant>()
        || cache.is_listing::<BackendTlsPolicy>()
        || cache.is_listing::<Middleware>()
}

/// Returns the class of a Gateway that Orlop serves; `None` for other Gateways.
pub fn served_class<'a>(cache: &Cache<'a>, gateway: &Gateway) -> Option<&'a GatewayClass> {
    let class = cache.named::<GatewayClass>("", &gateway.spec.gateway_class_name)?;
    if class.spec.controller_name != CONTROLLER_NAME || gateway.is_terminating() {
        return None;
    }
    Some(class)
}

fn translate(resolver: Resolver<'_>, now: Timestamp, publication: &mut Publication<'_>) {
    let cache = resolver.cache;
    let classes = cache
        .all::<GatewayClass>()
        .filter(|class| class.spec.controller_name == CONTROLLER_NAME);
    publication.write(classes.filter_map(|class| class::status(class, now)));

    let served = cache
        .all::<Gateway>()
        .filter_map(|gateway| Some((gateway.as_ref(), served_class(&cache, gateway)?)));
    let mut served: Vec<_> = served.collect();
    served.sort_by_cached_key(|(gateway, _)| source(*gateway));
    let mut gateways: Vec<GatewayState<'_>> = Vec::new();
    for (gateway, class) in served {
        gateways.push(GatewayState::new(
            resolver,
            gateway,
            class,
            &gateways,
            &mut publication.claims,
        ));
    }

    // Gateways and ListenerSets keep their hostnames while they cannot serve them.
    for gateway in cache
        .all::<Gateway>()
        .map(AsRef::as_ref)
        .filter(|gateway: &&Gateway| !gateway.is_terminating())
    {
        let hostnames = gateway
            .spec
            .listeners
            .iter()
            .map(|listener| &*listener.hostname);
        publication
            .claims
            .keep(gateway, &source(gateway), hostnames);
    }
    for set in cache
        .all::<ListenerSet>()
        .map(AsRef::as_ref)
        .filter(|set: &&ListenerSet| !set.is_terminating())
    {
        publication.claims.keep(
            set,
            &source(set),
            set.spec
                .listeners
                .iter()
                .map(|listener| &*listener.hostname),
        );
    }

    let policies = Policies::new(resolver);
    let routes = RouteTranslator::new(resolver, &gateways, &policies, now);
    routes.translate_all::<HttpRoute>(publication);
    routes.translate_all::<GrpcRoute>(publication);
    routes.translate_all::<TlsRoute>(publication);
    routes.translate_all::<TcpRoute>(publication);
    publication.write(policies.statuses(now));

    // Last, because the status of a listener has the number of its routes.
    for gateway in &gateways {
        gateway.publish(resolver, now, publication);
    }
    publication.write(address::delete_unused_services(&cache));
}

#[cfg(test)]
mod tests;
