//! Entry point of the crate: answers a question, or asks for the observations that it needs first.

mod fixes;
mod problems;
mod summary;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use api::registry::Resource;
use apiserver_core::{ClusterState, User};
use explain_types::finding::OUTPUT_PREFIX;
use explain_types::render::printable;
use explain_types::review::{Answer, Question};
use explain_types::{Finding, ObjectId, Verdict};
use jiff::Timestamp;
use oci::ImageName;

use crate::context::{Context, Registry};
use crate::destination::{Destination, InvalidDestination};
use crate::kinds::{failed_revision, image, symptoms};
use crate::near_match;
use crate::observation::{Observation, ObservationRequest, Observations};
use crate::view::{ObjectCache, Unreadable, View};

/// Maximum number of characters of a message or a line of evidence.
const MAX_TEXT_CHARS: usize = 500;
/// Maximum number of lines of evidence of a finding.
const MAX_EVIDENCE: usize = 20;
/// Maximum number of missing permissions, and of missing observations, that an answer names.
const MAX_MISSING: usize = 32;

/// Everything that an answer depends on.
#[derive(Clone, Copy)]
pub struct Input<'a> {
    /// State of the cluster.
    pub state: ClusterState<'a>,
    /// The caller.
    pub user: &'a User,
    /// Time of the question.
    pub now: Timestamp,
    /// Results of the observations that were requested so far.
    pub observations: &'a Observations,
    /// Whether further observations can be collected. Otherwise the result is always an answer.
    pub can_observe: bool,
    /// Objects that earlier answers have decoded. They only save time.
    pub cache: &'a Arc<ObjectCache>,
}

/// Result of [`answer`].
#[derive(Debug)]
pub enum Step {
    /// The answer.
    Done(Box<Answer>),
    /// Collect these observations, add a result for each, and ask again.
    Observe(Vec<ObservationRequest>),
}

/// Error of a question that cannot be answered in any state.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidQuestion {
    /// No such resource is served.
    #[error("the server doesn't have a resource type {resource:?}{hint}")]
    UnknownResource {
        /// Resource in the question.
        resource: String,
        /// Suggestion with a leading semicolon; may be empty.
        hint: String,
    },
    /// The question has a resource, a name or a destination, but names no object.
    #[error(
        "the question names no object; give both its resource and its name, as in deployment/web"
    )]
    NoObject,
    /// The object of a namespaced resource has no namespace.
    #[error("the object has no namespace; give one with --namespace")]
    NoNamespace,
    /// The destination cannot be parsed.
    #[error(transparent)]
    Destination(#[from] InvalidDestination),
}

/// Object that a question is about.
struct Subject {
    id: ObjectId,
    to: Option<Destination>,
    /// The name of an image, if the question has that instead of the name of its Image.
    image: Option<ImageName>,
    /// Whether it is a part of the cluster that is no API object.
    is_part: bool,
    revision: Option<i64>,
}

/// Answers a question.
pub fn answer(input: Input<'_>, question: &Question) -> Result<Step, InvalidQuestion> {
    answer_with(&crate::kinds::registry(), input, question)
}

/// Like [`answer`], with other explanations.
pub fn answer_with(
    registry: &Registry,
    input: Input<'_>,
    question: &Question,
) -> Result<Step, InvalidQuestion> {
    let view = View::with_cache(input.state, input.user, Arc::clone(input.cache));
    let cx = Context::new(view, input.now, registry, input.observations);
    let subject = Subject::of(&cx, question)?;
    let mut answer = match &subject {
        Some(subject) => {
            let findings = subject.explain(&cx);
            Answer {
                verdict: Verdict::of(&findings),
                subject: Some(subject.id.clone()),
                findings,
                ..Answer::default()
            }
        }
        None => problems::list(&cx, question),
    };
    let needed = cx.needed_observations();
    if input.can_observe && !needed.is_empty() {
        return Ok(Step::Observe(needed));
    }
    answer.missing_permissions = cx
        .missing_permissions()
        .into_iter()
        .take(MAX_MISSING)
        .collect();
    answer.missing_observations = missing_observations(input.observations, &needed);
    match &mut answer.summary {
        Some(summary) => {
            summary.is_sampled = cx.has_skipped_usage() || cx.is_at_observation_limit()
        }
        None => {
            answer.missing_observations =
                [skipped_observations(&cx), answer.missing_observations].concat()
        }
    }
    if let Some(error) = cx.failed_read() {
        add_failed_read(&mut answer, error);
    }
    fixes::complete(&cx, input.observations, subject.as_ref(), &mut answer);
    let causes = answer.problems.iter_mut().map(|problem| &mut problem.cause);
    let summarized = answer
        .summary
        .iter_mut()
        .flat_map(|summary| summary.findings.iter_mut().chain(&mut summary.pods));
    for finding in answer.findings.iter_mut().chain(causes).chain(summarized) {
        if question.without_logs {
            finding.visit_mut(&mut |finding| {
                finding
                    .evidence
                    .retain(|line| !line.starts_with(OUTPUT_PREFIX))
            });
        }
        finding.visit_mut(&mut neutralize);
    }
    Ok(Step::Done(Box::new(answer)))
}

// === impl Subject ===

impl Subject {
    fn of(view: &View<'_>, question: &Question) -> Result<Option<Self>, InvalidQuestion> {
        let Question {
            resource,
            name,
            namespace,
            to,
            ..
        } = question;
        if resource.is_empty() && name.is_empty() && to.is_empty() {
            return Ok(None);
        }
        if resource.is_empty() || name.is_empty() {
            return Err(InvalidQuestion::NoObject);
        }
        let resource = match (
            resolve(view, resource),
            ObjectId::parse_part(resource, name),
        ) {
            (Err(_), Some(id)) => {
                return Ok(Some(Self {
                    id,
                    to: None,
                    image: None,
                    is_part: true,
                    revision: None,
                }));
            }
            (resource, _) => resource?,
        };
        if resource.namespaced() && namespace.is_empty() {
            return Err(InvalidQuestion::NoNamespace);
        }
        let namespace = if resource.namespaced() {
            namespace.as_str()
        } else {
            ""
        };
        let to = if to.is_empty() {
            None
        } else {
            Some(to.parse::<Destination>()?)
        };
        let id = ObjectId::new(&resource.group, &resource.kind, namespace, name);
        let image = image::name_in_question(&id);
        let id = image.as_ref().map_or(id, image::id);
        Ok(Some(Self {
            id,
            to,
            image,
            is_part: false,
            revision: question.revision,
        }))
    }

    fn explain(&self, cx: &Context<'_>) -> Vec<Finding> {
        if let Some(finding) = self
            .image
            .as_ref()
            .and_then(|name| image::missing_reference(cx, name))
        {
            return vec![finding];
        }
        if let Some(number) = self.revision {
            return vec![failed_revision::explain(cx, &self.id, number)];
        }
        let mut findings = match (&self.to, cx.get_json(&self.id)) {
            _ if self.is_part => cx.registry().explain_part(cx, &self.id),
            (Some(to), Ok(Some(_))) => cx.connect(&self.id, to),
            _ => cx.explain_subject(&self.id),
        };
        if findings.is_empty() {
            findings.push(Finding::healthy(
                "NoProblem",
                self.id.clone(),
                "has no known problem",
            ));
        }

        // A question about a connection from a pod is only about the network.
        if self.to.is_none() || symptoms::is_route(&self.id) {
            symptoms::add(cx, &self.id, &mut findings);
        }
        findings
    }
}

/// Returns the resource for a plural, singular or short name or a kind, with an optional group.
pub(crate) fn resolve<'a>(view: &View<'a>, text: &str) -> Result<&'a Resource, InvalidQuestion> {
    let lower = text.to_lowercase();
    let (name, group) = lower
        .split_once('.')
        .map_or((lower.as_str(), None), |(name, group)| (name, Some(group)));
    let in_group = |resource: &&Resource| {
        group.is_none_or(|group| {
            resource.group == group || format!("{}.{}", resource.version, resource.group) == group
        })
    };
    let has_name = |resource: &&Resource| {
        resource.plural == name
            || resource.singular == name
            || resource.kind.eq_ignore_ascii_case(name)
    };
    let has_short_name =
        |resource: &&Resource| resource.short_names.iter().any(|short| *short == name);
    let candidates = || view.resources().filter(in_group);
    candidates()
        .find(has_name)
        .or_else(|| candidates().find(has_short_name))
        .ok_or_else(|| {
            let similar =
                near_match::closest(name, view.resources().map(|resource| &*resource.singular));
            let hint = similar
                .map(|similar| format!("; did you mean {similar}?"))
                .unwrap_or_default();
            InvalidQuestion::UnknownResource {
                resource: text.to_owned(),
                hint,
            }
        })
}

fn missing_observations(observations: &Observations, needed: &[ObservationRequest]) -> Vec<String> {
    let failed = observations
        .iter()
        .filter_map(|(request, result)| match result {
            Ok(Observation::Partial(_, reason)) => {
                Some(format!("some of {}, because {reason}", request.subject()))
            }
            Ok(_) => None,
            Err(error) => Some(format!("{}, because {error}", request.subject())),
        });
    let late = needed
        .iter()
        .map(|request| format!("{}, because the time was up", request.subject()));
    let mut lines: Vec<String> = failed
        .chain(late)
        .map(|line| printable(&line, MAX_TEXT_CHARS))
        .collect();
    lines.dedup();
    lines.truncate(MAX_MISSING);
    lines
}

/// Returns the observations that were left out because of the limits of one answer.
fn skipped_observations(cx: &Context<'_>) -> Vec<String> {
    let skipped = [
        (
            cx.is_at_observation_limit(),
            "some pods, because there are too many; ask about one workload",
        ),
        (
            cx.has_skipped_usage(),
            "the throttling and usage of some pods or disks, because there are too many; ask about one object",
        ),
    ];
    skipped
        .into_iter()
        .filter(|(applies, _)| *applies)
        .map(|(_, line)| line.to_owned())
        .collect()
}

/// Names a read that has failed. Its object may be the cause of a problem, so the verdict is at best unknown.
fn add_failed_read(answer: &mut Answer, error: &Unreadable) {
    match &answer.subject {
        Some(subject) if answer.verdict < Verdict::Unknown => {
            answer
                .findings
                .retain(|finding| finding.verdict != Verdict::Healthy);
            answer.findings.insert(0, error.finding(subject.clone()));
        }
        _ => {
            let line = printable(&format!("some objects, because {error}"), MAX_TEXT_CHARS);
            answer.missing_observations.insert(0, line);
        }
    }
    answer.verdict = answer.verdict.max(Verdict::Unknown);
}

/// Bounds the texts of a finding, and escapes control characters, so that every client can show them.
fn neutralize(finding: &mut Finding) {
    finding.evidence.truncate(MAX_EVIDENCE);
    let summaries = finding.fixes.iter_mut().flat_map(|fix| {
        [&mut fix.summary, &mut fix.caveat]
            .into_iter()
            .chain(&mut fix.changes)
    });
    for text in [&mut finding.message, &mut finding.field]
        .into_iter()
        .chain(&mut finding.evidence)
        .chain(summaries)
    {
        *text = printable(text, MAX_TEXT_CHARS);
    }
}
