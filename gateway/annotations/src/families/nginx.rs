//! Annotations of ingress-nginx:
//! <https://kubernetes.github.io/ingress-nginx/user-guide/nginx-configuration/annotations/>.
//!
//! [`crate::table`] explains how to read the entries.

use super::snippet::{restricts_nothing, sets_usual_auth_headers};
use crate::settings::{Settings, Verification};
use crate::table::{Entry, Family, Handling, block, enforce, harmless, obey, report};
use crate::value::{
    Invalid, Parsed, allow, boolean, choice, deny, duration, is_off, items, line, location,
    networks, nginx_size, number, protocol, reference, same_site, set, set_once, token, tokens,
    url,
};

const SNIPPET_NOTE: &str = "snippets are never executed; to serve the Ingress without one, name \
    its key in orlop.dev/ignore-annotations";

pub(crate) const FAMILY: Family = Family {
    title: "ingress-nginx",
    prefixes: "nginx.ingress.kubernetes.io",
    entries: ENTRIES,
};

const ENTRIES: &[Entry] = &[
    // Source ranges and authentication.
    enforce(
        "allowlist-source-range whitelist-source-range",
        "other clients get status 403",
        |settings, value| allow(&mut settings.access.allow, value),
    ),
    enforce(
        "denylist-source-range",
        "these clients get status 403",
        |settings, value| deny(&mut settings.access.deny, value),
    ),
    enforce(
        "satisfy",
        "`all`; `any` blocks an Ingress that has several of source ranges, basic auth and \
         `auth-url`",
        |settings, value| {
            set(
                &mut settings.access.satisfy_any,
                choice(
                    value,
                    &[("all", false), ("any", true)],
                    "the value must be all or any",
                ),
            )
        },
    ),
    enforce(
        "auth-type",
        "`basic`; `digest` blocks the Ingress",
        |settings, value| {
            set(
                &mut settings.access.basic.is_enabled,
                choice(
                    value,
                    &[("basic", true)],
                    "only the type basic is supported",
                ),
            )
        },
    ),
    enforce("auth-secret", "Secret with the users", |settings, value| {
        set_once(&mut settings.access.basic.secret, reference(value))
    }),
    enforce(
        "auth-secret-type",
        "`auth-file` or `auth-map`",
        set_secret_type,
    ),
    obey(
        "auth-realm",
        "realm of basic authentication",
        |settings, value| set_once(&mut settings.access.basic.realm, line(value)),
    ),
    enforce(
        "auth-url",
        "server that allows or refuses each request",
        |settings, value| set_once(&mut settings.access.forward.url, url(value)),
    ),
    enforce(
        "auth-method",
        "method of the request to it",
        |settings, value| set_once(&mut settings.access.forward.method, token(value)),
    ),
    obey(
        "auth-signin",
        "location to which its status 401 redirects",
        |settings, value| set_once(&mut settings.access.forward.sign_in, location(value)),
    ),
    obey(
        "auth-signin-redirect-param",
        "query parameter of that location with the original URL; `rd` by default",
        |settings, value| set_once(&mut settings.access.forward.sign_in_parameter, token(value)),
    ),
    enforce(
        "auth-response-headers",
        "headers that the backend gets from that server, and never from the client",
        |settings, value| {
            tokens(value).map(|names| settings.access.forward.response_headers.extend(names))
        },
    ),
    obey(
        "auth-request-redirect",
        "value of `X-Auth-Request-Redirect`",
        |settings, value| set_once(&mut settings.access.forward.request_redirect, line(value)),
    ),
    enforce(
        "auth-proxy-set-headers",
        "ConfigMap with headers for that server",
        |settings, value| set_once(&mut settings.access.forward.set_headers, reference(value)),
    ),
    harmless(
        "auth-always-set-cookie",
        "cookies of the authentication server are always passed on",
    ),
    harmless(
        "auth-keepalive auth-keepalive-requests auth-keepalive-share-vars auth-keepalive-timeout",
        "the gateway manages its connections itself",
    ),
    report(
        "auth-cache-duration auth-cache-key",
        "the authentication server is asked for each request",
    ),
    block(
        "enable-global-auth",
        "there is no global authentication; set auth-url",
    )
    .harmless_if(is_off),
    enforce(
        "auth-tls-secret",
        "Secret with the CA of client certificates, for all paths of the hostnames",
        set_client_ca,
    )
    .host_wide(),
    enforce(
        "auth-tls-verify-client",
        "`on`, `off`, `optional` or `optional_no_ca`",
        verification,
    )
    .host_wide(),
    enforce(
        "auth-tls-match-cn",
        "regular expression for the subject; other clients get status 403",
        |settings, value| set_once(&mut settings.access.client.subject_pattern, line(value)),
    )
    .host_wide(),
    obey(
        "auth-tls-error-page",
        "location for clients without a valid certificate",
        |settings, value| set_once(&mut settings.access.client.error_page, location(value)),
    ),
    obey(
        "auth-tls-pass-certificate-to-upstream",
        "the backend gets the header `ssl-client-cert`",
        |settings, value| set(&mut settings.access.client.pass_certificate, boolean(value)),
    ),
    enforce(
        "auth-tls-verify-depth",
        "number of intermediate certificates that a client can send; 1 by default",
        |settings, value| {
            set(
                &mut settings.access.client.max_intermediates,
                number(value).map(Some),
            )
        },
    )
    .harmless_if(str::is_empty)
    .host_wide(),
    block(
        "enable-modsecurity enable-owasp-core-rules modsecurity-snippet",
        "there is no web application firewall",
    )
    .harmless_if(is_off),
    harmless(
        "modsecurity-transaction-id",
        "it only names entries of ModSecurity's log",
    ),
    Entry::new(
        "auth-snippet",
        Handling::BlockUnless(restricts_nothing),
        SNIPPET_NOTE,
    )
    .harmless_if(sets_usual_auth_headers),
    Entry::new(
        "configuration-snippet",
        Handling::BlockUnless(restricts_nothing),
        SNIPPET_NOTE,
    )
    .harmless_if(str::is_empty),
    Entry::new(
        "server-snippet",
        Handling::BlockUnless(restricts_nothing),
        SNIPPET_NOTE,
    )
    .harmless_if(str::is_empty)
    .host_wide(),
    report("stream-snippet", SNIPPET_NOTE).harmless_if(str::is_empty),
    // Limits.
    enforce(
        "limit-rps",
        "requests per second of a client on each node; further ones get status 503",
        |settings, value| set(&mut settings.limits.per_second, number(value)),
    ),
    enforce("limit-rpm", "the same per minute", |settings, value| {
        set(&mut settings.limits.per_minute, number(value))
    }),
    enforce(
        "limit-connections",
        "requests of a client in flight on each node",
        |settings, value| set(&mut settings.limits.in_flight, number(value)),
    ),
    obey(
        "limit-burst-multiplier",
        "burst as a multiple of the rate; 5 by default",
        |settings, value| set_once(&mut settings.limits.burst_multiplier, number(value)),
    ),
    obey(
        "limit-allowlist limit-whitelist",
        "clients without these limits",
        |settings, value| set(&mut settings.limits.exempt, networks(value)),
    ),
    report("limit-rate limit-rate-after", "bandwidth is not limited").harmless_if(is_off),
    report(
        "global-rate-limit*",
        "ingress-nginx has removed it; use limit-rps",
    ),
    obey(
        "proxy-body-size",
        "larger requests get status 413; `0` means no limit; 1m by default in the class `nginx`",
        |settings, value| set_once(&mut settings.max_body_bytes, nginx_size(value)),
    ),
    // Paths and redirects.
    enforce(
        "use-regex",
        "all paths of the hostnames are regular expressions that ignore case",
        |settings, value| set(&mut settings.routing.uses_regex, boolean(value)),
    )
    .harmless_if(str::is_empty)
    .skip_in_foreign_class(),
    enforce(
        "rewrite-target",
        "path for the backend, or URL to redirect to, with `$1` to `$9`; implies `use-regex`",
        |settings, value| set_once(&mut settings.routing.rewrite_target, line(value)),
    )
    .harmless_if(str::is_empty)
    .skip_in_foreign_class(),
    obey(
        "x-forwarded-prefix",
        "value of `X-Forwarded-Prefix` in rewritten requests",
        |settings, value| set_once(&mut settings.routing.forwarded_prefix, line(value)),
    )
    .skip_in_foreign_class(),
    obey(
        "upstream-vhost",
        "`Host` header for the backend",
        |settings, value| set_once(&mut settings.routing.upstream_host, line(value)),
    )
    .skip_in_foreign_class(),
    obey("app-root", "path to which `/` is redirected", app_root).skip_in_foreign_class(),
    obey(
        "ssl-redirect",
        "redirects to HTTPS if the hostname has a certificate; true by default with `spec.tls`",
        |settings, value| set_once(&mut settings.redirects.to_https, boolean(value)),
    ),
    obey(
        "force-ssl-redirect",
        "redirects to HTTPS even if it has none",
        |settings, value| boolean(value).map(|forces| settings.redirects.forces_https |= forces),
    ),
    harmless(
        "preserve-trailing-slash",
        "redirects always keep a trailing slash",
    ),
    enforce(
        "permanent-redirect",
        "location for all requests",
        |settings, value| set_once(&mut settings.redirects.permanent, url(value)),
    )
    .harmless_if(str::is_empty),
    obey(
        "permanent-redirect-code",
        "its status; 301 by default",
        |settings, value| {
            set_once(
                &mut settings.redirects.permanent_status,
                redirect_status(value),
            )
        },
    ),
    enforce(
        "temporal-redirect",
        "location for all requests",
        |settings, value| set_once(&mut settings.redirects.temporary, url(value)),
    )
    .harmless_if(str::is_empty),
    obey(
        "temporal-redirect-code",
        "its status; 302 by default",
        |settings, value| {
            set_once(
                &mut settings.redirects.temporary_status,
                redirect_status(value),
            )
        },
    ),
    obey(
        "from-to-www-redirect",
        "redirects the hostname with `www.` added or removed, unless a rule has it",
        |settings, value| set(&mut settings.redirects.from_www, boolean(value)),
    ),
    report(
        "relative-redirects use-port-in-redirects",
        "redirects have absolute URLs with the default port",
    )
    .harmless_if(is_off),
    report("server-alias", "add a rule for each hostname").harmless_if(str::is_empty),
    // Canaries and sticky cookies.
    enforce(
        "canary",
        "gets a share of the requests of the same path in another Ingress of the namespace",
        canary,
    ),
    obey(
        "canary-by-header",
        "header whose values `always` and `never` decide",
        |settings, value| set_once(&mut settings.canary.header, token(value)),
    ),
    obey(
        "canary-by-header-value",
        "value of that header which selects the canary",
        |settings, value| set_once(&mut settings.canary.header_value, line(value)),
    ),
    obey(
        "canary-by-header-pattern",
        "regular expression for that value",
        |settings, value| set_once(&mut settings.canary.header_pattern, line(value)),
    ),
    obey(
        "canary-by-cookie",
        "cookie whose values `always` and `never` decide",
        |settings, value| set_once(&mut settings.canary.cookie, token(value)),
    ),
    obey(
        "canary-weight",
        "share of the other requests",
        |settings, value| set(&mut settings.canary.weight, number(value)),
    ),
    obey(
        "canary-weight-total",
        "weight of all requests; at least 100",
        |settings, value| set(&mut settings.canary.weight_total, number(value)),
    ),
    obey(
        "affinity",
        "`cookie` keeps a client with one pod",
        |settings, value| {
            set(
                &mut settings.session.is_enabled,
                choice(value, &[("cookie", true)], "the value must be cookie"),
            )
        },
    ),
    harmless(
        "affinity-mode",
        "a session stays with its pod while that is ready",
    ),
    report(
        "affinity-canary-behavior",
        "a session also stays with a canary",
    )
    .harmless_if(|value| value == "sticky"),
    obey(
        "session-cookie-name",
        "name of the cookie; `INGRESSCOOKIE` by default",
        |settings, value| set_once(&mut settings.session.name, token(value)),
    ),
    obey(
        "session-cookie-path",
        "its `Path`; that of the rule by default",
        |settings, value| set_once(&mut settings.session.path, line(value)),
    ),
    obey(
        "session-cookie-domain",
        "its `Domain`",
        |settings, value| set_once(&mut settings.session.domain, token(value)),
    ),
    // In the order of the keys, `max-age` comes later. So it has precedence, as in browsers.
    obey(
        "session-cookie-expires session-cookie-max-age",
        "its `Max-Age`",
        |settings, value| {
            set(
                &mut settings.session.max_age_seconds,
                number(value).map(Some),
            )
        },
    ),
    obey(
        "session-cookie-samesite",
        "its `SameSite`",
        |settings, value| set_once(&mut settings.session.same_site, same_site(value)),
    ),
    obey(
        "session-cookie-secure",
        "its `Secure`",
        |settings, value| set(&mut settings.session.secure, boolean(value)),
    ),
    harmless(
        "session-cookie-change-on-failure session-cookie-hash",
        "a session moves when its pod is not ready",
    ),
    report(
        "session-cookie-conditional-samesite-none",
        "all browsers get the same cookie",
    )
    .harmless_if(is_off),
    obey(
        "upstream-hash-by",
        "value whose hash selects the pod",
        |settings, value| set_once(&mut settings.backend.hash_by, line(value)),
    ),
    report(
        "upstream-hash-by-subset upstream-hash-by-subset-size",
        "a hash selects one pod",
    )
    .harmless_if(is_off),
    harmless(
        "load-balance service-upstream",
        "the gateway balances requests between the ready pods itself",
    ),
    // Backends.
    obey(
        "backend-protocol",
        "`HTTP`, `HTTPS`, `GRPC` or `GRPCS`; others are reported",
        |settings, value| set_once(&mut settings.backend.protocol, protocol(value)),
    )
    .skip_in_foreign_class(),
    enforce(
        "ssl-passthrough",
        "the backend of the path `/` terminates TLS for the hostname",
        |settings, value| set(&mut settings.backend.is_passthrough, boolean(value)),
    )
    .skip_in_foreign_class(),
    enforce(
        "proxy-ssl-secret",
        "Secret with the CA of the backend, and a client certificate",
        |settings, value| set_once(&mut settings.backend.tls_secret, reference(value)),
    ),
    enforce(
        "proxy-ssl-verify",
        "`on` verifies the certificate of the backend",
        |settings, value| {
            set(
                &mut settings.backend.verifies,
                choice(
                    value,
                    &[("on", true), ("off", false)],
                    "the value must be on or off",
                ),
            )
        },
    ),
    obey(
        "proxy-ssl-name",
        "server name of the backend",
        |settings, value| set_once(&mut settings.backend.server_name, line(value)),
    ),
    harmless("proxy-ssl-server-name", "`proxy-ssl-name` is always sent"),
    report(
        "proxy-ssl-verify-depth",
        "a chain to the CA is accepted whatever its length",
    ),
    report(
        "proxy-ssl-ciphers proxy-ssl-protocols ssl-ciphers ssl-prefer-server-ciphers",
        "the gateway uses TLS 1.2 and 1.3 with its own list of ciphers",
    ),
    obey(
        "proxy-read-timeout",
        "seconds without data from the backend until status 504; 60 by default in the class \
         `nginx`",
        |settings, value| set_once(&mut settings.backend.read_timeout, duration(value)),
    ),
    harmless(
        "proxy-connect-timeout proxy-send-timeout",
        "the gateway has its own limits for stalled connections",
    ),
    obey(
        "default-backend",
        "Service for the requests while the backend has no ready pod",
        |settings, value| set_once(&mut settings.backend.fallback_service, reference(value)),
    ),
    report(
        "proxy-next-upstream proxy-next-upstream-timeout proxy-next-upstream-tries",
        "the gateway retries only after errors of connections",
    ),
    harmless(
        "client-body-buffer-size proxy-buffer-size proxy-buffering proxy-buffers-number \
         proxy-busy-buffers-size proxy-max-temp-file-size",
        "only the first MiB of a request is buffered",
    ),
    obey(
        "proxy-request-buffering",
        "`off` forwards a request without waiting for the first MiB of its body",
        |settings, value| {
            set_once(
                &mut settings.buffers_requests,
                choice(
                    value,
                    &[("on", true), ("off", false)],
                    "the value must be on or off",
                ),
            )
        },
    ),
    report("proxy-http-version", "the gateway uses HTTP/1.1").harmless_if(|value| value == "1.1"),
    harmless(
        "connection-proxy-header",
        "connections are kept alive, and upgrades are passed on",
    ),
    report(
        "fastcgi-index fastcgi-params-configmap",
        "FastCGI is not supported; add a web server to the pod",
    ),
    report(
        "mirror-host mirror-request-body mirror-target",
        "use the filter RequestMirror of an HTTPRoute",
    ),
    // Responses.
    obey(
        "enable-cors",
        "allows cross-origin requests",
        |settings, value| set(&mut settings.cors.is_enabled, boolean(value)),
    ),
    enforce("cors-allow-origin", "their origins", origins).harmless_if(str::is_empty),
    obey("cors-allow-methods", "their methods", |settings, value| {
        set_once(&mut settings.cors.methods, tokens(value))
    }),
    obey("cors-allow-headers", "their headers", |settings, value| {
        set_once(&mut settings.cors.headers, tokens(value))
    }),
    obey(
        "cors-expose-headers",
        "headers that scripts may read",
        |settings, value| set(&mut settings.cors.expose_headers, tokens(value)),
    ),
    enforce(
        "cors-allow-credentials",
        "whether they may have credentials",
        |settings, value| set_once(&mut settings.cors.credentials, boolean(value)),
    ),
    obey(
        "cors-max-age",
        "lifetime of preflight responses",
        |settings, value| set_once(&mut settings.cors.max_age_seconds, number(value)),
    ),
    obey(
        "custom-headers",
        "ConfigMap with headers for responses",
        |settings, value| set_once(&mut settings.response_headers, reference(value)),
    ),
    report(
        "custom-http-errors",
        "clients get the error responses of the backend",
    )
    .harmless_if(str::is_empty),
    harmless(
        "disable-proxy-intercept-errors",
        "errors are never intercepted",
    ),
    report(
        "proxy-cookie-domain proxy-cookie-path proxy-redirect-from proxy-redirect-to",
        "cookies and locations in responses are not rewritten",
    )
    .harmless_if(is_off),
    harmless("http2-push-preload", "browsers have removed server push"),
    // Logs and traces.
    report(
        "enable-access-log",
        "the access log is a setting of the nodes",
    ),
    harmless("enable-rewrite-log", "it only helps to debug nginx"),
    report(
        "enable-opentelemetry enable-opentracing opentelemetry-operation-name \
         opentelemetry-trust-incoming-span opentracing-trust-incoming-span",
        "the gateway creates no spans, and passes trace headers on",
    )
    .harmless_if(is_off),
];

fn set_secret_type(settings: &mut Settings, text: &str) -> Parsed {
    let choices = [("auth-file", false), ("auth-map", true)];
    set(
        &mut settings.access.basic.is_map,
        choice(text, &choices, "the value must be auth-file or auth-map"),
    )
}

fn set_client_ca(settings: &mut Settings, text: &str) -> Parsed {
    // This is the default of `auth-tls-verify-depth`.
    settings.access.client.max_intermediates.get_or_insert(1);
    set_once(&mut settings.access.client.secret, reference(text))
}

fn verification(settings: &mut Settings, text: &str) -> Parsed {
    let choices = [
        ("on", Verification::On),
        ("off", Verification::Off),
        ("optional", Verification::Optional),
        ("optional_no_ca", Verification::OptionalNoCa),
    ];
    let chosen = choice(
        text,
        &choices,
        "the value must be on, off, optional or optional_no_ca",
    );
    set_once(&mut settings.access.client.verification, chosen)
}

fn app_root(settings: &mut Settings, text: &str) -> Parsed {
    let path = if text.starts_with('/') {
        line(text)
    } else {
        Err(Invalid("the value must begin with a slash"))
    };
    set_once(&mut settings.redirects.app_root, path)
}

fn redirect_status(text: &str) -> Parsed<u16> {
    match text.parse() {
        Ok(status @ (301..=303 | 307 | 308)) => Ok(status),
        _ => Err(Invalid("the value must be 301, 302, 303, 307 or 308")),
    }
}

fn canary(settings: &mut Settings, text: &str) -> Parsed {
    // If the value is invalid, the Ingress stays a canary, so that it cannot take over the paths of
    // the primary Ingress.
    settings.canary.is_enabled = true;
    set(&mut settings.canary.is_enabled, boolean(text))
}

fn origins(settings: &mut Settings, text: &str) -> Parsed {
    set_once(
        &mut settings.cors.origins,
        items(text).map(origin).collect(),
    )
}

fn origin(text: &str) -> Parsed<String> {
    if text != "*" && !text.contains("://") {
        return Err(Invalid(
            "each origin must be * or have a scheme, such as https://example.com",
        ));
    }
    line(text)
}
