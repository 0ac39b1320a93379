//! Generates an Ingress from flags.

use clap::Args;
use serde_json::{Map, Value, json};

use super::generators::named_object;
use crate::error::{Result, message};
use crate::flag_values::{number_or_name, pairs};

/// Arguments of `create ingress`.
#[derive(Args, Debug)]
pub struct CreateIngressArgs {
    /// Name of the Ingress
    name: String,
    /// Rule as host/path=service:port[,tls[=secret]]; a path that ends with * is a prefix. Can be repeated
    #[arg(long)]
    rule: Vec<String>,
    /// Name of the IngressClass
    #[arg(long)]
    class: Option<String>,
    /// Backend for requests that match no rule
    #[arg(long, value_name = "SERVICE:PORT")]
    default_backend: Option<String>,
    /// Annotation of the Ingress; can be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    annotation: Vec<String>,
}

/// Value of `--rule`.
struct Rule<'a> {
    host: &'a str,
    /// Entry of `http.paths`.
    path: Value,
    /// Name of the Secret, which may be empty. `None` without TLS.
    secret: Option<&'a str>,
}

// === impl CreateIngressArgs ===

impl CreateIngressArgs {
    /// Returns the Ingress.
    pub fn object(&self) -> Result<Value> {
        if self.rule.is_empty() && self.default_backend.is_none() {
            return message(
                "not enough information provided: every ingress has to either specify a default-backend (which catches all traffic) or a list of rules (which catch specific paths)",
            );
        }
        let mut spec = Map::new();
        let mut paths: Vec<(&str, Vec<Value>)> = Vec::new();
        let mut secrets: Vec<(&str, Vec<Value>)> = Vec::new();
        for text in &self.rule {
            let Some(Rule { host, path, secret }) = parse_rule(text) else {
                return message(format!(
                    "rule {text} is invalid and should be in format host/path=svcname:svcport[,tls[=secret]]"
                ));
            };
            add_to_group(&mut paths, host, path);
            match secret {
                Some(secret) if !host.is_empty() => add_to_group(&mut secrets, secret, json!(host)),
                Some(secret) if !secret.is_empty() => secrets.push((secret, Vec::new())),
                _ => {}
            }
        }
        let rules = paths
            .iter()
            .map(|(host, paths)| without_empty(json!({"host": host, "http": {"paths": paths}})));
        spec.insert("rules".to_owned(), rules.collect());
        let tls = secrets
            .iter()
            .map(|(name, hosts)| without_empty(json!({"hosts": hosts, "secretName": name})));
        spec.insert("tls".to_owned(), tls.collect());
        spec.insert("ingressClassName".to_owned(), json!(self.class));
        if let Some(text) = &self.default_backend {
            let Some(backend) = parse_backend(text) else {
                return message("default-backend should be in format servicename:serviceport");
            };
            spec.insert("defaultBackend".to_owned(), backend);
        }
        let mut object = named_object("networking.k8s.io/v1", "Ingress", &self.name);
        if !self.annotation.is_empty() {
            object["metadata"]["annotations"] = pairs("annotation", &self.annotation)?;
        }
        object["spec"] = without_empty(Value::Object(spec));
        Ok(object)
    }
}

fn parse_rule(text: &str) -> Option<Rule<'_>> {
    let (route, secret) = match text.split_once(',') {
        None => (text, None),
        Some((route, "tls")) => (route, Some("")),
        Some((route, tls)) => (route, Some(tls.strip_prefix("tls=")?)),
    };
    let (url, backend) = route.rsplit_once('=')?;
    let (host, path) = url.split_at(url.find('/')?);
    let (path, kind) = path
        .strip_suffix('*')
        .map_or((path, "Exact"), |prefix| (prefix, "Prefix"));
    let backend = parse_backend(backend)?;
    Some(Rule {
        host,
        path: json!({"path": path, "pathType": kind, "backend": backend}),
        secret,
    })
}

fn parse_backend(text: &str) -> Option<Value> {
    let (name, port) = text
        .split_once(':')
        .filter(|(name, port)| !name.is_empty() && !port.is_empty())?;
    let port = number_or_name(port);
    let field = if port.is_number() { "number" } else { "name" };
    Some(json!({"service": {"name": name, "port": {field: port}}}))
}

/// Adds a value to the group of a key, unless it is there already. Groups keep the order of the flags.
fn add_to_group<'a>(groups: &mut Vec<(&'a str, Vec<Value>)>, key: &'a str, value: Value) {
    match groups.iter_mut().find(|(known, _)| *known == key) {
        Some((_, values)) if values.contains(&value) => {}
        Some((_, values)) => values.push(value),
        None => groups.push((key, vec![value])),
    }
}

fn without_empty(mut object: Value) -> Value {
    if let Value::Object(fields) = &mut object {
        fields.retain(|_, value| !value.is_null() && *value != "" && *value != json!([]));
    }
    object
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(flags: &str) -> Result<Value> {
        crate::test_arguments::parse::<CreateIngressArgs>(flags).object()
    }

    #[test]
    fn rules_are_grouped_by_host_and_secret() {
        let flags = "a --rule=h/p*=s:80,tls=x --rule=h/=s:80,tls=x --rule=/=s:80 --class=c --default-backend=d:http --annotation=k=v";
        let ingress = object(flags).unwrap();
        let path = |path: &str, kind: &str| json!({"path": path, "pathType": kind, "backend": {"service": {"name": "s", "port": {"number": 80}}}});
        let expected = json!({
            "ingressClassName": "c",
            "defaultBackend": {"service": {"name": "d", "port": {"name": "http"}}},
            "tls": [{"hosts": ["h"], "secretName": "x"}],
            "rules": [
                {"host": "h", "http": {"paths": [path("/p", "Prefix"), path("/", "Exact")]}},
                {"http": {"paths": [path("/", "Exact")]}},
            ],
        });
        assert_eq!(ingress["spec"], expected);
        assert_eq!(ingress["metadata"]["annotations"], json!({"k": "v"}));
        for flags in [
            "a",
            "a --rule=h=s:80",
            "a --rule=h/=s",
            "a --rule=h/=s:80,tsl",
            "a --default-backend=d",
        ] {
            object(flags).expect_err(flags);
        }
    }
}
