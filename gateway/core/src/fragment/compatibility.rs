//! Serialized form of an attachment, which nodes of the previous version can read during a rolling upgrade.
//!
//! Such a node ignores unknown fields, and keeps its last fragment if the next one has an unknown variant. Either would
//! leave a route unprotected. So it gets such a route without filters and backends, and responds with status 500.

use serde::{Deserialize, Serialize};

use super::Attachment;
use crate::model::{Backend, Filter, PathMatch, Route, StreamRoute};

/// Serialized [`Attachment`].
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Serialized {
    hosts: Vec<String>,
    route_tables: Vec<String>,
    routes: Vec<Route>,
    stream_routes: Vec<StreamRoute>,
    is_fallback: bool,
    /// Replaces `routes` and `stream_routes` on the nodes that know this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    extended: Option<(Vec<Route>, Vec<StreamRoute>)>,
}

impl From<Attachment> for Serialized {
    fn from(attachment: Attachment) -> Serialized {
        let Attachment { hosts, route_tables, routes, stream_routes, is_fallback } = attachment;
        let basic: (Vec<_>, Vec<_>) = (
            routes.iter().filter(|route| route.canary.is_none()).map(basic_route).collect(),
            stream_routes.iter().map(basic_stream_route).collect(),
        );
        let extended = Some((routes, stream_routes)).filter(|extended| *extended != basic);
        Serialized { hosts, route_tables, routes: basic.0, stream_routes: basic.1, is_fallback, extended }
    }
}

impl From<Serialized> for Attachment {
    fn from(serialized: Serialized) -> Attachment {
        let Serialized { hosts, route_tables, routes, stream_routes, is_fallback, extended } = serialized;
        let (routes, stream_routes) = extended.unwrap_or((routes, stream_routes));
        Attachment { hosts, route_tables, routes, stream_routes, is_fallback }
    }
}

fn basic_route(route: &Route) -> Route {
    let mut route = route.clone();
    for conditions in &mut route.matches {
        match &conditions.path {
            PathMatch::StartsWith(text) => conditions.path = PathMatch::Prefix(text.clone()),
            PathMatch::RegexPrefix(text) => conditions.path = PathMatch::Regex(format!("(?i:{text}).*")),
            PathMatch::RegexAnywhere(text) => conditions.path = PathMatch::Regex(format!(".*(?:{text}).*")),
            _ => {}
        }
    }
    route.filters.retain(|filter| !is_optional(filter));
    if !route.filters.iter().all(is_basic) || !route.backends.iter().all(has_basic_filters) {
        (route.filters, route.backends) = (Vec::new(), Vec::new());
    }
    route
}

fn basic_stream_route(route: &StreamRoute) -> StreamRoute {
    let mut route = route.clone();
    if !route.backends.iter().all(has_basic_filters) {
        route.backends.clear();
    }
    route
}

fn has_basic_filters(backend: &Backend) -> bool {
    backend.filters.iter().all(is_basic)
}

/// Returns whether all versions know a filter.
fn is_basic(filter: &Filter) -> bool {
    matches!(
        filter,
        Filter::RequestHeaders(_)
            | Filter::ResponseHeaders(_)
            | Filter::Redirect(_)
            | Filter::Rewrite(_)
            | Filter::Mirror(_)
            | Filter::Cors(_)
    )
}

/// Returns whether a route serves the same content to the same clients without a filter.
fn is_optional(filter: &Filter) -> bool {
    matches!(filter, Filter::Compress(_) | Filter::UnavailablePage(_) | Filter::FallbackService(_))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::model::{Canary, SourceRanges};

    #[test]
    fn previous_version_gets_no_backend_of_a_protected_route() {
        let backends = vec![Backend { service: Some("web".into()), weight: 1, filters: Vec::new() }];
        let open = Route { backends, ..Route::default() };
        let protected =
            Route { filters: vec![Filter::SourceRanges(SourceRanges::default())], ..open.clone() };
        let canary = Route { canary: Some(Canary::default()), ..open.clone() };
        let attachment =
            Attachment { routes: vec![open.clone(), protected, canary], ..Attachment::default() };
        let serialized = serde_json::to_value(&attachment).unwrap();
        assert_eq!(serialized["routes"], json!([open, Route::default()]));
        assert_eq!(serde_json::from_value::<Attachment>(serialized).unwrap(), attachment);

        let attachment = Attachment { routes: vec![open], ..Attachment::default() };
        assert_eq!(serde_json::to_value(&attachment).unwrap().get("extended"), None);
    }

    #[test]
    fn filter_of_a_later_version_is_kept_as_unknown() {
        let filter: Filter = serde_json::from_value(json!({"Captcha": {"key": 1}})).unwrap();
        assert!(matches!(filter, Filter::Unknown(_)));
        assert_eq!(serde_json::from_value::<Filter>(json!(filter)).unwrap(), filter);
    }
}
