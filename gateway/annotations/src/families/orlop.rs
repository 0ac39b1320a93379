//! Orlop's own annotations. [`crate::table`] explains how to read the entries.

use std::time::Duration;

use crate::settings::Settings;
use crate::table::{Entry, Family, enforce, obey};
use crate::value::{
    Invalid, Parsed, allow, boolean, choice, deny, duration, location, protocol, quantity_bytes,
    reference, set, set_once, token, tokens, url,
};

pub(super) const FAMILY: Family = Family {
    title: "Orlop",
    prefixes: "orlop.dev",
    entries: ENTRIES,
};

const ENTRIES: &[Entry] = &[
    enforce(
        "allow-source-ranges",
        "addresses and networks, with commas; other clients get status 403",
        |settings, value| allow(&mut settings.access.allow, value),
    ),
    enforce(
        "deny-source-ranges",
        "these clients get status 403",
        |settings, value| deny(&mut settings.access.deny, value),
    ),
    enforce(
        "basic-auth-secret",
        "Secret with an htpasswd file in the key `auth`; other clients get status 401",
        enable_basic_auth,
    ),
    enforce(
        "auth-url",
        "server that allows each request with status 2xx; without `auth-signin`, the client gets \
         its refusal as it is",
        set_auth_url,
    ),
    obey(
        "auth-signin",
        "location to which status 401 of that server redirects, with the original URL in `rd`",
        |settings, value| set_once(&mut settings.access.forward.sign_in, location(value)),
    ),
    enforce(
        "auth-response-headers",
        "headers that the backend gets from that server, and never from the client",
        |settings, value| {
            tokens(value).map(|names| settings.access.forward.response_headers.extend(names))
        },
    ),
    enforce(
        "client-ca-secret",
        "Secret with `ca.crt`; all paths of the hostnames require a client certificate",
        |settings, value| set_once(&mut settings.access.client.secret, reference(value)),
    )
    .host_wide(),
    enforce(
        "rate-limit",
        "requests of a client on each node, such as `10/s`, `100/m` or `1000/h`; further ones get \
         status 429",
        |settings, value| set_once(&mut settings.limits.rate, rate(value)),
    ),
    obey(
        "max-body-size",
        "size such as `10Mi`, or `0` for no limit; larger requests get status 413",
        |settings, value| set_once(&mut settings.max_body_bytes, quantity_bytes(value)),
    ),
    obey(
        "request-buffering",
        "`false` forwards a request without waiting for the first MiB of its body; that is the \
         default in the class `traefik`",
        |settings, value| set_once(&mut settings.buffers_requests, boolean(value)),
    ),
    obey(
        "ssl-redirect",
        "`true` redirects requests on port 80 to HTTPS once the hostname has a certificate",
        |settings, value| set_once(&mut settings.redirects.to_https, boolean(value)),
    ),
    obey(
        "response-timeout",
        "time without data from the backend until status 504, such as `30s`",
        |settings, value| set_once(&mut settings.backend.read_timeout, duration(value)),
    ),
    obey(
        "backend-protocol",
        "`HTTP`, `HTTPS`, `GRPC` or `GRPCS`; the certificate of the backend is not verified",
        |settings, value| set_once(&mut settings.backend.protocol, protocol(value)),
    ),
    obey(
        "session-cookie",
        "name of a cookie that keeps a client with one pod",
        enable_session_cookie,
    ),
    obey(
        "compression",
        "`true` compresses text with gzip",
        |settings, value| set(&mut settings.compresses, boolean(value)),
    ),
    obey(
        "maintenance-page",
        "text or HTML that all requests get, with status 503",
        |settings, value| set_once(&mut settings.maintenance_page, Ok(value.to_owned())),
    ),
    obey(
        "unavailable-page",
        "text or HTML that requests get while the backend is unavailable, with status 503",
        |settings, value| set_once(&mut settings.unavailable_page, Ok(value.to_owned())),
    ),
    // The remaining annotations are read elsewhere. They are listed with parsers that do nothing,
    // so that they are not reported as unknown.
    obey(
        "ignore-annotations",
        "keys of annotations, with commas, that are neither obeyed nor reported",
        |_, _| Ok(()),
    ),
    obey(
        "share-hostnames-with",
        "namespaces that may use the hostnames too",
        |_, _| Ok(()),
    ),
    obey(
        "acme-* CertificateReady",
        "see [certificates](../guides/certificates.md)",
        |_, _| Ok(()),
    ),
];

fn enable_basic_auth(settings: &mut Settings, text: &str) -> Parsed {
    settings.access.basic.is_enabled = true;
    set_once(&mut settings.access.basic.secret, reference(text))
}

fn set_auth_url(settings: &mut Settings, text: &str) -> Parsed {
    settings.access.forward.relays_refusal = true;
    set_once(&mut settings.access.forward.url, url(text))
}

/// Parses a rate such as `100/m` into the number of requests and the period.
fn rate(text: &str) -> Parsed<(u32, Duration)> {
    let problem = "the value must be a rate such as 10/s, 100/m or 1000/h";
    let (count, unit) = text.split_once('/').ok_or(Invalid(problem))?;
    let seconds = choice(unit, &[("s", 1), ("m", 60), ("h", 3600)], problem)?;
    match count.parse::<u32>() {
        Ok(count) if count > 0 => Ok((count, Duration::from_secs(seconds))),
        _ => Err(Invalid(problem)),
    }
}

fn enable_session_cookie(settings: &mut Settings, text: &str) -> Parsed {
    set_once(&mut settings.session.name, token(text))?;
    settings.session.is_enabled = true;
    Ok(())
}
