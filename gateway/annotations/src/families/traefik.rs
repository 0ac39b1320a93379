//! Annotations of Traefik: <https://doc.traefik.io/traefik/reference/routing-configuration/kubernetes/ingress/>.

use crate::settings::{PathMatcher, Settings};
use crate::table::{Entry, Family, TRAEFIK_PREFIX, block, enforce, harmless, obey, report};
use crate::value::{
    Invalid, Parsed, boolean, choice, is_off, items, line, number, once, protocol, same_site, set,
    token,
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

#[rustfmt::skip]
const INGRESS_ENTRIES: &[Entry] = &[
    enforce("router.middlewares", "Middleware objects, as `NAMESPACE-NAME@kubernetescrd`", middlewares),
    enforce("router.entrypoints", "`web` or `http` is port 80, `websecure` or `https` is port 443; others block the \
        Ingress", entry_points).unless(str::is_empty),
    enforce("frontend-entry-points", "the same in Traefik 1", entry_points).unless(str::is_empty),
    enforce("router.tls", "`true` serves the paths only over HTTPS",
        |s, v| boolean(v).map(|is_tls| s.routing.omits_http |= is_tls)).unless(str::is_empty),
    enforce("router.pathmatcher", "`Path`, `PathPrefix` or `PathRegexp`", path_matcher).class_bound(),
    block("router.tls.options", "a TLSOption can require client certificates; use orlop.dev/client-ca-secret")
        .unless(str::is_empty).host_wide(),
    report("router.tls.certresolver router.tls.domains.*", "use spec.tls with orlop.dev/acme-issuer"),
    enforce("router.priority", "an Ingress with a higher one also gets the longer paths of others; it does not order \
        regular expressions", priority).unless(is_off).class_bound(),
    report("router.rulesyntax", "paths have the syntax of Traefik 3").unless(|v| v == "v3"),
    report("router.observability.*", "logs and metrics are settings of the nodes"),
    block("service.middlewares", "it belongs to the Service; use router.middlewares"),
    report("service.*", "it belongs to the Service"),
];

#[rustfmt::skip]
const SERVICE_ENTRIES: &[Entry] = &[
    enforce("service.middlewares", "Middleware objects that follow those of the Ingress", middlewares),
    obey("service.serversscheme", "`http`, `https` or `h2c`; the certificate of the backend is not verified",
        |s, v| once(&mut s.backend.protocol, protocol(v))),
    report("service.serverstransport", "certificates of backends are not verified, and they get no client certificate"),
    report("service.passhostheader", "the backend gets the host of the request").unless(|v| boolean(v) == Ok(true)),
    harmless("service.nativelb service.nodeportlb", "the gateway balances requests between the ready pods itself"),
    obey("service.sticky.cookie", "`true` keeps a client with one pod", |s, v| set(&mut s.session.is_enabled, boolean(v))),
    obey("service.sticky.cookie.name", "name of the cookie", |s, v| once(&mut s.session.name, token(v))),
    obey("service.sticky.cookie.path", "its `Path`", |s, v| once(&mut s.session.path, line(v))),
    obey("service.sticky.cookie.domain", "its `Domain`", |s, v| once(&mut s.session.domain, token(v))),
    obey("service.sticky.cookie.maxage", "its `Max-Age`", |s, v| once(&mut s.session.max_age_seconds, number(v)))
        .unless(is_off),
    obey("service.sticky.cookie.samesite", "its `SameSite`", |s, v| once(&mut s.session.same_site, same_site(v))),
    obey("service.sticky.cookie.secure", "its `Secure`", |s, v| set(&mut s.session.secure, boolean(v))),
    obey("service.sticky.cookie.httponly", "its `HttpOnly`", |s, v| once(&mut s.session.http_only, boolean(v))),
];

/// Returns whether a key is that of the Middleware objects of a Service.
pub fn is_service_middlewares(key: &str) -> bool {
    key.split_once('/').is_some_and(|(prefix, name)| {
        prefix == TRAEFIK_PREFIX && name.eq_ignore_ascii_case("service.middlewares")
    })
}

fn middlewares(settings: &mut Settings, text: &str) -> Parsed {
    for item in items(text) {
        let problem =
            Invalid("only Middleware objects are supported, as NAMESPACE-NAME@kubernetescrd");
        settings
            .access
            .middlewares
            .push(token(item.strip_suffix("@kubernetescrd").ok_or(problem)?)?);
    }
    Ok(())
}

fn entry_points(settings: &mut Settings, text: &str) -> Parsed {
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
    settings.routing.omits_http |= !uses_tls.contains(&false);
    settings.routing.omits_https |= !uses_tls.contains(&true);
    Ok(())
}

fn priority(settings: &mut Settings, text: &str) -> Parsed {
    once(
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
    once(&mut settings.routing.path_matcher, chosen)
}
