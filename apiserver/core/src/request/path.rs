//! Parses request paths.
//!
//! The path of a resource has this form; the core group has `/api/VERSION` as its prefix:
//!
//! ```text
//! /apis/GROUP/VERSION[/watch][/namespaces/NAMESPACE]/RESOURCE[/NAME[/SUBRESOURCE]]
//! ```

use std::borrow::Cow;

use api::url_encoding::{decode_query_component, decode_segment};
use http::Method;

use super::{QueryOptions, RequestInfo, RequestVerb};
use crate::response::Response;

/// Subresources of the Namespace object. Other segments after its name are resources in the
/// namespace.
const NAMESPACE_SUBRESOURCES: &[&str] = &["status", "finalize"];
/// Number of segments in the path of a subresource of a namespaced object.
const USUAL_SEGMENTS: usize = 8;
/// Number of segments in `RESOURCE/NAME/SUBRESOURCE`.
const RESOURCE_SEGMENTS: usize = 3;

/// Parses method, path and query.
pub(super) fn parse(
    method: &Method,
    path: &str,
    query: &str,
) -> Result<RequestInfo, Box<Response>> {
    // An invalid query is reported only after the path shows that this is not a proxy request.
    let parsed_query =
        parse_query(query).and_then(|query| Ok((QueryOptions::parse(&query)?, query)));
    let (options, parameters, query_error) = match parsed_query {
        Ok((options, parameters)) => (options, parameters, None),
        Err(query_error) => (QueryOptions::default(), Vec::new(), Some(query_error)),
    };

    let mut info = RequestInfo {
        method: method.clone(),
        path: path.to_owned(),
        verb: verb_of_method(method),
        is_resource: false,
        group: String::new(),
        version: String::new(),
        resource: String::new(),
        subresource: String::new(),
        proxy_path: String::new(),
        namespace: String::new(),
        is_in_namespace: false,
        name: String::new(),
        options,
        raw_query: query.to_owned(),
        query: parameters,
    };

    let parts = decoded_segments(path).ok_or_else(|| {
        Box::new(Response::bad_request(
            "the path has an invalid percent encoding",
        ))
    })?;
    let prefix_len = match parts.first().map(AsRef::as_ref) {
        Some("api") if parts.len() > 2 => {
            info.version = parts[1].as_ref().to_owned();
            2
        }
        Some("apis") if parts.len() > 3 => {
            info.group = parts[1].as_ref().to_owned();
            info.version = parts[2].as_ref().to_owned();
            3
        }
        _ => {
            return match query_error {
                Some(query_error) => Err(query_error),
                None => Ok(info),
            };
        }
    };

    let segments = prefix_len + parse_resource(&mut info, &parts[prefix_len..]);
    // The backend of a proxied request interprets the query.
    if let Some(query_error) = query_error
        && info.subresource != "proxy"
    {
        return Err(query_error);
    }
    if segments != parts.len() || path.ends_with('/') {
        info.proxy_path = skip_segments(path, segments).to_owned();
    }
    Ok(info)
}

/// Returns the segments of a path that are not empty; `None` if one has an invalid percent
/// encoding.
fn decoded_segments(path: &str) -> Option<Vec<Cow<'_, str>>> {
    let is_encoded = path.contains('%');
    let mut segments = Vec::with_capacity(USUAL_SEGMENTS);
    let mut start = 0;
    for end in memchr::memchr_iter(b'/', path.as_bytes()).chain([path.len()]) {
        match &path[start..end] {
            "" => {}
            segment if is_encoded && segment.contains('%') => {
                segments.push(decode_segment(segment)?.into())
            }
            segment => segments.push(segment.into()),
        }
        start = end + 1;
    }
    Some(segments)
}

/// Returns the rest of a path after its first `count` segments.
fn skip_segments(path: &str, count: usize) -> &str {
    let mut rest = path;
    for _ in 0..count {
        rest = rest.trim_start_matches('/');
        rest = rest.find('/').map_or("", |end| &rest[end..]);
    }
    rest
}

/// Parses the segments after the version. Returns how many of them name the resource, its object
/// and subresource.
fn parse_resource(info: &mut RequestInfo, mut parts: &[Cow<'_, str>]) -> usize {
    let segment_count = parts.len();
    info.is_resource = true;
    let mut watch = info.flag("watch");

    if parts[0] == "watch" && parts.len() > 1 {
        watch = true;
        parts = &parts[1..];
    }
    if parts[0] == "namespaces" && parts.len() > 1 {
        info.namespace = parts[1].as_ref().to_owned();
        if parts.len() > 2 && !NAMESPACE_SUBRESOURCES.contains(&parts[2].as_ref()) {
            info.is_in_namespace = true;
            parts = &parts[2..];
        }
    }

    info.resource = parts[0].as_ref().to_owned();
    if let Some(name) = parts.get(1) {
        info.name = name.as_ref().to_owned();
    }
    if let Some(subresource) = parts.get(2) {
        info.subresource = subresource.as_ref().to_owned();
    }

    info.verb = match (info.verb, info.name.is_empty()) {
        (RequestVerb::Get | RequestVerb::Head, true) if watch => RequestVerb::Watch,
        (RequestVerb::Get | RequestVerb::Head, true) => RequestVerb::List,
        (RequestVerb::Get | RequestVerb::Head, false) if watch && info.subresource.is_empty() => {
            RequestVerb::Watch
        }
        (RequestVerb::Head, false) => RequestVerb::Get,
        (RequestVerb::Delete, true) => RequestVerb::DeleteCollection,
        (verb, _) => verb,
    };

    let is_collection = matches!(
        info.verb,
        RequestVerb::List | RequestVerb::Watch | RequestVerb::DeleteCollection
    );
    if is_collection
        && info.name.is_empty()
        && let Some(name) = selected_name(&info.options.field_selector)
    {
        info.name = name;
    }

    let trailing_segments = parts.len().saturating_sub(RESOURCE_SEGMENTS);
    segment_count - trailing_segments
}

/// Returns the name in the field selector `metadata.name=x`. Authorization uses it as the name of
/// the object.
fn selected_name(selector: &str) -> Option<String> {
    selector.split(',').find_map(|term| {
        let value = term.trim().strip_prefix("metadata.name=")?;
        let value = value.strip_prefix('=').unwrap_or(value);
        if value.is_empty() {
            return None;
        }
        Some(value.to_owned())
    })
}

fn verb_of_method(method: &Method) -> RequestVerb {
    match *method {
        Method::POST => RequestVerb::Create,
        Method::PUT => RequestVerb::Update,
        Method::PATCH => RequestVerb::Patch,
        Method::DELETE => RequestVerb::Delete,
        Method::HEAD => RequestVerb::Head,
        Method::OPTIONS => RequestVerb::Options,
        Method::GET => RequestVerb::Get,
        _ => RequestVerb::Other,
    }
}

fn parse_query(query: &str) -> Result<Vec<(String, String)>, Box<Response>> {
    let invalid = || {
        Box::new(Response::bad_request(
            "the query has an invalid percent encoding",
        ))
    };

    let mut parameters = Vec::new();
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        let key = decode_query_component(key).ok_or_else(invalid)?;
        let value = decode_query_component(value).ok_or_else(invalid)?;
        parameters.push((key, value));
    }
    Ok(parameters)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(line: &str, expected: &str) {
        let (method, target) = line.split_once(' ').expect("method and path");
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let method: Method = method.parse().expect("method");
        let info = parse(&method, path, query).expect("parses");
        let found = format!(
            "{} {} {}/{}/{}/{} {}/{}",
            info.verb.as_str(),
            if info.is_resource { "resource" } else { "path" },
            info.group,
            info.version,
            info.resource,
            info.subresource,
            info.namespace,
            info.name,
        );
        assert_eq!(found, expected, "{line}");
    }

    #[test]
    fn parses_paths() {
        check("GET /healthz", "get path /// /");
        check("GET /api/v1", "get path /// /");
        check("GET /apis/apps/v1", "get path /// /");
        check("GET /api/v1/pods", "list resource /v1/pods/ /");
        check("GET /api/v1/pods?watch=1", "watch resource /v1/pods/ /");
        check("GET /api/v1/watch/pods", "watch resource /v1/pods/ /");
        check("GET /api/v1/namespaces", "list resource /v1/namespaces/ /");
        check(
            "GET /api/v1/namespaces/a",
            "get resource /v1/namespaces/ a/a",
        );
        check(
            "PUT /api/v1/namespaces/a/finalize",
            "update resource /v1/namespaces/finalize a/a",
        );
        check(
            "GET /api/v1/namespaces/a/pods/b/log",
            "get resource /v1/pods/log a/b",
        );
        check(
            "DELETE /api/v1/namespaces/a/pods",
            "deletecollection resource /v1/pods/ a/",
        );
        check(
            "PATCH /apis/apps/v1/namespaces/a/deployments/b/scale",
            "patch resource apps/v1/deployments/scale a/b",
        );
        check(
            "GET /api/v1/namespaces/a/pods?fieldSelector=metadata.name%3Db",
            "list resource /v1/pods/ a/b",
        );
        check(
            "GET /api/v1/nodes/system%3Ax",
            "get resource /v1/nodes/ /system:x",
        );
        check("GET /api/v1/pods?watch", "watch resource /v1/pods/ /");
        check("GET /api/v1/pods?watch=false", "list resource /v1/pods/ /");
        check(
            "PROPFIND /api/v1/namespaces/a/pods/b/proxy/x",
            " resource /v1/pods/proxy a/b",
        );
    }

    #[test]
    fn keeps_path_and_query_of_proxy_requests() {
        let check = |target: &str, expected: &str| {
            let (path, query) = target.split_once('?').unwrap_or((target, ""));
            let info = parse(&Method::GET, path, query).expect("parses");
            assert_eq!(
                format!("{} {} {}", info.name, info.proxy_path, info.raw_query),
                expected,
                "{target}"
            );
        };
        check("/api/v1/namespaces/a/pods/b/proxy", "b  ");
        check("/api/v1/namespaces/a/pods/b/proxy/", "b / ");
        check(
            "/api/v1//namespaces/a/pods/b:80/proxy//x/%2F/../y/?limit=%zz&b",
            "b:80 //x/%2F/../y/ limit=%zz&b",
        );
        check("/api/v1/nodes/n/proxy/pods/", "n /pods/ ");
        check(
            "/api/v1/namespaces/a/services/https%3Ab%3Aweb/proxy/?dryRun=x",
            "https:b:web / dryRun=x",
        );
    }

    #[test]
    fn rejects_invalid_percent_encoding() {
        assert!(parse(&Method::GET, "/api/v1/nodes/%zz", "").is_err());
        assert!(parse(&Method::GET, "/api/v1/nodes", "limit=%").is_err());
    }
}
