//! Edits that a developer makes to a project.

use crate::image::Role::{Backup, Database, Migration, Proxy, Web, Worker};
use crate::image::{Behavior, Role};
use crate::project::{Project, Rollback, Service, Storage};

/// Name of the edit that repairs a broken service.
pub const FIX: &str = "fix";

/// A kind of edit.
#[derive(Debug)]
pub struct EditKind {
    /// Name in scripts.
    pub name: &'static str,
    /// Services to which the edit can be made.
    pub roles: &'static [Role],
    /// Relative frequency in the first release, which shapes the project, and in later releases.
    pub weights: (u32, u32),
    effect: Effect,
}

#[derive(Debug)]
enum Effect {
    OnService(fn(&mut Service)),
    OnProject(fn(&mut Project, Role)),
}

/// An edit of one service.
#[derive(Clone, Copy, Debug)]
pub struct Edit {
    pub kind: &'static EditKind,
    pub role: Role,
}

const ALL: &[Role] = &Role::ALL;
const OPTIONAL: &[Role] = &[Database, Worker, Migration, Backup];
const WITH_DATA: &[Role] = &[Web, Database];

/// All kinds of edits.
pub static EDITS: &[EditKind] = &[
    on_project("add", OPTIONAL, (6, 6), add),
    on_project("remove", OPTIONAL, (0, 6), remove),
    on_project("route", &[Web], (0, 0), |project, _| {
        project.has_route = true
    }),
    on_project("behind-proxy", &[Web], (0, 0), |project, _| {
        add(project, Proxy)
    }),
    on_service("rename", ALL, (0, 6), |service| service.renames += 1),
    on_service("image", ALL, (0, 18), |service| service.image.version += 1),
    on_service("variable", ALL, (0, 4), |service| service.variable += 1),
    on_service("command", ALL, (0, 2), |service| service.command += 1),
    on_service("packaged", &[Web], (0, 0), |service| {
        service.image.is_packaged = true;
        store(service, Storage::Named);
    }),
    on_service("named-volume", WITH_DATA, (3, 2), |service| {
        store(service, Storage::Named)
    }),
    on_service("host-path", WITH_DATA, (2, 1), |service| {
        store(service, Storage::Host)
    }),
    on_service("anonymous-volume", WITH_DATA, (1, 1), |service| {
        store(service, Storage::Anonymous)
    }),
    on_service("image-volume", WITH_DATA, (1, 1), |service| {
        store(service, Storage::Image)
    }),
    on_service("remove-volume", &[Web], (0, 1), |service| {
        store(service, Storage::None)
    }),
    on_service("rename-volume", WITH_DATA, (0, 2), |service| {
        if service.storage == Storage::Named {
            service.volume_renames += 1;
        }
    }),
    on_service("rollback-always", &[Web], (2, 1), |service| {
        service.rollback = Rollback::Always
    }),
    on_service("rollback-never", &[Web, Worker], (2, 1), |service| {
        service.rollback = Rollback::Never
    }),
    on_service("healthcheck", &[Web, Database, Worker], (4, 1), |service| {
        service.has_healthcheck ^= true
    }),
    on_service("restart", ALL, (4, 1), |service| {
        service.has_restart ^= true
    }),
    on_service("start-first", &[Web], (1, 1), |service| {
        service.starts_first ^= true
    }),
    on_service(
        "plain-depends-on",
        &[Database, Migration],
        (4, 1),
        |service| service.is_plain_dependency ^= true,
    ),
    on_service("replicated-job", &[Migration], (2, 1), |service| {
        service.is_replicated_job ^= true
    }),
    on_service("slow", WITH_DATA, (1, 1), |service| {
        service.image.behavior = Behavior::Slow
    }),
    on_service("long-upgrade", WITH_DATA, (0, 1), |service| {
        service.image.version += 1;
        service.image.behavior = Behavior::Converts;
    }),
    on_service("exit", &[Worker, Backup], (2, 2), |service| {
        service.image.behavior = Behavior::Exits
    }),
    on_service("crash", ALL, (0, 5), |service| {
        service.image.behavior = Behavior::Crashes
    }),
    on_service("hang", &[Web, Database, Migration], (0, 2), |service| {
        service.image.behavior = Behavior::Hangs
    }),
    on_service("missing-image", ALL, (0, 1), |service| {
        service.image.behavior = Behavior::Missing
    }),
    on_service(
        "wrong-password",
        &[Web, Database, Worker],
        (0, 3),
        |service| service.has_wrong_password = true,
    ),
    on_service(FIX, ALL, (0, 0), |service| {
        service.image.behavior = Behavior::Sound;
        service.has_wrong_password = false;
    }),
];

impl Edit {
    pub fn named(name: &str, role: Role) -> Option<Self> {
        let kind = EDITS
            .iter()
            .find(|kind| kind.name == name && kind.roles.contains(&role))?;
        Some(Self { kind, role })
    }
}

/// Returns the edited project, or `None` if an edit is impossible or changes nothing.
pub fn apply(project: &Project, edits: &[Edit]) -> Option<Project> {
    let mut project = project.clone();
    for edit in edits {
        let before = project.clone();
        match edit.kind.effect {
            Effect::OnService(change) => change(project.services.get_mut(&edit.role)?),
            Effect::OnProject(change) => change(&mut project, edit.role),
        }

        let lacks_database =
            project.service(Migration).is_some() && project.service(Database).is_none();
        if project == before || lacks_database {
            return None;
        }
    }
    Some(project)
}

const fn on_service(
    name: &'static str,
    roles: &'static [Role],
    weights: (u32, u32),
    change: fn(&mut Service),
) -> EditKind {
    EditKind {
        name,
        roles,
        weights,
        effect: Effect::OnService(change),
    }
}

const fn on_project(
    name: &'static str,
    roles: &'static [Role],
    weights: (u32, u32),
    change: fn(&mut Project, Role),
) -> EditKind {
    EditKind {
        name,
        roles,
        weights,
        effect: Effect::OnProject(change),
    }
}

fn add(project: &mut Project, role: Role) {
    project
        .services
        .entry(role)
        .or_insert_with(|| Service::new(role));
}

fn remove(project: &mut Project, role: Role) {
    project.services.remove(&role);
}

fn store(service: &mut Service, storage: Storage) {
    service.storage = storage;
    service.image.has_volume = storage == Storage::Image;
}
