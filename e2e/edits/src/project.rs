//! Model of a Compose project, and its Compose file.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use crate::image::{Behavior, Image, Role};

/// Port that the images of the proxy, the web service and the database expose.
pub const PORT: u16 = 8080;
/// Directory in which the database and the web service keep their data.
pub const DATA_PATH: &str = "/data";
/// Variable that breaks a program: a web service answers with errors, and other programs crash.
pub const WRONG_PASSWORD: &str = "WRONG_PASSWORD";

/// A project. It always has a web service.
#[derive(Clone, Debug, PartialEq)]
pub struct Project {
    pub services: BTreeMap<Role, Service>,
    /// Whether requests arrive through the gateway, instead of a published port.
    pub has_route: bool,
}

/// A service, by its settings.
#[derive(Clone, Debug, PartialEq)]
pub struct Service {
    pub image: Image,
    /// Numbers of the changes of its name, a variable, its command, and the name of its volume.
    pub renames: u32,
    pub variable: u32,
    pub command: u32,
    pub volume_renames: u32,
    pub storage: Storage,
    pub rollback: Rollback,
    pub has_wrong_password: bool,
    pub has_healthcheck: bool,
    /// Whether it has `restart`: `on-failure` for a migration, and otherwise `unless-stopped`.
    pub has_restart: bool,
    pub starts_first: bool,
    /// Whether other services depend on it without a condition.
    pub is_plain_dependency: bool,
    pub is_replicated_job: bool,
}

/// Place of the data of a service.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Storage {
    None,
    Named,
    Host,
    Anonymous,
    /// The `VOLUME` of its image.
    Image,
}

/// Value of `x-orlop.rollback`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Rollback {
    Default,
    Always,
    Never,
}

// === impl Service ===

impl Service {
    pub fn new(role: Role) -> Self {
        let is_database = role == Role::Database;
        Self {
            image: Image {
                role,
                version: 1,
                behavior: Behavior::Sound,
                is_packaged: is_database,
                has_volume: false,
            },
            renames: 0,
            variable: 0,
            command: 0,
            volume_renames: 0,
            storage: if is_database {
                Storage::Named
            } else {
                Storage::None
            },
            rollback: Rollback::Default,
            has_wrong_password: false,
            has_healthcheck: is_database,
            has_restart: !matches!(role, Role::Migration | Role::Worker),
            starts_first: false,
            is_plain_dependency: false,
            is_replicated_job: false,
        }
    }

    pub fn role(&self) -> Role {
        self.image.role
    }

    pub fn name(&self) -> String {
        numbered(self.role().name(), self.renames)
    }

    /// Returns whether the project declares a task (rule 2).
    pub fn is_task(&self) -> bool {
        self.role() == Role::Migration && (self.is_replicated_job || !self.is_plain_dependency)
    }

    /// Returns whether the program starts again after it exited with 0 (rule 1).
    pub fn always_restarts(&self) -> bool {
        self.has_restart && self.role() != Role::Migration
    }

    pub fn is_broken(&self) -> bool {
        let loops = self.image.behavior == Behavior::Exits && self.always_restarts();
        self.image.behavior.is_broken() || self.has_wrong_password || loops
    }

    pub fn variables(&self) -> BTreeMap<String, String> {
        let mut variables = BTreeMap::new();
        if self.variable > 0 {
            variables.insert("SETTING".to_owned(), self.variable.to_string());
        }
        if self.has_wrong_password {
            variables.insert(WRONG_PASSWORD.to_owned(), "1".to_owned());
        }
        variables
    }

    /// Returns the named volume or the path of the host that has its data.
    pub fn source(&self) -> Option<String> {
        let role = self.role();
        match self.storage {
            Storage::Named => Some(numbered(&format!("{role}-data"), self.volume_renames)),
            Storage::Host => Some(format!("/srv/{role}")),
            Storage::None | Storage::Anonymous | Storage::Image => None,
        }
    }
}

// === impl Project ===

impl Default for Project {
    fn default() -> Self {
        Self {
            services: BTreeMap::from([(Role::Web, Service::new(Role::Web))]),
            has_route: false,
        }
    }
}

impl Project {
    pub fn service(&self, role: Role) -> Option<&Service> {
        self.services.get(&role)
    }

    /// Returns the role of the service that has the route or the published port.
    pub fn entrance(&self) -> Role {
        if self.services.contains_key(&Role::Proxy) {
            Role::Proxy
        } else {
            Role::Web
        }
    }

    /// Returns whether a service is ready only when it answers (rule 5).
    pub fn is_probed(&self, service: &Service) -> bool {
        service.has_healthcheck || (self.has_route && service.role() == self.entrance())
    }

    /// Returns the arguments of a program. The second argument is the host to which it connects.
    pub fn command(&self, service: &Service) -> Vec<String> {
        let mut command = vec![numbered("run", service.command)];
        if let Some(upstream) = service.role().upstream() {
            command.extend(self.service(upstream).map(Service::name));
        }
        command
    }

    /// Returns the content of the Compose file.
    pub fn file(&self) -> Value {
        let mut file = json!({});
        for service in self.services.values() {
            file["services"][service.name()] = self.definition(service);
            if let (Storage::Named, Some(volume)) = (service.storage, service.source()) {
                file["volumes"][volume] = json!({});
            }
        }

        // The controller polls the gateway during an observation, which would dominate the run.
        if self.has_route {
            file["x-orlop"]["rollout"]["observation"] = json!("20s");
        }
        file
    }

    fn definition(&self, service: &Service) -> Value {
        let mut definition = json!({
            "image": service.image.to_string(),
            "command": self.command(service),
            "environment": service.variables(),
            "volumes": self.mounts(service),
            "depends_on": self.dependencies(service.role()),
        });

        if service.role() == self.entrance() {
            if self.has_route {
                definition["x-orlop"] = json!({"host": "shop.internal", "port": PORT});
            } else {
                definition["ports"] = json!([format!("{PORT}:{PORT}")]);
            }
        }
        if service.has_healthcheck {
            definition["healthcheck"] = json!({"test": ["CMD", "check"]});
        }
        if service.always_restarts() {
            definition["restart"] = json!("unless-stopped");
        } else if service.has_restart {
            definition["restart"] = json!("on-failure");
        }
        if service.starts_first {
            definition["deploy"]["update_config"]["order"] = json!("start-first");
        }
        if service.is_replicated_job {
            definition["deploy"]["mode"] = json!("replicated-job");
        }
        match service.rollback {
            Rollback::Default => {}
            Rollback::Always => definition["x-orlop"]["rollback"] = json!("always"),
            Rollback::Never => definition["x-orlop"]["rollback"] = json!("never"),
        }
        definition
    }

    fn mounts(&self, service: &Service) -> Vec<String> {
        if service.role() == Role::Backup {
            let mount = |other: &Service| Some(format!("{}:/{}:ro", other.source()?, other.role()));
            return self.services.values().filter_map(mount).collect();
        }

        match service.source() {
            Some(source) => vec![format!("{source}:{DATA_PATH}")],
            None if service.storage == Storage::Anonymous => vec![DATA_PATH.to_owned()],
            None => Vec::new(),
        }
    }

    fn dependencies(&self, role: Role) -> Map<String, Value> {
        let mut roles = Vec::from_iter(role.upstream());
        if role == Role::Web {
            roles.push(Role::Migration);
        }

        let mut dependencies = Map::new();
        for other in roles.into_iter().filter_map(|role| self.service(role)) {
            let condition = if other.is_plain_dependency {
                "service_started"
            } else if other.role() == Role::Migration {
                "service_completed_successfully"
            } else if other.has_healthcheck {
                "service_healthy"
            } else {
                "service_started"
            };
            dependencies.insert(other.name(), json!({"condition": condition}));
        }
        dependencies
    }
}

fn numbered(name: &str, number: u32) -> String {
    if number == 0 {
        name.to_owned()
    } else {
        format!("{name}{number}")
    }
}
