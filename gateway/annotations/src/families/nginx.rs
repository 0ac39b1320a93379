//! Annotations of ingress-nginx: <https://kubernetes.github.io/ingress-nginx/user-guide/nginx-configuration/annotations/>.

use super::snippet::{restricts_nothing, sets_usual_auth_headers};
use crate::settings::{Settings, Verification};
use crate::table::{Entry, Family, Handling, block, enforce, harmless, obey, report};
use crate::value::{
    Invalid, Parsed, allow, boolean, choice, deny, duration, is_off, items, line, location,
    networks, nginx_size, number, once, protocol, reference, same_site, set, token, tokens, url,
};

const SNIPPET: &str = "snippets are never executed; to serve the Ingress without one, name its key in orlop.dev/ignore-annotations";

pub(crate) const FAMILY: Family = Family {
    title: "ingress-nginx",
    prefixes: "nginx.ingress.kubernetes.io",
    entries: ENTRIES,
};

#[rustfmt::skip]
const ENTRIES: &[Entry] = &[
    // Source ranges and authentication.
    enforce("allowlist-source-range whitelist-source-range", "other clients get status 403",
        |s, v| allow(&mut s.access.allow, v)),
    enforce("denylist-source-range", "these clients get status 403", |s, v| deny(&mut s.access.deny, v)),
    enforce("satisfy", "`all`; `any` blocks an Ingress that has several of source ranges, basic auth and `auth-url`",
        |s, v| set(&mut s.access.satisfy_any, choice(v, &[("all", false), ("any", true)], "the value must be all or any"))),
    enforce("auth-type", "`basic`; `digest` blocks the Ingress",
        |s, v| set(&mut s.access.basic.is_enabled, choice(v, &[("basic", true)], "only the type basic is supported"))),
    enforce("auth-secret", "Secret with the users", |s, v| once(&mut s.access.basic.secret, reference(v))),
    enforce("auth-secret-type", "`auth-file` or `auth-map`", secret_type),
    obey("auth-realm", "realm of basic authentication", |s, v| once(&mut s.access.basic.realm, line(v))),
    enforce("auth-url", "server that allows or refuses each request", |s, v| once(&mut s.access.forward.url, url(v))),
    enforce("auth-method", "method of the request to it", |s, v| once(&mut s.access.forward.method, token(v))),
    obey("auth-signin", "location to which its status 401 redirects",
        |s, v| once(&mut s.access.forward.sign_in, location(v))),
    obey("auth-signin-redirect-param", "query parameter of that location with the original URL; `rd` by default",
        |s, v| once(&mut s.access.forward.sign_in_parameter, token(v))),
    enforce("auth-response-headers", "headers that the backend gets from that server, and never from the client",
        |s, v| tokens(v).map(|names| s.access.forward.response_headers.extend(names))),
    obey("auth-request-redirect", "value of `X-Auth-Request-Redirect`",
        |s, v| once(&mut s.access.forward.request_redirect, line(v))),
    enforce("auth-proxy-set-headers", "ConfigMap with headers for that server",
        |s, v| once(&mut s.access.forward.set_headers, reference(v))),
    harmless("auth-always-set-cookie", "cookies of the authentication server are always passed on"),
    harmless("auth-keepalive auth-keepalive-requests auth-keepalive-share-vars auth-keepalive-timeout",
        "the gateway manages its connections itself"),
    report("auth-cache-duration auth-cache-key", "the authentication server is asked for each request"),
    block("enable-global-auth", "there is no global authentication; set auth-url").unless(is_off),
    enforce("auth-tls-secret", "Secret with the CA of client certificates, for all paths of the hostnames",
        client_ca).host_wide(),
    enforce("auth-tls-verify-client", "`on`, `off`, `optional` or `optional_no_ca`", verification).host_wide(),
    enforce("auth-tls-match-cn", "regular expression for the subject; other clients get status 403",
        |s, v| once(&mut s.access.client.subject_pattern, line(v))).host_wide(),
    obey("auth-tls-error-page", "location for clients without a valid certificate",
        |s, v| once(&mut s.access.client.error_page, location(v))),
    obey("auth-tls-pass-certificate-to-upstream", "the backend gets the header `ssl-client-cert`",
        |s, v| set(&mut s.access.client.pass_certificate, boolean(v))),
    enforce("auth-tls-verify-depth", "number of intermediate certificates that a client can send; 1 by default",
        |s, v| set(&mut s.access.client.max_intermediates, number(v).map(Some))).unless(str::is_empty).host_wide(),
    block("enable-modsecurity enable-owasp-core-rules modsecurity-snippet", "there is no web application firewall")
        .unless(is_off),
    harmless("modsecurity-transaction-id", "it only names entries of ModSecurity's log"),
    Entry::new("auth-snippet", Handling::BlockUnless(restricts_nothing), SNIPPET).unless(sets_usual_auth_headers),
    Entry::new("configuration-snippet", Handling::BlockUnless(restricts_nothing), SNIPPET)
        .unless(str::is_empty),
    Entry::new("server-snippet", Handling::BlockUnless(restricts_nothing), SNIPPET).unless(str::is_empty).host_wide(),
    report("stream-snippet", SNIPPET).unless(str::is_empty),

    // Limits.
    enforce("limit-rps", "requests per second of a client on each node; further ones get status 503",
        |s, v| set(&mut s.limits.per_second, number(v))),
    enforce("limit-rpm", "the same per minute", |s, v| set(&mut s.limits.per_minute, number(v))),
    enforce("limit-connections", "requests of a client in flight on each node",
        |s, v| set(&mut s.limits.in_flight, number(v))),
    obey("limit-burst-multiplier", "burst as a multiple of the rate; 5 by default",
        |s, v| once(&mut s.limits.burst_multiplier, number(v))),
    obey("limit-allowlist limit-whitelist", "clients without these limits", |s, v| set(&mut s.limits.exempt, networks(v))),
    report("limit-rate limit-rate-after", "bandwidth is not limited").unless(is_off),
    report("global-rate-limit*", "ingress-nginx has removed it; use limit-rps"),
    obey("proxy-body-size", "larger requests get status 413; `0` means no limit; 1m by default in the class `nginx`",
        |s, v| once(&mut s.max_body_bytes, nginx_size(v))),

    // Paths and redirects.
    enforce("use-regex", "all paths of the hostnames are regular expressions that ignore case",
        |s, v| set(&mut s.routing.uses_regex, boolean(v))).unless(str::is_empty).class_bound(),
    enforce("rewrite-target", "path for the backend, or URL to redirect to, with `$1` to `$9`; implies `use-regex`",
        |s, v| once(&mut s.routing.rewrite_target, line(v))).unless(str::is_empty).class_bound(),
    obey("x-forwarded-prefix", "value of `X-Forwarded-Prefix` in rewritten requests",
        |s, v| once(&mut s.routing.forwarded_prefix, line(v))).class_bound(),
    obey("upstream-vhost", "`Host` header for the backend", |s, v| once(&mut s.routing.upstream_host, line(v)))
        .class_bound(),
    obey("app-root", "path to which `/` is redirected", app_root).class_bound(),
    obey("ssl-redirect", "redirects to HTTPS if the hostname has a certificate; true by default with `spec.tls`",
        |s, v| once(&mut s.redirects.to_https, boolean(v))),
    obey("force-ssl-redirect", "redirects to HTTPS even if it has none",
        |s, v| boolean(v).map(|forces| s.redirects.forces_https |= forces)),
    harmless("preserve-trailing-slash", "redirects always keep a trailing slash"),
    enforce("permanent-redirect", "location for all requests", |s, v| once(&mut s.redirects.permanent, url(v)))
        .unless(str::is_empty),
    obey("permanent-redirect-code", "its status; 301 by default",
        |s, v| once(&mut s.redirects.permanent_status, redirect_status(v))),
    enforce("temporal-redirect", "location for all requests", |s, v| once(&mut s.redirects.temporary, url(v)))
        .unless(str::is_empty),
    obey("temporal-redirect-code", "its status; 302 by default",
        |s, v| once(&mut s.redirects.temporary_status, redirect_status(v))),
    obey("from-to-www-redirect", "redirects the hostname with `www.` added or removed, unless a rule has it",
        |s, v| set(&mut s.redirects.from_www, boolean(v))),
    report("relative-redirects use-port-in-redirects", "redirects have absolute URLs with the default port")
        .unless(is_off),
    report("server-alias", "add a rule for each hostname").unless(str::is_empty),

    // Canaries and sticky cookies.
    enforce("canary", "gets a share of the requests of the same path in another Ingress of the namespace", canary),
    obey("canary-by-header", "header whose values `always` and `never` decide",
        |s, v| once(&mut s.canary.header, token(v))),
    obey("canary-by-header-value", "value of that header which selects the canary",
        |s, v| once(&mut s.canary.header_value, line(v))),
    obey("canary-by-header-pattern", "regular expression for that value",
        |s, v| once(&mut s.canary.header_pattern, line(v))),
    obey("canary-by-cookie", "cookie whose values `always` and `never` decide",
        |s, v| once(&mut s.canary.cookie, token(v))),
    obey("canary-weight", "share of the other requests", |s, v| set(&mut s.canary.weight, number(v))),
    obey("canary-weight-total", "weight of all requests; at least 100", |s, v| set(&mut s.canary.weight_total, number(v))),
    obey("affinity", "`cookie` keeps a client with one pod",
        |s, v| set(&mut s.session.is_enabled, choice(v, &[("cookie", true)], "the value must be cookie"))),
    harmless("affinity-mode", "a session stays with its pod while that is ready"),
    report("affinity-canary-behavior", "a session also stays with a canary").unless(|v| v == "sticky"),
    obey("session-cookie-name", "name of the cookie; `INGRESSCOOKIE` by default",
        |s, v| once(&mut s.session.name, token(v))),
    obey("session-cookie-path", "its `Path`; that of the rule by default",
        |s, v| once(&mut s.session.path, line(v))),
    obey("session-cookie-domain", "its `Domain`", |s, v| once(&mut s.session.domain, token(v))),
    // In the order of the keys, `max-age` comes later. So it has precedence, as in browsers.
    obey("session-cookie-expires session-cookie-max-age", "its `Max-Age`",
        |s, v| set(&mut s.session.max_age_seconds, number(v).map(Some))),
    obey("session-cookie-samesite", "its `SameSite`", |s, v| once(&mut s.session.same_site, same_site(v))),
    obey("session-cookie-secure", "its `Secure`", |s, v| set(&mut s.session.secure, boolean(v))),
    harmless("session-cookie-change-on-failure session-cookie-hash", "a session moves when its pod is not ready"),
    report("session-cookie-conditional-samesite-none", "all browsers get the same cookie").unless(is_off),
    obey("upstream-hash-by", "value whose hash selects the pod", |s, v| once(&mut s.backend.hash_by, line(v))),
    report("upstream-hash-by-subset upstream-hash-by-subset-size", "a hash selects one pod").unless(is_off),
    harmless("load-balance service-upstream", "the gateway balances requests between the ready pods itself"),

    // Backends.
    obey("backend-protocol", "`HTTP`, `HTTPS`, `GRPC` or `GRPCS`; others are reported",
        |s, v| once(&mut s.backend.protocol, protocol(v))).class_bound(),
    enforce("ssl-passthrough", "the backend of the path `/` terminates TLS for the hostname",
        |s, v| set(&mut s.backend.is_passthrough, boolean(v))).class_bound(),
    enforce("proxy-ssl-secret", "Secret with the CA of the backend, and a client certificate",
        |s, v| once(&mut s.backend.tls_secret, reference(v))),
    enforce("proxy-ssl-verify", "`on` verifies the certificate of the backend",
        |s, v| set(&mut s.backend.verifies, choice(v, &[("on", true), ("off", false)], "the value must be on or off"))),
    obey("proxy-ssl-name", "server name of the backend", |s, v| once(&mut s.backend.server_name, line(v))),
    harmless("proxy-ssl-server-name", "`proxy-ssl-name` is always sent"),
    report("proxy-ssl-verify-depth", "a chain to the CA is accepted whatever its length"),
    report("proxy-ssl-ciphers proxy-ssl-protocols ssl-ciphers ssl-prefer-server-ciphers",
        "the gateway uses TLS 1.2 and 1.3 with its own list of ciphers"),
    obey("proxy-read-timeout", "seconds without data from the backend until status 504; 60 by default in the class `nginx`",
        |s, v| once(&mut s.backend.read_timeout, duration(v))),
    harmless("proxy-connect-timeout proxy-send-timeout", "the gateway has its own limits for stalled connections"),
    obey("default-backend", "Service for the requests while the backend has no ready pod",
        |s, v| once(&mut s.backend.fallback_service, reference(v))),
    report("proxy-next-upstream proxy-next-upstream-timeout proxy-next-upstream-tries",
        "the gateway retries only after errors of connections"),
    harmless("client-body-buffer-size proxy-buffer-size proxy-buffering proxy-buffers-number proxy-busy-buffers-size \
        proxy-max-temp-file-size", "only the first MiB of a request is buffered"),
    obey("proxy-request-buffering", "`off` forwards a request without waiting for the first MiB of its body",
        |s, v| once(&mut s.buffers_requests, choice(v, &[("on", true), ("off", false)], "the value must be on or off"))),
    report("proxy-http-version", "the gateway uses HTTP/1.1").unless(|v| v == "1.1"),
    harmless("connection-proxy-header", "connections are kept alive, and upgrades are passed on"),
    report("fastcgi-index fastcgi-params-configmap", "FastCGI is not supported; add a web server to the pod"),
    report("mirror-host mirror-request-body mirror-target", "use the filter RequestMirror of an HTTPRoute"),

    // Responses.
    obey("enable-cors", "allows cross-origin requests", |s, v| set(&mut s.cors.is_enabled, boolean(v))),
    enforce("cors-allow-origin", "their origins", origins).unless(str::is_empty),
    obey("cors-allow-methods", "their methods", |s, v| once(&mut s.cors.methods, tokens(v))),
    obey("cors-allow-headers", "their headers", |s, v| once(&mut s.cors.headers, tokens(v))),
    obey("cors-expose-headers", "headers that scripts may read", |s, v| set(&mut s.cors.expose_headers, tokens(v))),
    enforce("cors-allow-credentials", "whether they may have credentials",
        |s, v| once(&mut s.cors.credentials, boolean(v))),
    obey("cors-max-age", "lifetime of preflight responses", |s, v| once(&mut s.cors.max_age_seconds, number(v))),
    obey("custom-headers", "ConfigMap with headers for responses", |s, v| once(&mut s.response_headers, reference(v))),
    report("custom-http-errors", "clients get the error responses of the backend").unless(str::is_empty),
    harmless("disable-proxy-intercept-errors", "errors are never intercepted"),
    report("proxy-cookie-domain proxy-cookie-path proxy-redirect-from proxy-redirect-to",
        "cookies and locations in responses are not rewritten").unless(is_off),
    harmless("http2-push-preload", "browsers have removed server push"),

    // Logs and traces.
    report("enable-access-log", "the access log is a setting of the nodes"),
    harmless("enable-rewrite-log", "it only helps to debug nginx"),
    report("enable-opentelemetry enable-opentracing opentelemetry-operation-name opentelemetry-trust-incoming-span \
        opentracing-trust-incoming-span",
        "the gateway creates no spans, and passes trace headers on").unless(is_off),
];

fn secret_type(settings: &mut Settings, text: &str) -> Parsed {
    let choices = [("auth-file", false), ("auth-map", true)];
    set(
        &mut settings.access.basic.is_map,
        choice(text, &choices, "the value must be auth-file or auth-map"),
    )
}

fn client_ca(settings: &mut Settings, text: &str) -> Parsed {
    settings.access.client.max_intermediates.get_or_insert(1);
    once(&mut settings.access.client.secret, reference(text))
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
    once(&mut settings.access.client.verification, chosen)
}

fn app_root(settings: &mut Settings, text: &str) -> Parsed {
    let path = if text.starts_with('/') {
        line(text)
    } else {
        Err(Invalid("the value must begin with a slash"))
    };
    once(&mut settings.redirects.app_root, path)
}

fn redirect_status(text: &str) -> Parsed<u16> {
    let status = text
        .parse()
        .ok()
        .filter(|status: &u16| matches!(status, 301..=303 | 307 | 308));
    status.ok_or(Invalid("the value must be 301, 302, 303, 307 or 308"))
}

fn canary(settings: &mut Settings, text: &str) -> Parsed {
    // With an invalid value, the Ingress must not take the paths of the primary one.
    settings.canary.is_enabled = true;
    set(&mut settings.canary.is_enabled, boolean(text))
}

fn origins(settings: &mut Settings, text: &str) -> Parsed {
    let origin = |item: &str| {
        if item == "*" || item.contains("://") {
            line(item)
        } else {
            Err(Invalid(
                "each origin must be * or have a scheme, such as https://example.com",
            ))
        }
    };
    once(
        &mut settings.cors.origins,
        items(text).map(origin).collect(),
    )
}
