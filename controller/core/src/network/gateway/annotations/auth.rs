//! Filters for basic authentication, and for authentication by another server.

use annotations_core::settings::{self, Protocol};
use annotations_core::value::Invalid;
use api_typed::object::Object as _;
use gateway_core::model::{AuthDialect, BasicAuth, Filter, ForwardAuth, Template};
use k8s_openapi::api::core::v1::{Namespace, Service};

use super::references::{ReferenceError, set_protocol};
use super::{FilterBuilder, isolation};
use crate::framework::cache::Key;
use crate::network::gateway::service_port::{self, PortRef};

/// Label of the namespaces whose routes and protected Services may be the authentication server of
/// other namespaces, with the value `true`. Users of a namespace cannot change its labels.
pub const SERVER_LABEL: &str = "orlop.dev/authentication-server";

/// Returns the host and the port of an absolute URL.
pub fn authority(url: &str) -> (&str, Option<i32>) {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let rest = rest.split(['/', '?']).next().unwrap_or_default();
    // A variable after the host, as in `http://auth$request_uri`, stands for the path.
    let rest = rest
        .split('$')
        .next()
        .filter(|start| !start.is_empty())
        .unwrap_or(rest);

    match rest.split_once(':') {
        Some((host, port)) => (host, Some(port.parse().unwrap_or(0))),
        None => (rest, None),
    }
}

/// Returns the location to sign in, with the URL of the request as ingress-nginx adds it.
fn sign_in(location: &str, parameter: &str) -> Template {
    let query = location.split_once('?').map(|(_, query)| query);
    if query.is_some_and(|query| {
        query
            .split('&')
            .any(|pair| pair.split('=').next() == Some(parameter))
    }) {
        return location.into();
    }

    let separator = if query.is_some() { '&' } else { '?' };
    Template(format!(
        "{location}{separator}{parameter}=$scheme://$http_host$escaped_request_uri"
    ))
}

impl FilterBuilder<'_> {
    pub(super) fn add_basic_auth(&mut self, settings: &settings::BasicAuth) {
        let Some(secret) = &settings.secret else {
            return;
        };
        let htpasswd: Result<String, _> = if settings.is_map {
            let users = self.references.secret(secret);
            users.map(|users| {
                users
                    .iter()
                    .map(|(user, hash)| [user.as_str(), ":", hash.trim(), "\n"].concat())
                    .collect()
            })
        } else {
            self.references.secret_value(secret, "auth")
        };

        let realm = settings.realm.clone().unwrap_or_default();
        let auth = htpasswd.map(|htpasswd| BasicAuth {
            realm,
            htpasswd,
            remove_authorization: true,
            user_header: None,
        });
        self.enforce("basic authentication", auth.map(Filter::BasicAuth));
    }

    pub(super) fn add_forward_auth(&mut self, settings: &settings::ForwardAuth) {
        if let Some(url) = &settings.url {
            let filter = self.forward_auth(url, settings);
            self.enforce("annotation auth-url", filter);
        }
    }

    fn forward_auth(
        &mut self,
        url: &str,
        settings: &settings::ForwardAuth,
    ) -> Result<Filter, ReferenceError> {
        // Always set this header, because snippets that set it are accepted without being executed.
        let mut set_headers = vec![(
            "X-Forwarded-Method".to_owned(),
            Template::from("$request_method"),
        )];
        if let Some(location) = &settings.request_redirect {
            set_headers.push((
                "X-Auth-Request-Redirect".to_owned(),
                Template(location.clone()),
            ));
        }
        if let Some(name) = &settings.set_headers {
            let headers = self.references.config_map(name)?.clone();
            set_headers.extend(
                headers
                    .into_iter()
                    .map(|(name, value)| (name, Template(value))),
            );
        }

        let parameter = settings.sign_in_parameter.as_deref().unwrap_or("rd");
        let relays_refusal = settings.relays_refusal && settings.sign_in.is_none();
        let service = self.auth_service(url, true)?;
        Ok(Filter::ForwardAuth(Box::new(ForwardAuth {
            dialect: if relays_refusal {
                AuthDialect::Traefik
            } else {
                AuthDialect::Nginx
            },
            server_namespaces: if service.is_none() {
                self.server_namespaces()
            } else {
                Vec::new()
            },
            service,
            url: url.into(),
            method: settings.method.clone(),
            request_headers: None,
            set_headers,
            response_headers: settings.response_headers.clone(),
            sign_in: settings
                .sign_in
                .as_deref()
                .map(|location| sign_in(location, parameter)),
            cookies: vec!["*".to_owned()],
        })))
    }

    /// Returns the namespaces whose routes may serve the URL of an authentication server: the
    /// namespace that names the URL, and all namespaces with [`SERVER_LABEL`].
    pub(super) fn server_namespaces(&self) -> Vec<String> {
        let namespaces = self.references.cache.all::<Namespace>();
        let labelled = namespaces.filter(|namespace| namespace.label(SERVER_LABEL) == Some("true"));
        labelled
            .map(|namespace| namespace.name())
            .chain([self.references.namespace])
            .map(str::to_owned)
            .collect()
    }

    /// Adds the Service that a URL names to the fragment, and returns its key. Returns `None` for
    /// other hosts.
    pub(super) fn auth_service(
        &mut self,
        url: &str,
        may_skip_verification: bool,
    ) -> Result<Option<String>, ReferenceError> {
        let cache = self.references.cache;
        let (host, port) = authority(url);
        let key = match host.split('.').collect::<Vec<_>>()[..] {
            _ if host.starts_with('$') => return Ok(None),
            [name] => Key::new(self.references.namespace, name),
            [name, namespace] if cache.named::<Service>(namespace, name).is_some() => {
                Key::new(namespace, name)
            }
            [name, namespace, "svc"] | [name, namespace, "svc", "cluster", ..] => {
                Key::new(namespace, name)
            }
            [name, namespace, "svc", ..] if cache.named::<Service>(namespace, name).is_some() => {
                Key::new(namespace, name)
            }
            _ => return Ok(None),
        };

        let uses_tls = url.starts_with("https:");
        let number = port.unwrap_or(if uses_tls { 443 } else { 80 });
        let mut port = service_port::find(&cache, &key, PortRef::Number(number))?;
        if !self.only_inspects
            && !self.server_namespaces().contains(&port.namespace)
            && let Some(protection) = isolation::protection(self.references, &key, number)
        {
            let command = format!(
                "kubectl label namespace {} {SERVER_LABEL}=true",
                port.namespace
            );
            return Err(ReferenceError::ProtectedServer {
                service: key,
                protection,
                command,
            });
        }

        if uses_tls && !may_skip_verification {
            return Err(
                Invalid("the certificate of a Service cannot be verified; use http://").into(),
            );
        }
        if uses_tls {
            set_protocol(&mut port, Protocol::Https);
        }
        Ok(Some(service_port::add(self.fragment, port)))
    }
}
