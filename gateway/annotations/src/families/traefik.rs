//! Annotations of Traefik:
//! <https://doc.traefik.io/traefik/reference/routing-configuration/kubernetes/ingress/>.
//!
//! [`crate::table`] explains how to read the entries.

use crate::settings::{PathMatcher, Settings};
use crate::table::{Entry, Family, TRAEFIK_PREFIX, block, enforce, harmless, obey, report};
use crate::value::{
    Invalid, Parsed, boolean, choice, is_off, items, line, number, protocol, same_site, set,
    set_once, token,
};

/// Annotations of an Ingress.
pub(crate) const FAMILY: Family = Family {
    title: "Traefik",
    prefixes: TRAEFIK_PREFIX,
    entries: INGRESS_ENTRIES,
};
/// Annotations of a Service that is the backend of an Ingress.
pub(crate) const SERVICE: Family = Family {
    title: "Traefik, at a Service",
    prefixes: TRAEFIK_PREFIX,
    entries: SERVICE_ENTRIES,
};

const INGRESS_ENTRIES: &[Entry] = &[
    enforce(
        "router.middlewares",
        "Middleware objects, as `NAMESPACE-NAME@kubernetescrd`",
        middlewares,
    ),
    enforce(
        "router.entrypoints",
        "`web` or `http` is port 80, `websecure` or `https` is port 443; others block the Ingress",
        set_entry_points,
    )
    .harmless_if(str::is_empty),
    enforce(
        "frontend-entry-points",
        "the same in Traefik 1",
        set_entry_points,
    )
    .harmless_if(str::is_empty),
    enforce(
        "router.tls",
        "`true` serves the paths only over HTTPS",
        |settings, value| boolean(value).map(|is_tls| settings.routing.omits_http |= is_tls),
    )
    .harmless_if(str::is_empty),
    enforce(
        "router.pathmatcher",
        "`Path`, `PathPrefix` or `PathRegexp`",
        path_matcher,
    )
    .skip_in_foreign_class(),
    block(
        "router.tls.options",
        "a TLSOption can require client certificates; use orlop.dev/client-ca-secret",
    )
    .harmless_if(str::is_empty)
    .host_wide(),
    report(
        "router.tls.certresolver router.tls.domains.*",
        "use spec.tls with orlop.dev/acme-issuer",
    ),
    enforce(
        "router.priority",
        "an Ingress with a higher one also gets the longer paths of others; it does not order \
         regular expressions",
        priority,
    )
    .harmless_if(is_off)
    .skip_in_foreign_class(),
    report("router.rulesyntax", "paths have the syntax of Traefik 3")
        .harmless_if(|value| value == "v3"),
    report(
        "router.observability.*",
        "logs and metrics are settings of the nodes",
    ),
    block(
        "service.middlewares",
        "it belongs to the Service; use router.middlewares",
    ),
    report("service.*", "it belongs to the Service"),
];

const SERVICE_ENTRIES: &[Entry] = &[
    enforce(
        "service.middlewares",
        "Middleware objects that follow those of the Ingress",
        middlewares,
    ),
    obey(
        "service.serversscheme",
        "`http`, `https` or `h2c`; the certificate of the backend is not verified",
        |settings, value| set_once(&mut settings.backend.protocol, protocol(value)),
    ),
    report(
        "service.serverstransport",
        "certificates of backends are not verified, and they get no client certificate",
    ),
    report(
        "service.passhostheader",
        "the backend gets the host of the request",
    )
    .harmless_if(|value| boolean(value) == Ok(true)),
    harmless(
        "service.nativelb service.nodeportlb",
        "the gateway balances requests between the ready pods itself",
    ),
    obey(
        "service.sticky.cookie",
        "`true` keeps a client with one pod",
        |settings, value| set(&mut settings.session.is_enabled, boolean(value)),
    ),
    obey(
        "service.sticky.cookie.name",
        "name of the cookie",
        |settings, value| set_once(&mut settings.session.name, token(value)),
    ),
    obey(
        "service.sticky.cookie.path",
        "its `Path`",
        |settings, value| set_once(&mut settings.session.path, line(value)),
    ),
    obey(
        "service.sticky.cookie.domain",
        "its `Domain`",
        |settings, value| set_once(&mut settings.session.domain, token(value)),
    ),
    obey(
        "service.sticky.cookie.maxage",
        "its `Max-Age`",
        |settings, value| set_once(&mut settings.session.max_age_seconds, number(value)),
    )
    .harmless_if(is_off),
    obey(
        "service.sticky.cookie.samesite",
        "its `SameSite`",
        |settings, value| set_once(&mut settings.session.same_site, same_site(value)),
    ),
    obey(
        "service.sticky.cookie.secure",
        "its `Secure`",
        |settings, value| set(&mut settings.session.secure, boolean(value)),
    ),
    obey(
        "service.sticky.cookie.httponly",
        "its `HttpOnly`",
        |settings, value| set_once(&mut settings.session.http_only, boolean(value)),
    ),
];

/// Returns whether `key` is the annotation that lists the Middleware objects of a Service.
pub fn is_service_middlewares(key: &str) -> bool {
    key.split_once('/').is_some_and(|(prefix, name)| {
        prefix == TRAEFIK_PREFIX && name.eq_ignore_ascii_case("service.middlewares")
    })
}

fn middlewares(settings: &mut Settings, text: &str) -> Parsed {
    for item in items(text) {
        let problem =
            Invalid("only Middleware objects are supported, as NAMESPACE-NAME@kubernetescrd");
        let name = item.strip_suffix("@kubernetescrd").ok_or(problem)?;
        settings.access.middlewares.push(token(name)?);
    }
    Ok(())
}

fn set_entry_points(settings: &mut Settings, text: &str) -> Parsed {
    // Each entry point, and whether it uses TLS.
    let choices = [
        ("web", false),
        ("http", false),
        ("websecure", true),
        ("https", true),
    ];
    let problem = "only the entry points web and websecure exist, and both are public";
    let uses_tls: Vec<bool> = items(text)
        .map(|item| choice(item, &choices, problem))
        .collect::<Parsed<_>>()?;

    let has_plain_entry_point = uses_tls.contains(&false);
    let has_tls_entry_point = uses_tls.contains(&true);
    settings.routing.omits_http |= !has_plain_entry_point;
    settings.routing.omits_https |= !has_tls_entry_point;
    Ok(())
}

fn priority(settings: &mut Settings, text: &str) -> Parsed {
    set_once(
        &mut settings.routing.priority,
        text.parse()
            .map_err(|_| Invalid("the value must be a whole number")),
    )
}

fn path_matcher(settings: &mut Settings, text: &str) -> Parsed {
    let choices = [
        ("Path", PathMatcher::Exact),
        ("PathPrefix", PathMatcher::Prefix),
        ("PathRegexp", PathMatcher::Regex),
    ];
    let chosen = choice(
        text,
        &choices,
        "the value must be Path, PathPrefix or PathRegexp",
    );
    set_once(&mut settings.routing.path_matcher, chosen)
}
