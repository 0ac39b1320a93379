//! Form in which an attachment is read from a Secret.

use serde::Deserialize;

use super::Attachment;
use crate::model::{Route, StreamRoute};

/// Stored [`Attachment`].
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct StoredAttachment {
    hosts: Vec<String>,
    route_tables: Vec<String>,
    routes: Vec<Route>,
    stream_routes: Vec<StreamRoute>,
    is_fallback: bool,
    /// Replaces `routes` and `stream_routes`, whose protected routes then have neither filters nor backends.
    extended: Option<(Vec<Route>, Vec<StreamRoute>)>,
}

impl From<StoredAttachment> for Attachment {
    fn from(stored: StoredAttachment) -> Attachment {
        let StoredAttachment { hosts, route_tables, routes, stream_routes, is_fallback, extended } = stored;
        let (routes, stream_routes) = extended.unwrap_or((routes, stream_routes));
        Attachment { hosts, route_tables, routes, stream_routes, is_fallback }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::model::{Filter, SourceRanges};

    #[test]
    fn protected_route_is_read_from_either_field() {
        let route =
            Route { filters: vec![Filter::SourceRanges(SourceRanges::default())], ..Route::default() };
        let extended = json!({"routes": [Route::default()], "extended": [[route], []]});
        let attachment = Attachment { routes: vec![route], ..Attachment::default() };

        for stored in [extended, json!(attachment)] {
            assert_eq!(serde_json::from_value::<Attachment>(stored).unwrap(), attachment);
        }
    }

    #[test]
    fn filter_of_a_later_version_is_kept_as_unknown() {
        let filter: Filter = serde_json::from_value(json!({"Captcha": {"key": 1}})).unwrap();
        assert!(matches!(filter, Filter::Unknown(_)));
        assert_eq!(serde_json::from_value::<Filter>(json!(filter)).unwrap(), filter);
    }
}
