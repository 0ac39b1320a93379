//! Translates Traefik's Middleware objects into filters. An unknown type or option blocks the
//! Ingress.

mod options;

use std::time::Duration;

use annotations_core::reading::{Finding, Reading};
use annotations_core::value::{Invalid, duration, network};
use api_typed::object::Object as _;
use api_typed::traefik::Middleware;
use gateway_core::fragment::Fragment;
use gateway_core::htpasswd;
use gateway_core::model::{
    AuthDialect, BasicAuth, Compression, Filter, ForwardAuth, Limit, PathModifier, Quota,
    RedirectCondition, RedirectTo, RegexRewrite, Rewrite, SourceRanges, Template,
};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::references::{ReferenceError, References};
use super::{FilterBuilder, MIN_COMPRESSED_BYTES, blocked, ignored, refuses_clients};

/// Maximum number of Middleware objects of a route, including the members of chains.
const MAX_MIDDLEWARES: usize = 64;
/// Types that are not supported, and restrict nothing.
const IGNORED_TYPES: [&str; 5] = [
    "circuitBreaker",
    "contentType",
    "errors",
    "grpcWeb",
    "retry",
];

type Translated = Result<Vec<Filter>, ReferenceError>;

fn parse<T: DeserializeOwned>(options: &Value) -> Result<T, ReferenceError> {
    Ok(T::deserialize(options)?)
}

/// Returns the name that Traefik gives to a Middleware.
fn qualified_name(namespace: &str, name: &str) -> String {
    format!("{namespace}-{name}").replace('.', "-")
}

fn redirect(condition: RedirectCondition, location: String, is_permanent: bool) -> Filter {
    let status = if is_permanent { 301 } else { 302 };
    Filter::RedirectTo(RedirectTo {
        condition,
        location: Template(location),
        status,
        preserves_method: true,
    })
}

fn replace(pattern: String, replacement: String) -> Filter {
    Filter::RegexRewrite(RegexRewrite {
        pattern,
        replacement: Template(replacement),
        replaces_matches: true,
    })
}

/// Translates the types that refer to no other object. `zone` names the counters of a limit.
fn self_contained(kind: &str, options: &Value, zone: String) -> Translated {
    let filter = match kind {
        "headers" => return Ok(parse::<options::Headers>(options)?.into_filters()),
        "ipAllowList" | "ipWhiteList" => {
            let options::IpAllowList {
                source_range: ranges,
                ip_strategy,
            } = parse(options)?;
            ip_strategy.check()?;
            let allow = ranges
                .iter()
                .map(|range| network(range.trim()))
                .collect::<Result<_, _>>()?;
            Filter::SourceRanges(SourceRanges {
                allow: Some(allow),
                deny: Vec::new(),
            })
        }
        "rateLimit" => return rate_limit(parse(options)?, zone),
        "redirectScheme" => redirect_scheme(parse(options)?),
        "redirectRegex" => {
            let options::Replacement {
                regex,
                replacement,
                permanent,
            } = parse(options)?;
            redirect(RedirectCondition::Url(regex), replacement, permanent)
        }
        "replacePathRegex" => {
            let options::Replacement {
                regex, replacement, ..
            } = parse(options)?;
            replace(regex, replacement)
        }
        "replacePath" => {
            let path = PathModifier::ReplaceFull(parse::<options::ReplacePath>(options)?.path);
            Filter::Rewrite(Rewrite {
                hostname: None,
                path: Some(path),
            })
        }
        "addPrefix" => {
            let prefix = Template::literal(&parse::<options::AddPrefix>(options)?.prefix);
            replace(
                "^/".to_owned(),
                format!("{}/", prefix.0.trim_end_matches('/')),
            )
        }
        "stripPrefix" => Filter::StripPrefix(parse::<options::StripPrefix>(options)?.prefixes),
        "compress" => {
            let options: options::Compress = parse(options)?;
            Filter::Compress(Compression {
                min_bytes: options
                    .min_response_body_bytes
                    .unwrap_or(MIN_COMPRESSED_BYTES),
                types: options.included_content_types,
                excluded_types: options.excluded_content_types,
            })
        }
        _ => return Err(ReferenceError::MiddlewareType(kind.to_owned())),
    };
    Ok(vec![filter])
}

/// Translates `rateLimit`. An average of 0 means that there is no limit.
fn rate_limit(options: options::RateLimit, zone: String) -> Translated {
    options.source_criterion.ip_strategy.check()?;
    let period = match &options.period {
        Value::Null => Duration::from_secs(1),
        Value::String(text) => duration(text)?,
        other => duration(&other.to_string())?,
    };
    if options.average == 0 {
        return Ok(Vec::new());
    }

    let quota = Quota::Rate {
        requests: options.average,
        period,
        burst: options.burst.max(1),
    };
    Ok(vec![Filter::Limit(Limit {
        zone,
        quota,
        exempt: Vec::new(),
        status: 429,
    })])
}

fn redirect_scheme(options: options::RedirectScheme) -> Filter {
    let options::RedirectScheme {
        scheme,
        port,
        permanent,
    } = options;
    let port = match (scheme.as_str(), port.as_str()) {
        (_, "") | ("http", "80") | ("https", "443") => String::new(),
        _ => format!(":{port}"),
    };

    let location = format!("{scheme}://${{host}}{port}$request_uri");
    redirect(RedirectCondition::SchemeIsNot(scheme), location, permanent)
}

/// Translates `basicAuth`. `references` must resolve names in the Middleware's namespace.
fn basic_auth(references: References<'_>, options: options::BasicAuth) -> Translated {
    let data = references.secret(&options.secret)?;
    let htpasswd = match (
        data.get("username"),
        data.get("password"),
        data.values().next(),
    ) {
        (Some(user), Some(password), _) => htpasswd::line(user, password).ok_or(Invalid(
            "the username in its Secret has a colon or a line break",
        ))?,
        (.., Some(users)) if data.len() == 1 => users.clone(),
        _ => {
            return Err(
                Invalid("its Secret must have exactly one key, or username and password").into(),
            );
        }
    };

    Ok(vec![Filter::BasicAuth(BasicAuth {
        realm: options.realm.unwrap_or_else(|| "traefik".to_owned()),
        htpasswd,
        remove_authorization: options.remove_header,
        user_header: options.header_field,
    })])
}

/// Returns whether annotations, or the Middleware objects that they name, keep some clients out or
/// cannot be enforced. Client certificates do not count: they belong to the hostname.
pub fn refuse_clients(references: References<'_>, reading: &Reading) -> bool {
    let access = &reading.settings.access;
    if access.mechanisms() > 0 || reading.block().is_some() {
        return true;
    }

    let mut fragment = Fragment::default();
    let mut findings = Vec::new();
    let mut builder = FilterBuilder::new(references, "", &mut fragment, &mut findings);
    builder.only_inspects = true;
    builder.add_middlewares(&access.middlewares);
    builder.filters.iter().any(refuses_clients) || builder.findings.iter().any(Finding::blocks)
}

impl<'a> FilterBuilder<'a> {
    /// Adds the filters of the Middleware objects with these qualified names.
    pub(super) fn add_middlewares(&mut self, names: &[String]) {
        // A stack, so that the members of a chain come before the next name.
        let mut pending: Vec<(String, &'a str)> = names
            .iter()
            .rev()
            .map(|name| (name.clone(), self.references.namespace))
            .collect();
        for _ in 0..MAX_MIDDLEWARES {
            let Some((name, namespace)) = pending.pop() else {
                return;
            };
            let subject = format!("Middleware {name}");
            if let Err(problem) = self.add_middleware(&subject, &name, namespace, &mut pending) {
                self.findings.push(blocked(subject, problem));
            }
        }

        if !pending.is_empty() {
            let reason =
                format!("it has more than {MAX_MIDDLEWARES} members, or a chain contains itself");
            self.findings
                .push(blocked("the list of Middleware objects", reason));
        }
    }

    /// Returns the Middleware with a qualified name. Such names are ambiguous, so the preferred
    /// namespace comes first.
    fn find_middleware(
        &self,
        name: &str,
        preferred: &str,
    ) -> Result<&'a Middleware, ReferenceError> {
        let name = name.replace('.', "-");
        let middlewares = self.references.cache.all::<Middleware>().map(AsRef::as_ref);
        let mut candidates: Vec<&Middleware> = middlewares
            .filter(|middleware: &&Middleware| {
                qualified_name(middleware.namespace(), middleware.name()) == name
            })
            .collect();
        if candidates
            .iter()
            .any(|middleware| middleware.namespace() == preferred)
        {
            candidates.retain(|middleware| middleware.namespace() == preferred);
        }

        match candidates[..] {
            [] => Err(ReferenceError::NoMiddleware),
            [only] => Ok(only),
            // Do not pick the older Middleware: its namespace may have taken the name to lift a
            // restriction.
            [first, second, ..] => {
                let name = |middleware: &Middleware| {
                    format!("{}/{}", middleware.namespace(), middleware.name())
                };
                Err(ReferenceError::AmbiguousMiddleware(
                    name(first),
                    name(second),
                ))
            }
        }
    }

    fn add_middleware(
        &mut self,
        subject: &str,
        name: &str,
        preferred_namespace: &str,
        pending: &mut Vec<(String, &'a str)>,
    ) -> Result<(), ReferenceError> {
        let middleware = self.find_middleware(name, preferred_namespace)?;
        let namespace = middleware.namespace();
        let types = &middleware.spec.options;
        let (kind, options) = match types.first_key_value() {
            Some(entry) if types.len() == 1 => entry,
            _ => return Err(Invalid("it must have one type").into()),
        };

        let filters = match kind.as_str() {
            "chain" => {
                for member in parse::<options::Chain>(options)?
                    .middlewares
                    .into_iter()
                    .rev()
                {
                    let member_namespace = member.namespace.as_deref().unwrap_or(namespace);
                    let name = match member.name.strip_suffix("@kubernetescrd") {
                        Some(qualified) => qualified.to_owned(),
                        None => qualified_name(member_namespace, &member.name),
                    };
                    pending.push((name, namespace));
                }
                Vec::new()
            }
            "basicAuth" => basic_auth(
                References {
                    namespace,
                    ..self.references
                },
                parse(options)?,
            )?,
            "forwardAuth" => {
                // A short name of a Service must not depend on the namespace of the Ingress.
                let ingress_namespace =
                    std::mem::replace(&mut self.references.namespace, namespace);
                let filters = parse(options).and_then(|options| self.traefik_forward_auth(options));
                self.references.namespace = ingress_namespace;
                filters?
            }
            "inFlightReq" => self.in_flight(subject, name, parse(options)?)?,
            "buffering" => {
                self.buffers_requests = true;
                let limit = parse::<options::Buffering>(options)?.max_request_body_bytes;
                if limit > 0 && self.max_body_bytes.is_none_or(|current| limit < current) {
                    self.max_body_bytes = Some(limit);
                }
                Vec::new()
            }
            kind if IGNORED_TYPES.contains(&kind) => {
                if kind == "errors"
                    && let Ok(errors) = parse::<options::Errors>(options)
                    && let Some(location) = errors.sign_in()
                {
                    self.sign_in = Some((location, subject.to_owned()));
                }
                self.findings.push(ignored(
                    subject,
                    ReferenceError::MiddlewareType(kind.to_owned()),
                ));
                Vec::new()
            }
            kind => self_contained(kind, options, format!("{}/{name}", self.name))?,
        };

        for filter in filters {
            self.enforce(subject, Ok(filter));
        }
        Ok(())
    }

    fn in_flight(&mut self, subject: &str, name: &str, options: options::InFlight) -> Translated {
        if let Some(source) = options.source_criterion {
            source.ip_strategy.check()?;
        } else {
            let reason = "the limit applies to each client; set sourceCriterion.ipStrategy";
            self.findings
                .push(ignored(format!("the total limit of {subject}"), reason));
        }

        let zone = format!("{}/{name}", self.name);
        let quota = Quota::InFlight(options.amount);
        Ok(vec![Filter::Limit(Limit {
            zone,
            quota,
            exempt: Vec::new(),
            status: 429,
        })])
    }

    fn traefik_forward_auth(&mut self, options: options::ForwardAuth) -> Translated {
        let mut response_headers = options.auth_response_headers;
        if let Some(pattern) = &options.auth_response_headers_regex {
            let start = pattern
                .strip_prefix('^')
                .map(|rest| rest.trim_end_matches(".*"));
            let start = start.filter(|prefix| {
                prefix
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || c == '-')
            });
            let start = start.ok_or(Invalid(
                "authResponseHeadersRegex must be a prefix, such as ^X-Auth-",
            ))?;
            response_headers.push(format!("{start}*"));
        }

        let service = self.auth_service(&options.address, options.tls.insecure_skip_verify)?;
        let mut sign_in = options.auth_signin_url.as_deref().map(Template::literal);
        if let Some((location, subject)) = self.sign_in.take()
            && sign_in.is_none()
        {
            // The Middleware `errors` has an effect after all, so withdraw its finding.
            self.findings
                .retain(|finding| finding.blocks() || finding.subject != subject);
            sign_in = Some(location);
        }

        Ok(vec![Filter::ForwardAuth(Box::new(ForwardAuth {
            dialect: AuthDialect::Traefik,
            server_namespaces: if service.is_none() {
                self.server_namespaces()
            } else {
                Vec::new()
            },
            service,
            url: Template::literal(&options.address),
            method: None,
            request_headers: Some(options.auth_request_headers).filter(|names| !names.is_empty()),
            set_headers: Vec::new(),
            response_headers,
            sign_in,
            cookies: options.add_auth_cookies_to_response,
        }))])
    }
}
