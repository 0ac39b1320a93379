//! Supported options of the types of Traefik's Middleware. Fields with an underscore are accepted,
//! and change nothing.

use std::collections::BTreeMap;

use annotations_core::value::Invalid;
use gateway_core::model::{Cors, Filter, HeaderModifier, RedirectTo, Template};
use serde::Deserialize;
use serde_json::Value;

/// Defines structures that refuse unknown fields.
macro_rules! options {
    ($($name:ident { $($(#[$attribute:meta])* $field:ident: $type:ty,)* })*) => {$(
        #[derive(Default, Deserialize)]
        #[serde(default, deny_unknown_fields, rename_all = "camelCase")]
        pub(super) struct $name { $($(#[$attribute])* pub $field: $type,)* }
    )*};
}

options! {
    AddPrefix { prefix: String, }
    BasicAuth {
        secret: String,
        realm: Option<String>,
        remove_header: bool,
        header_field: Option<String>,
    }
    Buffering {
        max_request_body_bytes: u64,
        #[serde(rename = "memRequestBodyBytes")] _request_memory: u64,
        #[serde(rename = "memResponseBodyBytes")] _response_memory: u64,
        #[serde(rename = "maxResponseBodyBytes")] _response_limit: u64,
        #[serde(rename = "retryExpression")] _retries: String,
    }
    Chain { middlewares: Vec<Member>, }
    Member { name: String, namespace: Option<String>, }
    Compress {
        excluded_content_types: Vec<String>,
        included_content_types: Vec<String>,
        min_response_body_bytes: Option<u64>,
        #[serde(rename = "encodings")] _encodings: Vec<String>,
        #[serde(rename = "defaultEncoding")] _default_encoding: String,
    }
    Errors {
        status: Vec<String>,
        query: String,
        #[serde(rename = "service")] _service: Value,
        #[serde(rename = "statusRewrites")] _rewrites: Value,
    }
    ForwardAuth {
        address: String,
        auth_request_headers: Vec<String>,
        auth_response_headers: Vec<String>,
        auth_response_headers_regex: Option<String>,
        add_auth_cookies_to_response: Vec<String>,
        #[serde(rename = "authSigninURL")] auth_signin_url: Option<String>,
        tls: ClientTls,
        // The nodes decide which proxies are trusted.
        #[serde(rename = "trustForwardHeader")] _trusts: bool,
        #[serde(rename = "maxResponseBodySize")] _response_limit: i64,
        #[serde(rename = "preserveLocationHeader")] _preserves_location: bool,
    }
    ClientTls { insecure_skip_verify: bool, }
    Headers {
        custom_request_headers: BTreeMap<String, String>,
        custom_response_headers: BTreeMap<String, String>,
        access_control_allow_credentials: bool,
        access_control_allow_headers: Vec<String>,
        access_control_allow_methods: Vec<String>,
        access_control_allow_origin_list: Vec<String>,
        access_control_expose_headers: Vec<String>,
        access_control_max_age: u32,
        sts_seconds: u64,
        sts_include_subdomains: bool,
        sts_preload: bool,
        frame_deny: bool,
        custom_frame_options_value: String,
        content_type_nosniff: bool,
        browser_xss_filter: bool,
        #[serde(rename = "customBrowserXSSValue")] custom_browser_xss_value: String,
        content_security_policy: String,
        content_security_policy_report_only: String,
        referrer_policy: String,
        permissions_policy: String,
        feature_policy: String,
        ssl_redirect: bool,
        #[serde(rename = "addVaryHeader")] _varies: bool,
        #[serde(rename = "forceSTSHeader")] _forces_sts: bool,
        #[serde(rename = "hostsProxyHeaders")] _host_headers: Vec<String>,
        #[serde(rename = "sslHost")] _tls_host: String,
        #[serde(rename = "sslProxyHeaders")] _tls_headers: BTreeMap<String, String>,
    }
    InFlight { amount: u32, source_criterion: Option<Source>, }
    IpAllowList { source_range: Vec<String>, ip_strategy: IpStrategy, }
    IpStrategy { depth: u32, }
    RateLimit { average: u32, period: Value, burst: u32, source_criterion: Source, }
    Source { ip_strategy: IpStrategy, }
    RedirectScheme { scheme: String, port: String, permanent: bool, }
    Replacement { regex: String, replacement: String, permanent: bool, }
    ReplacePath { path: String, }
    StripPrefix { prefixes: Vec<String>, #[serde(rename = "forceSlash")] _forces_slash: bool, }
}

/// Returns the changes for these values. An empty one removes its header.
fn modifier(headers: BTreeMap<String, String>) -> Option<HeaderModifier> {
    if headers.is_empty() {
        return None;
    }

    let (removed, set): (Vec<_>, Vec<_>) =
        headers.into_iter().partition(|(_, value)| value.is_empty());
    let remove = removed.into_iter().map(|(name, _)| name).collect();
    Some(HeaderModifier {
        set,
        add: Vec::new(),
        remove,
    })
}

impl IpStrategy {
    /// Checks that the strategy selects the same client address as the gateway.
    ///
    /// # Errors
    ///
    /// Fails if `depth` is set.
    pub fn check(&self) -> Result<(), Invalid> {
        if self.depth == 0 {
            return Ok(());
        }
        Err(Invalid(
            "ipStrategy.depth is not supported; remove it, and let the nodes trust the proxy",
        ))
    }
}

impl Errors {
    /// Returns the location to which status 401 redirects, if the page for it is one of
    /// oauth2-proxy.
    pub fn sign_in(&self) -> Option<Template> {
        let includes = |range: &String| {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            first.parse().is_ok_and(|status: u16| status <= 401)
                && last.parse().is_ok_and(|status: u16| status >= 401)
        };
        if !self.query.starts_with("/oauth2/") || !self.status.iter().any(includes) {
            return None;
        }

        let Template(query) = Template::literal(&self.query);
        let location = query.replace("{url}", "$scheme://$http_host$escaped_request_uri");
        Some(Template(location))
    }
}

impl Headers {
    pub fn into_filters(self) -> Vec<Filter> {
        let when = |condition: bool, value: &'static str| if condition { value } else { "" };
        let subdomains = when(self.sts_include_subdomains, "; includeSubDomains");
        let preload = when(self.sts_preload, "; preload");
        let sts = format!("max-age={}{subdomains}{preload}", self.sts_seconds);
        // Of two values for a header, the later one counts.
        let security = [
            (
                "Strict-Transport-Security",
                if self.sts_seconds > 0 {
                    sts.as_str()
                } else {
                    ""
                },
            ),
            ("X-Frame-Options", when(self.frame_deny, "DENY")),
            ("X-Frame-Options", self.custom_frame_options_value.as_str()),
            (
                "X-Content-Type-Options",
                when(self.content_type_nosniff, "nosniff"),
            ),
            (
                "X-XSS-Protection",
                when(self.browser_xss_filter, "1; mode=block"),
            ),
            ("X-XSS-Protection", self.custom_browser_xss_value.as_str()),
            (
                "Content-Security-Policy",
                self.content_security_policy.trim(),
            ),
            (
                "Content-Security-Policy-Report-Only",
                self.content_security_policy_report_only.trim(),
            ),
            ("Referrer-Policy", self.referrer_policy.as_str()),
            ("Permissions-Policy", self.permissions_policy.trim()),
            ("Feature-Policy", self.feature_policy.trim()),
        ];
        let mut response = self.custom_response_headers;
        let given = security.into_iter().filter(|(_, value)| !value.is_empty());
        response.extend(given.map(|(name, value)| (name.to_owned(), value.to_owned())));

        // Traefik compares origins literally, and sends `*` as it is, which browsers refuse with
        // credentials.
        let mut origins = self.access_control_allow_origin_list;
        origins.retain(|origin| origin == "*" || !origin.contains('*'));
        let cors = Cors {
            allow_credentials: self.access_control_allow_credentials
                && origins.iter().all(|origin| origin != "*"),
            allow_origins: origins,
            allow_methods: self.access_control_allow_methods,
            allow_headers: self.access_control_allow_headers,
            expose_headers: self.access_control_expose_headers,
            max_age_seconds: self.access_control_max_age,
        };

        let mut filters = Vec::new();
        if self.ssl_redirect {
            filters.push(Filter::RedirectTo(RedirectTo {
                status: 301,
                ..RedirectTo::to_https()
            }));
        }
        if let Some(changes) = modifier(self.custom_request_headers) {
            filters.push(Filter::RequestHeaders(changes));
        }
        if let Some(changes) = modifier(response) {
            filters.push(Filter::ResponseHeaders(changes));
        }
        if !cors.allow_origins.is_empty() {
            filters.push(Filter::Cors(cors));
        }
        filters
    }
}
