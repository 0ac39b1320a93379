//! Translates Traefik's Middleware objects into filters. An unknown type or option blocks the Ingress.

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

/// Maximum number of Middleware objects of a route, including those of chains.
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
        "rateLimit" => {
            let options::RateLimit {
                average,
                period,
                burst,
                source_criterion,
            } = parse(options)?;
            source_criterion.ip_strategy.check()?;
            let period = match &period {
                Value::Null => Duration::from_secs(1),
                Value::String(text) => duration(text)?,
                other => duration(&other.to_string())?,
            };
            if average == 0 {
                return Ok(Vec::new());
            }
            let quota = Quota::Rate {
                requests: average,
                period,
                burst: burst.max(1),
            };
            Filter::Limit(Limit {
                zone,
                quota,
                exempt: Vec::new(),
                status: 429,
            })
        }
        "redirectScheme" => {
            let options::RedirectScheme {
                scheme,
                port,
                permanent,
            } = parse(options)?;
            let is_default = matches!(
                (&*scheme, &*port),
                (_, "") | ("http", "80") | ("https", "443")
            );
            let port = if is_default {
                String::new()
            } else {
                format!(":{port}")
            };
            let location = format!("{scheme}://${{host}}{port}$request_uri");
            redirect(RedirectCondition::SchemeIsNot(scheme), location, permanent)
        }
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

/// Translates `basicAuth`. `references` are those of the Middleware's namespace.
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

/// Returns whether annotations, or the Middleware objects that they name, keep some clients out or cannot be enforced.
/// Client certificates do not count: they belong to the hostname.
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

    /// Returns the Middleware with a qualified name. Such names are ambiguous, so the preferred namespace comes first.
    fn find_middleware(
        &self,
        name: &str,
        preferred: &str,
    ) -> Result<&'a Middleware, ReferenceError> {
        let name = name.replace('.', "-");
        let all = self.references.cache.all::<Middleware>().map(AsRef::as_ref);
        let mut found: Vec<&Middleware> = all
            .filter(|it: &&Middleware| qualified_name(it.namespace(), it.name()) == name)
            .collect();
        if found.iter().any(|it| it.namespace() == preferred) {
            found.retain(|it| it.namespace() == preferred);
        }
        match found[..] {
            [] => Err(ReferenceError::NoMiddleware),
            [only] => Ok(only),
            // The older one could be that of a namespace which has taken the name to lift a restriction.
            [first, second, ..] => {
                let name = |it: &Middleware| format!("{}/{}", it.namespace(), it.name());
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
        let (kind, options) = types
            .first_key_value()
            .filter(|_| types.len() == 1)
            .ok_or(Invalid("it must have one type"))?;
        let filters = match kind.as_str() {
            "chain" => {
                for member in parse::<options::Chain>(options)?
                    .middlewares
                    .into_iter()
                    .rev()
                {
                    let own = qualified_name(
                        member.namespace.as_deref().unwrap_or(namespace),
                        &member.name,
                    );
                    let name = member
                        .name
                        .strip_suffix("@kubernetescrd")
                        .map_or(own, str::to_owned);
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
                let own = std::mem::replace(&mut self.references.namespace, namespace);
                let filters = parse(options).and_then(|options| self.traefik_forward_auth(options));
                self.references.namespace = own;
                filters?
            }
            "inFlightReq" => self.in_flight(subject, name, parse(options)?)?,
            "buffering" => {
                self.buffers_requests = true;
                let limit = parse::<options::Buffering>(options)?.max_request_body_bytes;
                self.max_body_bytes = self
                    .max_body_bytes
                    .into_iter()
                    .chain((limit > 0).then_some(limit))
                    .min();
                Vec::new()
            }
            kind if IGNORED_TYPES.contains(&kind) => {
                let errors = parse::<options::Errors>(options)
                    .ok()
                    .filter(|_| kind == "errors");
                if let Some(location) = errors.and_then(|it| it.sign_in()) {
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
        filters
            .into_iter()
            .for_each(|filter| self.enforce(subject, Ok(filter)));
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
            let start =
                start.filter(|it| it.chars().all(|c| c.is_ascii_alphanumeric() || c == '-'));
            let start = start.ok_or(Invalid(
                "authResponseHeadersRegex must be a prefix, such as ^X-Auth-",
            ))?;
            response_headers.push(format!("{start}*"));
        }
        let service = self.auth_service(&options.address, options.tls.insecure_skip_verify)?;
        let mut sign_in = options.auth_signin_url.as_deref().map(Template::literal);
        if let Some((location, subject)) = self.sign_in.take().filter(|_| sign_in.is_none()) {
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
