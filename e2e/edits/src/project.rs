//! Model of a Compose project, and its Compose file.

use std::collections::BTreeMap;
use std::fmt;

use serde_json::{Map, Value, json};

/// Port that the web service publishes.
pub const WEB_PORT: u16 = 8080;
/// Directory in which the database and the web service keep their data.
pub const DATA_PATH: &str = "/data";

/// Program of a service. A project has at most one service of each role.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Role {
    Web,
    Database,
    Cache,
    Worker,
    Migration,
    /// Mounts the volumes of the other services.
    Backup,
}

/// A service, by its settings. The edits name their values.
#[derive(Clone, Debug, PartialEq)]
pub struct Service {
    /// Number of renames of the service.
    pub name: u32,
    /// Tag of the image. For the database, it is also the format of its files.
    pub image: u32,
    pub variable: u32,
    pub command: u32,
    /// Number of renames of its named volume.
    pub volume: u32,
    /// `none`, `named`, `host`, `anonymous`, or `image` for the image's `VOLUME`.
    pub storage: &'static str,
    /// `sound`, `slow`, `crashes` or `hangs`.
    pub behavior: &'static str,
    pub healthcheck: bool,
    pub restart: bool,
    pub start_first: bool,
    /// Whether others depend on it without a condition.
    pub plain: bool,
}

/// A project. It always has a web service.
#[derive(Clone, Debug, PartialEq)]
pub struct Project {
    pub services: BTreeMap<Role, Service>,
}

// === impl Role ===

impl Role {
    pub const ALL: [Self; 6] = [
        Self::Web,
        Self::Database,
        Self::Cache,
        Self::Worker,
        Self::Migration,
        Self::Backup,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Web => "web",
            Self::Database => "db",
            Self::Cache => "cache",
            Self::Worker => "worker",
            Self::Migration => "migration",
            Self::Backup => "backup",
        }
    }

    /// Returns the role whose name begins the name of a service, a workload or an image.
    pub fn of(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|role| name.starts_with(role.name()))
    }

    fn dependencies(self) -> &'static [Self] {
        match self {
            Self::Web => &[Self::Database, Self::Cache, Self::Migration],
            Self::Worker | Self::Migration => &[Self::Database],
            Self::Database | Self::Cache | Self::Backup => &[],
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

// === impl Service ===

impl Service {
    pub fn new(role: Role) -> Self {
        Self {
            name: 0,
            image: 1,
            variable: 0,
            command: 0,
            volume: 0,
            storage: if role == Role::Database {
                "named"
            } else {
                "none"
            },
            behavior: "sound",
            healthcheck: role == Role::Database,
            restart: role != Role::Migration,
            start_first: false,
            plain: false,
        }
    }

    pub fn is_broken(&self) -> bool {
        matches!(self.behavior, "crashes" | "hangs")
    }

    /// Returns the names and values of all settings.
    pub fn settings(&self) -> [(&'static str, String); 11] {
        [
            ("name", self.name.to_string()),
            ("image", self.image.to_string()),
            ("variable", self.variable.to_string()),
            ("command", self.command.to_string()),
            ("volume", self.volume.to_string()),
            ("storage", self.storage.to_owned()),
            ("behavior", self.behavior.to_owned()),
            ("healthcheck", self.healthcheck.to_string()),
            ("restart", self.restart.to_string()),
            ("start-first", self.start_first.to_string()),
            ("plain", self.plain.to_string()),
        ]
    }

    pub fn name(&self, role: Role) -> String {
        numbered(role.name(), self.name)
    }

    /// Returns the reference of the image, which determines what the program does: `ROLE:TAG-BEHAVIOR[-volume]`.
    pub fn image(&self, role: Role) -> String {
        let volume = if self.storage == "image" {
            "-volume"
        } else {
            ""
        };
        format!("{role}:{}-{}{volume}", self.image, self.behavior)
    }

    /// Returns the named volume or the path of the host that has its data.
    fn source(&self, role: Role) -> Option<String> {
        match self.storage {
            "named" => Some(numbered(&format!("{role}-data"), self.volume)),
            "host" => Some(format!("/srv/{role}")),
            _ => None,
        }
    }
}

// === impl Project ===

impl Default for Project {
    fn default() -> Self {
        Self {
            services: BTreeMap::from([(Role::Web, Service::new(Role::Web))]),
        }
    }
}

impl Project {
    /// Returns whether `docker compose up` would run all services, given files that the database can read.
    pub fn is_sound(&self) -> bool {
        // A worker exits if its database does not answer yet, so it must wait for that, or be restarted.
        let may_be_early = self
            .services
            .get(&Role::Database)
            .is_some_and(|it| it.plain || !it.healthcheck);
        let stays_down = may_be_early
            && self
                .services
                .get(&Role::Worker)
                .is_some_and(|it| !it.restart);
        !stays_down && !self.services.values().any(Service::is_broken)
    }

    /// Returns whether both projects have a service, with the same settings and arguments.
    pub fn has_same(&self, role: Role, other: &Self) -> bool {
        let (Some(own), Some(others)) = (self.services.get(&role), other.services.get(&role))
        else {
            return false;
        };
        // `plain` is written in the services that depend on this one.
        let has_same_settings = *own
            == Service {
                plain: own.plain,
                ..others.clone()
            };
        has_same_settings && self.command(role, own) == other.command(role, others)
    }

    /// Returns the Compose file. It is JSON, which is also YAML.
    pub fn file(&self) -> String {
        let mut services = Map::new();
        let mut volumes = Map::new();
        for (&role, service) in &self.services {
            services.insert(service.name(role), self.definition(role));
            if service.storage == "named" {
                volumes.extend(service.source(role).map(|name| (name, json!({}))));
            }
        }
        json!({"services": services, "volumes": volumes}).to_string()
    }

    /// Returns the definition of a service in the Compose file, or null.
    fn definition(&self, role: Role) -> Value {
        let Some(service) = self.services.get(&role) else {
            return Value::Null;
        };
        let mut definition =
            json!({"image": service.image(role), "command": self.command(role, service)});

        let mounts = self.mounts(role, service);
        let dependencies = self.dependencies(role);
        let restart = if role == Role::Migration {
            "on-failure"
        } else {
            "unless-stopped"
        };
        let optional = [
            ("volumes", !mounts.is_empty(), json!(mounts)),
            ("depends_on", !dependencies.is_empty(), dependencies.into()),
            (
                "ports",
                role == Role::Web,
                json!([format!("{WEB_PORT}:{WEB_PORT}")]),
            ),
            (
                "environment",
                service.variable > 0,
                json!({"SETTING": service.variable}),
            ),
            (
                "healthcheck",
                service.healthcheck,
                json!({"test": ["CMD", "check"]}),
            ),
            ("restart", service.restart, restart.into()),
            (
                "deploy",
                service.start_first,
                json!({"update_config": {"order": "start-first"}}),
            ),
        ];
        for (key, _, value) in optional.into_iter().filter(|(_, is_set, _)| *is_set) {
            definition[key] = value;
        }
        definition
    }

    /// Returns the arguments of a program. The second one is the host name of its database.
    pub fn command(&self, role: Role, service: &Service) -> Vec<String> {
        let database = self.services.get(&Role::Database);
        let database = database.filter(|_| role.dependencies().contains(&Role::Database));
        let host = database.map(|database| database.name(Role::Database));
        [numbered("run", service.command)]
            .into_iter()
            .chain(host)
            .collect()
    }

    fn mounts(&self, role: Role, service: &Service) -> Vec<String> {
        if role == Role::Backup {
            let mount = |(&role, other): (&Role, &Service)| {
                Some(format!("{}:/{role}:ro", other.source(role)?))
            };
            return self.services.iter().filter_map(mount).collect();
        }

        match service.source(role) {
            Some(source) => vec![format!("{source}:{DATA_PATH}")],
            None if service.storage == "anonymous" => vec![DATA_PATH.to_owned()],
            None => Vec::new(),
        }
    }

    fn dependencies(&self, role: Role) -> Map<String, Value> {
        let entry = |&other: &Role| {
            let service = self.services.get(&other)?;
            let condition = match other {
                _ if service.plain => "service_started",
                Role::Migration => "service_completed_successfully",
                _ if service.healthcheck => "service_healthy",
                _ => "service_started",
            };
            Some((service.name(other), json!({"condition": condition})))
        };
        role.dependencies().iter().filter_map(entry).collect()
    }
}

fn numbered(name: &str, number: u32) -> String {
    if number == 0 {
        name.to_owned()
    } else {
        format!("{name}{number}")
    }
}
