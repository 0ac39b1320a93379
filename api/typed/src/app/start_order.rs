//! Validation of the objects of an App, and the order in which its workloads start.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

use api::json::fields::text;
use serde_json::Value;

use super::images::{ROLLBACK, RollbackPolicy};
use super::objects::{ObjectId, WorkloadKind};
use super::{AppObjects, AppSpec, DATA_FROM, DEPENDS_ON, PodOwner, SERVICE_LABEL};

/// Maximum length of the name of a Job. With its suffix, it must be a label value.
const MAX_JOB_NAME: usize = 56;

/// Condition that a dependency must meet before a workload starts.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, derive_more::Display)]
#[display(rename_all = "lowercase")]
pub enum StartCondition {
    /// One of its updated pods runs.
    Started,
    /// All its pods are updated and ready.
    Healthy,
    /// The Job has completed.
    Completed,
}

/// Dependency of a workload.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Dependency {
    /// Position of the other workload in the result of [`AppSpec::workloads`]. It comes earlier.
    pub position: usize,
    /// Condition that the dependency must meet.
    pub condition: StartCondition,
}

/// Entry that a rollout starts in order and waits for. It dereferences to its [`PodOwner`].
#[derive(Clone, Debug, PartialEq)]
pub struct Workload<'a> {
    /// Typed content of the entry.
    pub owner: PodOwner<'a>,
    /// Kind of the entry.
    pub kind: WorkloadKind,
    /// Workloads that it is applied after.
    pub dependencies: Vec<Dependency>,
    /// Positions of its direct and indirect dependencies.
    pub uses: BTreeSet<usize>,
    /// Whether a route of the App sends requests to it.
    pub has_route: bool,
}

/// Reason why the objects of an App cannot be rolled out.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum SpecError {
    /// The entry with this index has no identity.
    #[error("object {0} needs apiVersion, kind and metadata.name")]
    Incomplete(usize),
    /// A field of an entry has the wrong type.
    #[error("cannot read {0}: {1}; correct the field")]
    Unreadable(ObjectId, String),
    /// Two entries have the same identity.
    #[error("{0} occurs twice; remove or rename one")]
    Duplicate(ObjectId),
    /// An entry is an App or a ControllerRevision.
    #[error("{0} cannot be part of an App; apply it separately")]
    UnsupportedKind(ObjectId),
    /// A Secret has data.
    #[error("{0} has data, which all readers of the App would see; use the annotation {DATA_FROM}")]
    SecretData(ObjectId),
    /// A Secret gets its data from a Secret that `spec.secrets` lacks.
    #[error("{0} gets its data from the Secret {1:?}; add that to spec.secrets")]
    UnlistedSecret(ObjectId, String),
    /// The name of a Job leaves no room for the revision.
    #[error(
        "the name of {0} leaves no room for the revision; use at most {MAX_JOB_NAME} characters"
    )]
    JobNameTooLong(ObjectId),
    /// An item of [`DEPENDS_ON`] cannot be parsed.
    #[error(
        "{0} has the invalid dependency {1:?}; use NAME=started, NAME=healthy or NAME=completed"
    )]
    InvalidDependency(ObjectId, String),
    /// [`DEPENDS_ON`] names no workload.
    #[error("{0} depends on {1:?}, which is no workload of the App")]
    UnknownDependency(ObjectId, String),
    /// [`DEPENDS_ON`] waits for the completion of a workload that is no Job.
    #[error("{0} waits until {1:?} has completed, but only a Job completes; use {1}=healthy")]
    NeverCompletes(ObjectId, String),
    /// [`ROLLBACK`] has an unknown value.
    #[error("{0} has the annotation {ROLLBACK} with the value {1:?}; use always or never")]
    InvalidRollback(ObjectId, String),
    /// Names of a cycle, the first one twice.
    #[error("the dependencies form a cycle: {}", .0.join(" -> "))]
    Cycle(Vec<String>),
}

// === impl Workload ===

impl<'a> Deref for Workload<'a> {
    type Target = PodOwner<'a>;

    fn deref(&self) -> &Self::Target {
        &self.owner
    }
}

impl Workload<'_> {
    /// Returns the name by which [`DEPENDS_ON`] refers to an entry. `None` if that is no workload.
    pub fn service_of(entry: &Value) -> Option<&str> {
        let metadata = &entry["metadata"];
        ObjectId::of(entry).workload_kind()?;
        metadata["labels"][SERVICE_LABEL]
            .as_str()
            .or(metadata["name"].as_str())
    }
}

// === impl AppSpec ===

impl AppSpec {
    /// Checks all that does not depend on the cluster.
    ///
    /// # Errors
    /// The first mistake in `objects`.
    pub fn validate(&self) -> Result<(), SpecError> {
        let mut seen = BTreeSet::new();
        for (index, entry) in self.objects.iter().enumerate() {
            let id = ObjectId::of(entry);
            if text(&entry["apiVersion"]).is_empty() || id.kind.is_empty() || id.name.is_empty() {
                return Err(SpecError::Incomplete(index));
            }
            if id.is("orlop.dev", "App") || id.is("apps", "ControllerRevision") {
                return Err(SpecError::UnsupportedKind(id));
            }
            if id.name.len() > MAX_JOB_NAME && id.is_job() {
                return Err(SpecError::JobNameTooLong(id));
            }
            if id.is("", "Secret") {
                self.validate_secret(entry)?;
            }
            if let Some(id) = seen.replace(id) {
                return Err(SpecError::Duplicate(id));
            }
        }

        for workload in self.workloads()? {
            if let Some(value) = workload.annotation(ROLLBACK)
                && RollbackPolicy::parse(value).is_none()
            {
                return Err(SpecError::InvalidRollback(
                    workload.id.clone(),
                    value.to_owned(),
                ));
            }
        }
        Ok(())
    }

    /// Checks that the entry of a Secret has no data, and that the source of its data is listed.
    fn validate_secret(&self, entry: &Value) -> Result<(), SpecError> {
        let id = ObjectId::of(entry);
        // The entry is not decoded, because the error of a decoder could quote the data.
        for field in ["data", "stringData"] {
            if entry[field]
                .as_object()
                .is_some_and(|data| !data.is_empty())
            {
                return Err(SpecError::SecretData(id));
            }
        }

        if let Some(source) = entry["metadata"]["annotations"][DATA_FROM].as_str()
            && !self.secrets.iter().any(|name| name == source)
        {
            return Err(SpecError::UnlistedSecret(id, source.to_owned()));
        }
        Ok(())
    }

    /// Returns the workloads, each after its dependencies.
    ///
    /// # Errors
    /// If an entry is unreadable, or a dependency is invalid, unknown, or part of a cycle.
    pub fn workloads(&self) -> Result<Vec<Workload<'_>>, SpecError> {
        AppObjects::parse(self)?.start_order()
    }
}

// === impl AppObjects ===

impl<'a> AppObjects<'a> {
    /// Returns the workloads in the order of their entries, without their dependencies.
    pub fn workloads(&self) -> Vec<Workload<'a>> {
        let mut workloads = Vec::new();
        for owner in self.pod_owners() {
            if let Some(kind) = owner.id.workload_kind() {
                workloads.push(Workload {
                    owner: owner.clone(),
                    kind,
                    dependencies: Vec::new(),
                    uses: BTreeSet::new(),
                    has_route: self.has_route(owner),
                });
            }
        }
        workloads
    }

    /// Returns the workloads, each after its dependencies.
    ///
    /// # Errors
    /// If a dependency is invalid, unknown, or part of a cycle.
    pub fn start_order(&self) -> Result<Vec<Workload<'a>>, SpecError> {
        let mut workloads = self.workloads();
        let mut by_service = BTreeMap::<&str, Vec<(usize, WorkloadKind)>>::new();
        for (position, workload) in workloads.iter().enumerate() {
            by_service
                .entry(workload.service)
                .or_default()
                .push((position, workload.kind));
        }

        for workload in &mut workloads {
            let items = workload
                .owner
                .annotation(DEPENDS_ON)
                .unwrap_or_default()
                .split(',');
            let items: BTreeSet<&str> = items
                .map(str::trim)
                .filter(|item| !item.is_empty())
                .collect();
            for item in items {
                let Some((name, condition)) = parse_dependency(item) else {
                    return Err(SpecError::InvalidDependency(
                        workload.id.clone(),
                        item.to_owned(),
                    ));
                };
                let Some(others) = by_service.get(name) else {
                    return Err(SpecError::UnknownDependency(
                        workload.id.clone(),
                        name.to_owned(),
                    ));
                };
                for &(position, kind) in others {
                    if condition == StartCondition::Completed && kind != WorkloadKind::Job {
                        return Err(SpecError::NeverCompletes(
                            workload.id.clone(),
                            name.to_owned(),
                        ));
                    }
                    workload.dependencies.push(Dependency {
                        position,
                        condition,
                    });
                }
            }
        }

        let mut sorted = sort(&workloads)?;
        add_uses(&mut sorted);
        Ok(sorted)
    }
}

/// Sets [`Workload::uses`] of workloads that are sorted.
fn add_uses(workloads: &mut [Workload<'_>]) {
    let mut earlier: Vec<BTreeSet<usize>> = Vec::new();
    for workload in workloads {
        for dependency in &workload.dependencies {
            workload.uses.insert(dependency.position);
            workload
                .uses
                .extend(earlier.get(dependency.position).into_iter().flatten());
        }
        earlier.push(workload.uses.clone());
    }
}

/// Returns the value of [`DEPENDS_ON`] for these names and conditions.
pub fn format_dependencies<'a>(
    dependencies: impl IntoIterator<Item = (&'a str, StartCondition)>,
) -> String {
    let items: Vec<_> = dependencies
        .into_iter()
        .map(|(name, condition)| format!("{name}={condition}"))
        .collect();
    items.join(",")
}

/// Returns the names in the annotation [`DEPENDS_ON`] of a valid entry.
pub(super) fn dependency_names(entry: &Value) -> impl Iterator<Item = &str> {
    let annotation = text(&entry["metadata"]["annotations"][DEPENDS_ON]);
    annotation
        .split_terminator(',')
        .filter_map(|item| parse_dependency(item.trim()))
        .map(|(name, _condition)| name)
}

fn parse_dependency(item: &str) -> Option<(&str, StartCondition)> {
    let (name, condition) = item.split_once('=').unwrap_or((item, "started"));
    let condition = match condition {
        "started" => StartCondition::Started,
        "healthy" => StartCondition::Healthy,
        "completed" => StartCondition::Completed,
        _ => return None,
    };
    Some((name, condition))
}

/// Sorts by a depth-first search, without recursion. The positions of the input refer to the input.
fn sort<'a>(workloads: &[Workload<'a>]) -> Result<Vec<Workload<'a>>, SpecError> {
    let mut sorted = Vec::new();
    let mut positions = BTreeMap::new();
    let mut entered = BTreeSet::new();
    for (root, workload) in workloads.iter().enumerate() {
        if !entered.insert(root) {
            continue;
        }

        let mut path = vec![(root, workload, workload.dependencies.iter())];
        while let Some((index, workload, remaining)) = path.last_mut() {
            let Some(next) = remaining.next().map(|dependency| dependency.position) else {
                // All dependencies are sorted, so their final positions are known.
                let mut workload = (*workload).clone();
                for dependency in &mut workload.dependencies {
                    dependency.position = positions
                        .get(&dependency.position)
                        .copied()
                        .unwrap_or_default();
                }
                positions.insert(*index, sorted.len());
                sorted.push(workload);
                path.pop();
                continue;
            };

            if positions.contains_key(&next) {
                continue;
            }
            let Some(other) = workloads.get(next) else {
                continue;
            };
            if !entered.insert(next) {
                let cycle = path
                    .iter()
                    .skip_while(|(index, ..)| *index != next)
                    .map(|(_, each, _)| each.service);
                return Err(SpecError::Cycle(
                    cycle.chain([other.service]).map(str::to_owned).collect(),
                ));
            }
            path.push((next, other, other.dependencies.iter()));
        }
    }
    Ok(sorted)
}
