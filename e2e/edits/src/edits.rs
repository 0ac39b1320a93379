//! Edits that a developer makes to a project.

use crate::project::Role::{Backup, Cache, Database, Migration, Web, Worker};
use crate::project::{Project, Role, Service};

/// A kind of edit.
#[derive(Debug)]
pub struct EditKind {
    /// Name in scripts.
    pub name: &'static str,
    /// Services that it can be made to.
    pub roles: &'static [Role],
    /// Relative frequency in the first release, which gives a project its shape, and in later ones.
    pub weights: (u32, u32),
    /// Makes the edit. Returns `None` if the project does not allow it.
    apply: fn(&mut Project, Role) -> Option<()>,
}

/// An edit of one service.
#[derive(Clone, Copy, Debug)]
pub struct Edit {
    pub kind: &'static EditKind,
    pub role: Role,
}

const OPTIONAL: &[Role] = &[Database, Cache, Worker, Migration, Backup];
const WITH_DATA: &[Role] = &[Web, Database];

/// All kinds of edits.
pub static EDITS: &[EditKind] = &[
    kind("add", OPTIONAL, (12, 6), add),
    kind("remove", OPTIONAL, (0, 6), remove),
    kind("rename", &Role::ALL, (0, 5), |project, role| {
        change(project, role, |it| it.name += 1)
    }),
    // This upgrades the database, and adds a step to the migration.
    kind("image", &Role::ALL, (0, 12), |project, role| {
        change(project, role, |it| it.image += 1)
    }),
    kind("variable", &Role::ALL, (0, 3), |project, role| {
        change(project, role, |it| it.variable += 1)
    }),
    kind("command", &Role::ALL, (0, 3), |project, role| {
        change(project, role, |it| it.command += 1)
    }),
    kind("named-volume", WITH_DATA, (5, 2), |project, role| {
        store(project, role, "named")
    }),
    kind("host-path", WITH_DATA, (3, 1), |project, role| {
        store(project, role, "host")
    }),
    kind("anonymous-volume", WITH_DATA, (1, 1), |project, role| {
        store(project, role, "anonymous")
    }),
    kind("image-volume", WITH_DATA, (1, 1), |project, role| {
        store(project, role, "image")
    }),
    kind("remove-volume", &[Web], (0, 1), |project, role| {
        store(project, role, "none")
    }),
    kind("rename-volume", WITH_DATA, (0, 2), rename_volume),
    kind(
        "healthcheck",
        &[Web, Database, Cache, Worker],
        (3, 1),
        toggle_healthcheck,
    ),
    kind("restart", &Role::ALL, (3, 1), |project, role| {
        change(project, role, |it| it.restart ^= true)
    }),
    kind("start-first", &[Web], (2, 1), |project, role| {
        change(project, role, |it| it.start_first ^= true)
    }),
    kind(
        "plain-depends-on",
        &[Database, Migration],
        (3, 1),
        toggle_condition,
    ),
    kind("slow", WITH_DATA, (1, 1), |project, role| {
        behave(project, role, "slow")
    }),
    kind("crash", &Role::ALL, (0, 4), |project, role| {
        behave(project, role, "crashes")
    }),
    kind(
        "hang",
        &[Web, Database, Migration],
        (0, 2),
        |project, role| behave(project, role, "hangs"),
    ),
    kind(FIX, &Role::ALL, (0, 0), |project, role| {
        behave(project, role, "sound")
    }),
];

/// Name of the edit that repairs a broken service.
pub const FIX: &str = "fix";

impl Edit {
    pub fn named(name: &str, role: Role) -> Option<Self> {
        let kind = EDITS
            .iter()
            .find(|kind| kind.name == name && kind.roles.contains(&role))?;
        Some(Self { kind, role })
    }

    /// Returns the edited project, or `None` if the edit is impossible or changes nothing.
    pub fn applied_to(self, project: &Project) -> Option<Project> {
        let mut edited = project.clone();
        (self.kind.apply)(&mut edited, self.role)?;
        (edited != *project).then_some(edited)
    }
}

const fn kind(
    name: &'static str,
    roles: &'static [Role],
    weights: (u32, u32),
    apply: fn(&mut Project, Role) -> Option<()>,
) -> EditKind {
    EditKind {
        name,
        roles,
        weights,
        apply,
    }
}

fn change(project: &mut Project, role: Role, edit: impl FnOnce(&mut Service)) -> Option<()> {
    project.services.get_mut(&role).map(edit)
}

fn add(project: &mut Project, role: Role) -> Option<()> {
    if role == Migration && !project.services.contains_key(&Database) {
        return None;
    }
    project
        .services
        .entry(role)
        .or_insert_with(|| Service::new(role));
    Some(())
}

fn remove(project: &mut Project, role: Role) -> Option<()> {
    if role == Database && project.services.contains_key(&Migration) {
        return None;
    }
    project.services.remove(&role).map(drop)
}

fn store(project: &mut Project, role: Role, storage: &'static str) -> Option<()> {
    change(project, role, |service| service.storage = storage)
}

fn rename_volume(project: &mut Project, role: Role) -> Option<()> {
    let service = project
        .services
        .get_mut(&role)
        .filter(|service| service.storage == "named")?;
    service.volume += 1;
    Some(())
}

fn toggle_healthcheck(project: &mut Project, role: Role) -> Option<()> {
    change(project, role, |service| service.healthcheck ^= true)
}

fn toggle_condition(project: &mut Project, role: Role) -> Option<()> {
    change(project, role, |service| service.plain ^= true)
}

fn behave(project: &mut Project, role: Role, behavior: &'static str) -> Option<()> {
    change(project, role, |service| service.behavior = behavior)
}
