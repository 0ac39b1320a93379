//! Completes the fixes that explanations propose: requests, command, risks, and the result of a simulation.

mod display;
mod obstacles;
mod places;

use std::collections::BTreeSet;

use api_typed::storage;
use explain_types::fix::{Confidence, Fix, Risk, WriteRequest, evident_risk};
use explain_types::review::Answer;
use explain_types::{Finding, ObjectId, Permission, Verdict};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;

use super::Subject;
use crate::context::Context;
use crate::kinds::{compose, pod};
use crate::observation::Observations;
use crate::simulation::{self, SimulationError};
use crate::view::View;
use crate::write_request::{self, WriteError};

/// Maximum number of simulations for one answer.
const MAX_SIMULATIONS: usize = 4;

/// Reason and kind of a finding. Names are left out, because a fix replaces pods.
type Signature = (String, String);

/// Tries fixes on a copy of the state.
struct Trial<'a> {
    observations: &'a Observations,
    subject: Option<&'a Subject>,
    /// All findings before a fix.
    before: BTreeSet<Signature>,
    /// Findings about the subject after each list of requests that was tried.
    results: Vec<(Vec<WriteRequest>, TrialResult)>,
}

type TrialResult = Result<Vec<Finding>, SimulationError>;

/// Completes all fixes of an answer, and drops those that do not work.
pub(super) fn complete(
    cx: &Context<'_>,
    observations: &Observations,
    subject: Option<&Subject>,
    answer: &mut Answer,
) {
    let before = answer
        .findings
        .iter()
        .flat_map(Finding::all)
        .map(signature)
        .collect();
    let mut trial = Trial {
        observations,
        subject,
        before,
        results: Vec::new(),
    };
    for finding in &mut answer.findings {
        complete_tree(cx, &mut trial, finding);
    }
    let count = answer.problems.len();
    for (index, problem) in answer.problems.iter_mut().enumerate() {
        let cause = &mut problem.cause;
        if !cx.with_share(count - index, || complete_tree(cx, &mut trial, cause)) {
            // Without their risks they must not be shown. The question about the object has them.
            cause.fixes.clear();
        }
    }

    display::add_fix_commands(subject, answer);
}

/// Starts at the root causes, whose fixes are recommended first.
fn complete_tree(cx: &Context<'_>, trial: &mut Trial<'_>, finding: &mut Finding) {
    for cause in &mut finding.causes {
        complete_tree(cx, trial, cause);
    }
    let fixes = std::mem::take(&mut finding.fixes)
        .into_iter()
        .filter_map(|fix| with_requests(cx, fix));
    let mut fixes: Vec<Fix> = fixes
        .filter_map(|fix| trial.check(cx, finding, fix))
        .collect();
    // Harmless fixes come first, and of those the ones that were tried. Otherwise the order of the explanation stays.
    let has_simulated = fixes
        .iter()
        .any(|fix| fix.confidence == Confidence::Simulated);
    fixes.sort_by_key(|fix| {
        let harm = fix
            .risks
            .iter()
            .copied()
            .filter(|risk| *risk >= Risk::SkipsCleanup)
            .max();
        (harm, has_simulated && !fix.caveat.is_empty())
    });
    finding.fixes = fixes;

    compose::reword(cx, finding);
}

/// Returns `None` if the writes do not fit the objects.
fn with_requests(view: &View<'_>, mut fix: Fix) -> Option<Fix> {
    places::extend(view, &mut fix);

    let risks: Vec<Risk> = fix
        .writes
        .iter()
        .filter(|write| !is_claim_without_volume(view, &write.object))
        .filter_map(evident_risk)
        .collect();
    fix = obstacles::avoid(view, risks.into_iter().fold(fix, Fix::risk))?;

    match write_request::requests(view, &fix.writes) {
        Ok(requests) => fix.requests = requests,
        Err(WriteError::Unreadable(error)) => fix.caveat = error.to_string(),
        Err(WriteError::NotFound(_) | WriteError::NoField(_) | WriteError::SecretData) => {
            return None;
        }
    }
    if fix.command.is_empty() {
        display::describe(view, &mut fix);
    }
    if let Some(permission) = fix
        .requests
        .iter()
        .find_map(|request| missing_permission(view, request))
    {
        fix.caveat = format!("you may not {permission}");
        fix.requests.clear();
    }
    Some(fix)
}

/// Whether an object is a claim that has never had a volume, and so has no data.
fn is_claim_without_volume(view: &View<'_>, id: &ObjectId) -> bool {
    id.is::<PersistentVolumeClaim>()
        && view
            .get::<PersistentVolumeClaim>(&id.namespace, &id.name)
            .ok()
            .flatten()
            .is_some_and(|claim| {
                storage::volume_name(&claim).is_none()
                    && claim.metadata.deletion_timestamp.is_none()
            })
}

fn missing_permission(view: &View<'_>, request: &WriteRequest) -> Option<Permission> {
    let id = &request.object;
    let (verb, name) = match request.method.as_str() {
        "POST" => ("create", ""),
        "PATCH" => ("patch", id.name.as_str()),
        _ => ("delete", id.name.as_str()),
    };
    let permission = Permission::new(
        verb,
        &id.group,
        &view.resource(&id.group, &id.kind)?.plural,
        &id.namespace,
    );
    (!view.may(&permission, name)).then_some(permission)
}

fn signature(finding: &Finding) -> Signature {
    (finding.reason.clone(), finding.object.kind.clone())
}

// === impl Trial ===

impl Trial<'_> {
    /// Returns the fix with the confidence that it deserves; `None` if it does not work.
    fn check(&mut self, cx: &Context<'_>, finding: &Finding, mut fix: Fix) -> Option<Fix> {
        if fix.confidence != Confidence::Simulated {
            return Some(fix);
        }
        if fix.requests.is_empty() {
            fix.confidence = Confidence::Guess;
            return Some(fix);
        }
        match self.findings_after(cx, &fix.requests) {
            Ok(after) => self.is_solved(finding, &after).then_some(fix),
            Err(SimulationError::Refused(_)) => None,
            Err(error) => {
                fix.confidence = Confidence::Guess;
                fix.caveat = format!("not simulated, because {error}");
                Some(fix)
            }
        }
    }

    /// Whether the finding is gone and nothing else has broken. Other causes may remain.
    fn is_solved(&self, finding: &Finding, after: &[Finding]) -> bool {
        after.iter().flat_map(Finding::all).all(|other| {
            let is_same = other.object == finding.object || other.object.kind == "Pod";
            let remains = is_same
                && other.verdict >= finding.verdict
                && other.field == finding.field
                && signature(other) == signature(finding);
            // On the copy, a pod that has been waiting for long does not start.
            let is_new = other.verdict == Verdict::Broken
                && other.reason != pod::NOT_STARTED
                && other.causes.is_empty()
                && !self.before.contains(&signature(other));
            // An object that was being deleted is supposed to be gone.
            let is_deleted = other.reason == "NotFound"
                && self
                    .subject
                    .is_some_and(|subject| subject.id == other.object);
            !remains && (!is_new || is_deleted)
        })
    }

    fn findings_after(&mut self, cx: &Context<'_>, requests: &[WriteRequest]) -> TrialResult {
        let Some(subject) = self.subject else {
            return Err(SimulationError::Unsupported(
                "the question is not about one object".into(),
            ));
        };
        if let Some((_, result)) = self.results.iter().find(|(tried, _)| tried == requests) {
            return result.clone();
        }
        if self.results.len() >= MAX_SIMULATIONS {
            return Err(SimulationError::Unsupported(
                "there are too many fixes".into(),
            ));
        }
        let result = simulation::simulate(cx, requests, cx.now()).map(|after| {
            // Observations stay valid for pods that the fix does not change.
            let view = View::with_cache(after.state(cx.config()), cx.user(), cx.cache.clone());
            subject.explain(&Context::new(
                view,
                after.now,
                cx.registry(),
                self.observations,
            ))
        });
        self.results.push((requests.to_vec(), result.clone()));
        result
    }
}
