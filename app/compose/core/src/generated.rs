//! Values and routes for the variables of Coolify's templates, such as `SERVICE_PASSWORD_DB` and
//! `SERVICE_URL_WEB_3000`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use compose_model::{Project, Route, Service, split_generated};
use ring::hmac;
use serde_json::json;

use crate::extension::EXTENSION;
use crate::ingress::has_certificate;
use crate::inputs::Options;
use crate::names::{self, object_name};

/// Variable whose value signs the keys of Supabase.
pub(crate) const JWT_SECRET: &str = "SERVICE_PASSWORD_JWT";
const ALPHABET: &[u8] = b"abcdefghijklmnopqrstuvwxyz0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZ";
/// Symbols that have no meaning in a URL or a shell.
const SYMBOLS: &str = "-_";

/// Everything that generated values depend on.
pub struct Generator<'a> {
    /// Name, namespace, hosts and issuer of the App.
    pub options: &'a Options,
    /// Key of the App, from which random values are derived. So they outlast its revisions and the
    /// App itself.
    pub key: &'a [u8],
    /// Values of earlier deployments. They stay if the key is replaced.
    pub earlier: &'a BTreeMap<String, String>,
    /// Domain for the names that have no host: see [`wildcard_domain`].
    pub domain: &'a str,
}

/// Returns a domain whose names all resolve to an address.
pub fn wildcard_domain(address: Ipv4Addr) -> String {
    format!("orlop-{}.sslip.io", address.to_string().replace('.', "-"))
}

/// Returns the label and the port of a variable for a host: `web` and 3000 for
/// `SERVICE_URL_WEB_3000`.
pub fn host_variable(name: &str) -> Option<(String, Option<u16>)> {
    let (_, rest) = split_generated(name).filter(|(sort, _)| matches!(*sort, "FQDN" | "URL"))?;
    let with_port = rest
        .rsplit_once('_')
        .and_then(|(label, port)| Some((label, Some(names::port(port)?))));
    let (label, port) = with_port.unwrap_or((rest, None));
    Some((object_name(label), port))
}

/// Returns whether a variable is generated, and keeps its first value. Hosts and Supabase's keys
/// follow other settings.
pub fn is_kept(name: &str) -> bool {
    split_generated(name).is_some_and(|(sort, _)| {
        !matches!(sort, "FQDN" | "URL" | "SUPABASEANON" | "SUPABASESERVICE")
    })
}

/// Returns a token for a role of Supabase. Its times are fixed, so that it does not change.
fn supabase_key(role: &str, secret: &str) -> String {
    let claims =
        json!({"exp": 4_900_000_000_u64, "iat": 1_700_000_000, "iss": "supabase", "role": role});
    let parts = [json!({"alg": "HS256", "typ": "JWT"}), claims];
    let signed = parts
        .map(|part| URL_SAFE_NO_PAD.encode(part.to_string()))
        .join(".");
    let signature = hmac::sign(
        &hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()),
        signed.as_bytes(),
    );
    format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature))
}

/// Returns the label of a route. Routes with the same label share a host.
pub(crate) fn label_of(route: &Route) -> String {
    host_variable(&route.variable).unwrap_or_default().0
}

/// Returns the route that a key of an environment declares, without its host. A variable that is
/// set declares none.
fn declared(
    project: &Project,
    service: &Service,
    key: &str,
    generated: &BTreeMap<String, String>,
) -> Option<Route> {
    let (label, port) = host_variable(key)?;
    let value = service.environment.get(key)?.as_ref()?;

    let usage = &project.usage;
    let used = usage
        .services
        .get(&service.name)?
        .entries
        .get(key)?
        .names(key);
    let source = used
        .iter()
        .find(|name| generated.get(*name) == Some(value))
        .and_then(|name| host_variable(name));

    // An ordinary project can have a variable such as `SERVICE_URL_PREFIX=/api`.
    let has_path = value.starts_with('/')
        && (port.is_some() || label == object_name(&service.name) || usage.names().contains(key));
    let path = if has_path { value.as_str() } else { "/" };
    let source = source.filter(|(other, _)| *other == label);
    if !has_path && source.is_none() {
        return None;
    }

    Some(Route {
        service: service.name.clone(),
        variable: key.to_owned(),
        port: port.or(source.and_then(|(_, port)| port)),
        path: path.to_owned(),
        host: String::new(),
    })
}

// === impl Generator ===

impl Generator<'_> {
    /// Returns the values of variables. `project` has the routes and the other variables, as far as
    /// they are known.
    pub fn values(&self, names: &BTreeSet<String>, project: &Project) -> BTreeMap<String, String> {
        names
            .iter()
            .filter_map(|name| Some((name.clone(), self.value(name, project)?)))
            .collect()
    }

    /// Returns the routes of a project that was loaded with the values `generated`.
    pub fn routes(&self, project: &Project, generated: &BTreeMap<String, String>) -> Vec<Route> {
        let mut routes = Vec::new();
        for service in project.services.values() {
            routes.extend(
                service
                    .environment
                    .keys()
                    .filter_map(|key| declared(project, service, key, generated)),
            );
        }

        // Workers often repeat the variable of their server, without its port.
        routes.sort_by_cached_key(|route| {
            let node =
                project
                    .source
                    .find(&["services", &route.service, "environment", &route.variable]);
            (route.port.is_none(), node.map(|node| node.location.line))
        });
        let mut taken = BTreeSet::new();
        routes.retain(|route| taken.insert((label_of(route), route.path.clone())));

        // Any route of a label can choose its host. Routes with the path `/` choose first.
        let mut by_priority: Vec<&Route> = routes.iter().collect();
        by_priority.sort_by_key(|route| route.path != "/");
        let mut hosts = BTreeMap::<String, String>::new();
        for route in by_priority {
            let chosen = self
                .chosen_hosts(project, route)
                .into_iter()
                .find(|host| hosts.values().all(|other| other != host));
            if let Some(host) = chosen {
                hosts.entry(label_of(route)).or_insert(host);
            }
        }

        for route in &mut routes {
            let label = label_of(route);
            route.host = hosts
                .get(&label)
                .cloned()
                .unwrap_or_else(|| self.default_host(&label));
        }
        routes
    }

    /// Gives a project its routes. A variable that has a path as its value gets the host before it.
    pub fn add_routes(&self, project: &mut Project, routes: Vec<Route>) {
        project.routes = routes;

        // A service that repeats the variable of another service has no route, but needs the same
        // value.
        let mut services = project.services.clone();
        for (key, value) in services
            .values_mut()
            .flat_map(|service| &mut service.environment)
        {
            let (Some((label, _)), Some(value)) = (host_variable(key), value) else {
                continue;
            };
            let is_routed = project
                .routes
                .iter()
                .any(|route| route.path == *value && label_of(route) == label);
            if is_routed && let Some(start) = self.value(key, project) {
                *value = start + value.trim_end_matches('/');
            }
        }
        project.services = services;
    }

    /// Returns the hosts that the user has given to the service of a route, and then the hosts that
    /// name no service.
    fn chosen_hosts(&self, project: &Project, route: &Route) -> Vec<String> {
        let flags =
            self.options.hosts.iter().filter(|flag| {
                flag.port.is_none() || route.port.is_none() || flag.port == route.port
            });
        let own = flags
            .clone()
            .filter(|flag| flag.service.as_ref() == Some(&route.service));

        let node = project
            .source
            .find(&["services", &route.service, EXTENSION, "host"]);
        let written =
            node.and_then(|node| names::hostname(node.items().first().unwrap_or(node).as_str()?));
        let general = flags.filter(|flag| flag.service.is_none());
        own.map(|flag| flag.host.clone())
            .chain(written)
            .chain(general.map(|flag| flag.host.clone()))
            .collect()
    }

    fn default_host(&self, label: &str) -> String {
        let Options {
            name, namespace, ..
        } = self.options;
        let app = if name == namespace {
            name.clone()
        } else {
            format!("{name}-{namespace}")
        };
        format!("{}.{}", object_name(&format!("{label}-{app}")), self.domain)
    }

    fn host(&self, name: &str, project: &Project) -> Option<String> {
        let (label, _) = host_variable(name)?;
        if let Some(route) = project.routes.iter().find(|route| label_of(route) == label) {
            return Some(route.host.clone());
        }

        // In a loaded project without routes, all variables get the first `--host`.
        if project.routes.is_empty()
            && !project.services.is_empty()
            && let Some(flag) = self.options.hosts.first()
        {
            return Some(flag.host.clone());
        }
        Some(self.default_host(&label))
    }

    fn value(&self, name: &str, project: &Project) -> Option<String> {
        let (sort, rest) = split_generated(name)?;
        match sort {
            "FQDN" => self.host(name, project),
            "URL" => {
                let host = self.host(name, project)?;
                let written = project
                    .source
                    .find(&[EXTENSION, "issuer"])
                    .and_then(|node| node.as_str());
                let is_secure = has_certificate(&host, self.options.issuer.as_deref().or(written));
                let scheme = if is_secure { "https" } else { "http" };
                Some(format!("{scheme}://{host}"))
            }
            "SUPABASEANON" | "SUPABASESERVICE" => {
                let secret = project
                    .environment
                    .get(JWT_SECRET)
                    .cloned()
                    .or(self.value(JWT_SECRET, project))?;
                let role = if sort == "SUPABASEANON" {
                    "anon"
                } else {
                    "service_role"
                };
                Some(supabase_key(role, &secret))
            }
            _ => match self.earlier.get(name) {
                Some(earlier) => Some(earlier.clone()),
                None => Some(self.random(name, sort, rest)),
            },
        }
    }

    /// Derives a value from the key. A change of this function would replace the passwords of
    /// existing databases.
    fn random(&self, name: &str, sort: &str, rest: &str) -> String {
        let length = [64_usize, 128]
            .into_iter()
            .find(|length| rest.starts_with(&format!("{length}_")))
            .unwrap_or(32);

        let key = hmac::Key::new(hmac::HMAC_SHA512, self.key);
        let block = |index: u8| {
            hmac::sign(&key, format!("variable {index} {name}").as_bytes())
                .as_ref()
                .to_vec()
        };
        let bytes = [block(0), block(1)].concat();
        let text = |length: usize, letters: usize| -> String {
            bytes
                .iter()
                .take(length)
                .map(|byte| char::from(ALPHABET[usize::from(*byte) % letters]))
                .collect()
        };

        match sort {
            "HEX" => hex::encode(&bytes[..length / 2]),
            "REALBASE64" => STANDARD.encode(&bytes[..length]),
            // Many programs need a name that begins with a letter, and some change its case.
            "USER" | "LOWERCASEUSER" => text(16, 26),
            // Programs that ask for symbols also ask for a digit and for both cases.
            "PASSWORDWITHSYMBOLS" => format!("{}{SYMBOLS}aZ7", text(length - 5, ALPHABET.len())),
            _ => text(length, ALPHABET.len()),
        }
    }
}
