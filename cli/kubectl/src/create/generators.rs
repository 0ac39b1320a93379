//! Generates the common kinds of objects from flags.

use std::collections::BTreeMap;
use std::path::Path;

use api::flag_duration::parse_duration;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, Subcommand};
use client::core::object::RestMapping;
use serde_json::{Map, Value, json};

use super::name_hash::{self, go_json};
use crate::client_config::CliSession;
use crate::error::{Error, Result, message};

/// Maximum size of a file: the size limit of a ConfigMap or Secret.
const MAX_FILE_BYTES: u64 = 1 << 20;
/// Help text of `--append-hash`.
const APPEND_HASH: &str = "Append a hash of the content to the name";
/// Key of the data in an image pull secret.
const DOCKER_KEY: &str = ".dockerconfigjson";
/// Help text of `--tcp`.
const TCP: &str = "Port and target port: PORT[:TARGETPORT]";

/// Arguments of `create deployment`.
#[derive(Args, Debug)]
pub struct CreateDeploymentArgs {
    /// Name of the Deployment
    name: String,
    /// Container image; repeat for several containers
    #[arg(long, required = true)]
    image: Vec<String>,
    /// Number of replicas
    #[arg(short, long, default_value_t = 1)]
    replicas: i32,
    /// Container port to expose
    #[arg(long)]
    port: Option<i32>,
    /// Command of the container, after --
    #[arg(last = true)]
    command: Vec<String>,
}

/// Arguments of `create configmap`.
#[derive(Args, Debug)]
pub struct CreateConfigMapArgs {
    /// Name of the ConfigMap
    name: String,
    #[command(flatten)]
    data: DataSourceArgs,
}

/// Sources of the data in a ConfigMap or Secret.
#[derive(Args, Debug, Default)]
pub struct DataSourceArgs {
    /// Key and value: KEY=VALUE
    #[arg(long, value_name = "KEY=VALUE")]
    from_literal: Vec<String>,
    /// File, KEY=FILE, or directory whose files become keys
    #[arg(long, value_name = "FILE")]
    from_file: Vec<String>,
    /// File with lines KEY=VALUE
    #[arg(long, value_name = "FILE")]
    from_env_file: Vec<String>,
    #[arg(long, help = APPEND_HASH)]
    append_hash: bool,
}

/// Subcommands of `create secret`.
#[derive(Subcommand, Debug)]
pub enum CreateSecretCommand {
    /// Create a secret from files, directories or literals
    Generic {
        /// Name of the Secret
        name: String,
        /// Type of the Secret, such as Opaque
        #[arg(long = "type")]
        kind: Option<String>,
        #[command(flatten)]
        data: DataSourceArgs,
    },
    /// Create a TLS secret from a certificate and its private key
    Tls {
        /// Name of the Secret
        name: String,
        /// File with the certificate (PEM)
        #[arg(long)]
        cert: String,
        /// File with the private key (PEM)
        #[arg(long)]
        key: String,
        #[arg(long, help = APPEND_HASH)]
        append_hash: bool,
    },
    /// Create an image pull secret
    DockerRegistry {
        /// Name of the Secret
        name: String,
        /// Address of the registry
        #[arg(
            long,
            value_name = "URL",
            default_value = "https://index.docker.io/v1/"
        )]
        docker_server: String,
        /// User name
        #[arg(long, value_name = "USER", required_unless_present = "from_file")]
        docker_username: Option<String>,
        /// Password
        #[arg(long, value_name = "PASSWORD", required_unless_present = "from_file")]
        docker_password: Option<String>,
        /// Email address
        #[arg(long, value_name = "EMAIL")]
        docker_email: Option<String>,
        /// Docker's config.json, instead of the other flags
        #[arg(long, value_name = "FILE", conflicts_with_all = ["docker_server", "docker_username", "docker_password", "docker_email"])]
        from_file: Option<String>,
        #[arg(long, help = APPEND_HASH)]
        append_hash: bool,
    },
}

/// Subcommands of `create service`.
#[derive(Subcommand, Debug)]
pub enum CreateServiceCommand {
    /// Create a ClusterIP service
    Clusterip {
        /// Name of the Service
        name: String,
        #[arg(long, value_delimiter = ',', help = TCP)]
        tcp: Vec<String>,
        /// Cluster IP, or None for a headless service
        #[arg(long)]
        clusterip: Option<String>,
    },
    /// Create a NodePort service
    Nodeport {
        /// Name of the Service
        name: String,
        #[arg(long, value_delimiter = ',', help = TCP)]
        tcp: Vec<String>,
        /// Node port to use
        #[arg(long)]
        node_port: Option<i32>,
    },
    /// Create a LoadBalancer service
    Loadbalancer {
        /// Name of the Service
        name: String,
        #[arg(long, value_delimiter = ',', help = TCP)]
        tcp: Vec<String>,
    },
    /// Create an ExternalName service
    Externalname {
        /// Name of the Service
        name: String,
        /// DNS name the service resolves to
        #[arg(long)]
        external_name: String,
        #[arg(long, value_delimiter = ',', help = TCP)]
        tcp: Vec<String>,
    },
}

/// Arguments of `create priorityclass`.
#[derive(Args, Debug)]
pub struct CreatePriorityClassArgs {
    /// Name of the PriorityClass
    name: String,
    /// Priority of its pods; higher values are scheduled first
    #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
    value: i32,
    /// Use for pods without a priorityClassName
    #[arg(long)]
    global_default: bool,
    /// Description
    #[arg(long, default_value = "")]
    description: String,
    /// Whether its pods can preempt others
    #[arg(long, value_name = "POLICY", default_value = "PreemptLowerPriority", value_parser = ["PreemptLowerPriority", "Never"])]
    preemption_policy: String,
}

/// Arguments of `create token`.
#[derive(Args, Debug)]
pub struct CreateTokenArgs {
    /// Name of the ServiceAccount
    name: String,
    /// Intended audience; can be repeated
    #[arg(long)]
    audience: Vec<String>,
    /// Requested lifetime, such as 10m or 24h
    #[arg(long, value_parser = parse_duration)]
    duration: Option<std::time::Duration>,
    /// Kind of the object whose deletion invalidates the token
    #[arg(long, value_name = "KIND", requires = "bound_object_name", value_parser = ["Pod", "Secret", "Node"])]
    bound_object_kind: Option<String>,
    /// Name of that object
    #[arg(long, value_name = "NAME", requires = "bound_object_kind")]
    bound_object_name: Option<String>,
    /// UID of that object
    #[arg(long, value_name = "UID", requires = "bound_object_kind")]
    bound_object_uid: Option<String>,
}

/// Returns an object that has only a name.
pub fn named_object(api_version: &str, kind: &str, name: &str) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name}})
}

// === impl CreateDeploymentArgs ===

impl CreateDeploymentArgs {
    /// Returns the Deployment.
    pub fn object(&self) -> Value {
        let multiple = self.image.len() > 1;
        let containers = self.image.iter().map(|image| {
            let base = image.rsplit('/').next().unwrap_or(image);
            let base = base
                .split(['@', ':'])
                .next()
                .unwrap_or(base)
                .replace('_', "-")
                .to_lowercase();
            let mut container = json!({"image": image, "name": base, "resources": {}});
            if let (Some(port), false) = (self.port, multiple) {
                container["ports"] = json!([{"containerPort": port}]);
            }
            if !self.command.is_empty() && !multiple {
                container["command"] = json!(self.command);
            }
            container
        });
        let containers: Vec<Value> = containers.collect();
        let labels = json!({"app": self.name});
        json!({
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "metadata": {"name": self.name, "labels": labels},
            "spec": {
                "replicas": self.replicas,
                "selector": {"matchLabels": labels},
                "strategy": {},
                "template": {"metadata": {"labels": labels}, "spec": {"containers": containers}},
            },
        })
    }
}

// === impl DataSourceArgs ===

impl DataSourceArgs {
    fn read(&self) -> Result<BTreeMap<String, Vec<u8>>> {
        let mut data = BTreeMap::new();
        let mut add = |key: &str, bytes: Vec<u8>| match data.insert(key.to_owned(), bytes) {
            None => Ok(()),
            Some(_) => message(format!(
                "cannot add key {key}, another key by that name already exists"
            )),
        };
        for literal in &self.from_literal {
            let Some((key, value)) = literal.split_once('=') else {
                return message(format!(
                    "invalid literal source {literal}, expected key=value"
                ));
            };
            add(key, value.as_bytes().to_vec())?;
        }
        for source in &self.from_file {
            let (key, path) = match source.split_once('=') {
                Some((key, path)) if !key.is_empty() => (Some(key), path),
                Some(_) => {
                    let path = source.trim_start_matches('=');
                    return message(format!("key name for file path {path} missing"));
                }
                None => (None, source.as_str()),
            };
            for (name, path) in source_files(Path::new(path), key)? {
                add(&name, read_file(&path)?)?;
            }
        }
        for path in &self.from_env_file {
            let text = String::from_utf8_lossy(&read_file(Path::new(path))?).into_owned();
            for line in text
                .lines()
                .map(str::trim_start)
                .filter(|line| !line.is_empty() && !line.starts_with('#'))
            {
                match line.split_once('=') {
                    Some((key, value)) => add(key, value.as_bytes().to_vec())?,
                    None => add(line, std::env::var(line).unwrap_or_default().into_bytes())?,
                }
            }
        }
        for key in data.keys() {
            let problems = api::names::config_map_key(key);
            if !problems.is_empty() {
                return message(format!(
                    "\"{key}\" is not a valid key name: {}",
                    problems.join("; ")
                ));
            }
        }
        Ok(data)
    }
}

/// Returns the keys and paths for a value of `--from-file`: one file, or all files of a directory.
fn source_files(path: &Path, key: Option<&str>) -> Result<Vec<(String, std::path::PathBuf)>> {
    let unreadable = |error: std::io::Error| {
        Error::Message(format!("error reading {}: {error}", path.display()))
    };
    let name_of = |path: &Path| {
        path.file_name()
            .map(|name| name.to_string_lossy().into_owned())
            .unwrap_or_default()
    };
    if !std::fs::metadata(path).map_err(unreadable)?.is_dir() {
        return Ok(vec![(
            key.map_or_else(|| name_of(path), str::to_owned),
            path.to_owned(),
        )]);
    }
    if key.is_some() {
        return message("cannot give a key name for a directory path");
    }
    let mut found = Vec::new();
    for entry in std::fs::read_dir(path).map_err(unreadable)? {
        let path = entry.map_err(unreadable)?.path();
        if path.is_file() {
            found.push((name_of(&path), path));
        }
    }
    found.sort();
    Ok(found)
}

fn read_file(path: &Path) -> Result<Vec<u8>> {
    use std::io::Read as _;
    let mut bytes = Vec::new();
    let file = std::fs::File::open(path);
    file.and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes))
        .map_err(|error| Error::Message(format!("error reading {}: {error}", path.display())))?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return message(format!("{}: larger than 1 MiB", path.display()));
    }
    Ok(bytes)
}

// === impl CreateConfigMapArgs ===

impl CreateConfigMapArgs {
    /// Returns the ConfigMap.
    pub fn object(&self) -> Result<Value> {
        let mut object = named_object("v1", "ConfigMap", &self.name);
        let mut text = Map::new();
        let mut binary = Map::new();
        for (key, bytes) in self.data.read()? {
            match String::from_utf8(bytes) {
                Ok(value) => text.insert(key, Value::String(value)),
                Err(error) => binary.insert(key, Value::String(STANDARD.encode(error.as_bytes()))),
            };
        }
        for (field, data) in [("data", text), ("binaryData", binary)] {
            if !data.is_empty() {
                object[field] = Value::Object(data);
            }
        }
        if self.data.append_hash {
            name_hash::append(&mut object);
        }
        Ok(object)
    }
}

// === impl CreateSecretCommand ===

impl CreateSecretCommand {
    /// Returns the Secret.
    pub fn object(&self) -> Result<Value> {
        let (name, kind, data) = match self {
            Self::Generic { name, kind, data } => (name, kind.clone(), data.read()?),
            Self::Tls {
                name, cert, key, ..
            } => {
                let data = BTreeMap::from([
                    ("tls.crt".to_owned(), read_file(Path::new(cert))?),
                    ("tls.key".to_owned(), read_file(Path::new(key))?),
                ]);
                (name, Some("kubernetes.io/tls".to_owned()), data)
            }
            Self::DockerRegistry {
                name,
                from_file: Some(file),
                ..
            } => {
                let source = if file.contains('=') {
                    file.clone()
                } else {
                    format!("{DOCKER_KEY}={file}")
                };
                let data = DataSourceArgs {
                    from_file: vec![source],
                    ..DataSourceArgs::default()
                }
                .read()?;
                (
                    name,
                    Some("kubernetes.io/dockerconfigjson".to_owned()),
                    data,
                )
            }
            Self::DockerRegistry {
                name,
                docker_server,
                docker_username,
                docker_password,
                docker_email,
                ..
            } => {
                let [user, password, email] = [docker_username, docker_password, docker_email]
                    .map(|flag| flag.as_deref().unwrap_or_default());
                let auth = STANDARD.encode(format!("{user}:{password}"));
                // The order of the fields is the same as in kubectl, because it affects
                // --append-hash.
                let fields: Vec<String> = [
                    ("username", user),
                    ("password", password),
                    ("email", email),
                    ("auth", auth.as_str()),
                ]
                .into_iter()
                .filter(|(_, text)| !text.is_empty())
                .map(|(field, text)| format!("\"{field}\":{}", go_json(&json!(text))))
                .collect();
                let text = format!(
                    "{{\"auths\":{{{}:{{{}}}}}}}",
                    go_json(&json!(docker_server)),
                    fields.join(",")
                );
                let data = BTreeMap::from([(DOCKER_KEY.to_owned(), text.into_bytes())]);
                (
                    name,
                    Some("kubernetes.io/dockerconfigjson".to_owned()),
                    data,
                )
            }
        };
        let mut object = named_object("v1", "Secret", name);
        for (key, bytes) in data {
            object["data"][key] = json!(STANDARD.encode(bytes));
        }
        if let Some(kind) = kind {
            object["type"] = json!(kind);
        }
        let (Self::Generic {
            data: DataSourceArgs { append_hash, .. },
            ..
        }
        | Self::Tls { append_hash, .. }
        | Self::DockerRegistry { append_hash, .. }) = self;
        if *append_hash {
            name_hash::append(&mut object);
        }
        Ok(object)
    }
}

// === impl CreateServiceCommand ===

impl CreateServiceCommand {
    /// Returns the Service.
    pub fn object(&self) -> Result<Value> {
        let (name, kind, tcp) = match self {
            Self::Clusterip { name, tcp, .. } => (name, "ClusterIP", tcp),
            Self::Nodeport { name, tcp, .. } => (name, "NodePort", tcp),
            Self::Loadbalancer { name, tcp } => (name, "LoadBalancer", tcp),
            Self::Externalname { name, tcp, .. } => (name, "ExternalName", tcp),
        };
        let headless = matches!(self, Self::Clusterip { clusterip: Some(ip), .. } if ip == "None");
        if tcp.is_empty() && !headless && kind != "ExternalName" {
            return message("at least one tcp port specifier must be provided");
        }
        let ports: Vec<Value> = tcp
            .iter()
            .map(|text| service_port(text))
            .collect::<Result<_>>()?;
        let labels = json!({"app": name});
        let mut spec = json!({"type": kind, "selector": labels});
        if !ports.is_empty() {
            spec["ports"] = Value::Array(ports);
        }
        match self {
            Self::Clusterip {
                clusterip: Some(ip),
                ..
            } => spec["clusterIP"] = json!(ip),
            Self::Nodeport {
                node_port: Some(port),
                ..
            } => spec["ports"][0]["nodePort"] = json!(port),
            Self::Externalname { external_name, .. } => spec["externalName"] = json!(external_name),
            _ => {}
        }
        Ok(
            json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name, "labels": labels}, "spec": spec}),
        )
    }
}

fn service_port(text: &str) -> Result<Value> {
    let (port, target) = text.split_once(':').unwrap_or((text, text));
    let Ok(number) = port.parse::<u16>() else {
        return message(format!(
            "invalid port specifier {text:?}: expected PORT or PORT:TARGET"
        ));
    };
    let target_port = target
        .parse::<u16>()
        .map_or_else(|_| json!(target), |number| json!(number));
    let name = text.replace(':', "-");
    Ok(json!({"name": name, "port": number, "protocol": "TCP", "targetPort": target_port}))
}

// === impl CreatePriorityClassArgs ===

impl CreatePriorityClassArgs {
    /// Returns the PriorityClass.
    pub fn object(&self) -> Value {
        let mut object = named_object("scheduling.k8s.io/v1", "PriorityClass", &self.name);
        object["value"] = json!(self.value);
        object["preemptionPolicy"] = json!(self.preemption_policy);
        if self.global_default {
            object["globalDefault"] = json!(true);
        }
        if !self.description.is_empty() {
            object["description"] = json!(self.description);
        }
        object
    }
}

/// Requests a token and prints it.
pub async fn token(session: &CliSession, arguments: &CreateTokenArgs) -> Result<Value> {
    let mut spec = Map::new();
    if !arguments.audience.is_empty() {
        spec.insert("audiences".to_owned(), json!(arguments.audience));
    }
    if let Some(duration) = arguments.duration {
        spec.insert("expirationSeconds".to_owned(), json!(duration.as_secs()));
    }
    if let Some(kind) = &arguments.bound_object_kind {
        let mut object =
            json!({"apiVersion": "v1", "kind": kind, "name": arguments.bound_object_name});
        if let Some(uid) = &arguments.bound_object_uid {
            object["uid"] = json!(uid);
        }
        spec.insert("boundObjectRef".to_owned(), object);
    }
    let request =
        json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": spec});
    let accounts = RestMapping::new("", "v1", "ServiceAccount", "serviceaccounts", true);
    let path = accounts.object_path(Some(&session.namespace), &arguments.name, Some("token"));
    let body = serde_json::to_vec(&request).map_err(std::io::Error::from)?;
    let request =
        client::Client::new_request_with_body(http::Method::POST, &path, "application/json", body)?;
    session
        .client
        .request(request)
        .await
        .map_err(|error| session.connection_error(error.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deployment_container_has_name_port_and_command() {
        let deployment = CreateDeploymentArgs {
            name: "web".to_owned(),
            image: vec!["registry:5000/a/nginx_x:1.27".to_owned()],
            replicas: 2,
            port: Some(80),
            command: vec!["sleep".to_owned(), "1".to_owned()],
        };
        let object = deployment.object();
        assert_eq!(
            object["spec"]["template"]["spec"]["containers"][0],
            json!({"image": "registry:5000/a/nginx_x:1.27", "name": "nginx-x", "resources": {}, "ports": [{"containerPort": 80}], "command": ["sleep", "1"]})
        );
    }

    #[test]
    fn service_ports_are_parsed() {
        assert_eq!(
            service_port("80").expect("a port"),
            json!({"name": "80", "port": 80, "protocol": "TCP", "targetPort": 80})
        );
        assert_eq!(
            service_port("80:http").expect("a port"),
            json!({"name": "80-http", "port": 80, "protocol": "TCP", "targetPort": "http"})
        );
        service_port("x").expect_err("no port");
    }

    #[test]
    fn literals_become_config_map_and_secret_data() {
        let data = |literals: &[&str]| DataSourceArgs {
            from_literal: literals.iter().map(|text| (*text).to_owned()).collect(),
            ..DataSourceArgs::default()
        };
        let map = CreateConfigMapArgs {
            name: "c".to_owned(),
            data: data(&["a=1", "b=x=y"]),
        };
        assert_eq!(
            map.object().expect("a map")["data"],
            json!({"a": "1", "b": "x=y"})
        );
        let secret = CreateSecretCommand::Generic {
            name: "s".to_owned(),
            kind: None,
            data: data(&["a=1"]),
        };
        assert_eq!(
            secret.object().expect("a secret")["data"],
            json!({"a": "MQ=="})
        );
        data(&["a"]).read().expect_err("no value");
        data(&["a=1", "a=2"]).read().expect_err("twice");
    }
}
