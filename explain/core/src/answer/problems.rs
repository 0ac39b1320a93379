//! Lists the problems of the cluster, grouped by root cause.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use api::json::fields::items;
use api_typed::app::App;
use api_typed::object::Object as _;
use explain_types::render::printable;
use explain_types::review::{Answer, Count, Problem, Question, Summary};
use explain_types::{Finding, ObjectId, Verdict};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use serde_json::Value;

use super::summary;
use crate::context::Context;
use crate::kinds::app::is_way_back;
use crate::kinds::backups::is_preview;
use crate::kinds::reboot::is_planned;
use crate::kinds::symptoms::is_route;

/// Maximum number of problems in an answer.
const MAX_PROBLEMS: usize = 200;
/// Maximum number of affected objects that a problem names.
const MAX_AFFECTED: usize = 50;
/// Maximum number of host names that a problem names.
const MAX_SITES: usize = 4;
/// Maximum length of a host name.
const MAX_HOST_CHARS: usize = 253;
/// Number of turns of a namespace. In the later ones, it gets the work that the others have not needed.
const TURNS: usize = 3;

/// Problems with all their affected objects, by object, reason and field of the root cause.
type Groups = BTreeMap<(ObjectId, String, String), (Problem, BTreeSet<ObjectId>)>;

/// Results of the checks so far.
struct Results {
    verdict: Verdict,
    groups: Groups,
    summary: Summary,
}

/// Explains all objects of a namespace, or of the cluster, that the caller may list.
pub(super) fn list(cx: &Context<'_>, question: &Question) -> Answer {
    let namespace = question.namespace.as_str();
    let may_list_nodes = cx.may_list("", "nodes", "");
    let includes_hosts = namespace.is_empty() || (question.with_summary && may_list_nodes);

    let mut results = Results {
        verdict: Verdict::Healthy,
        groups: Groups::new(),
        summary: Summary::default(),
    };
    let objects = objects(cx, namespace, includes_hosts, &mut results.summary);
    if !cx.missing_permissions().is_empty() {
        results.verdict = Verdict::Unknown;
    }

    // These come first, so that the objects cannot use up their observations. The answer names a missing permission.
    if let Some(Ok(findings)) = includes_hosts.then(|| cx.registry().cluster_findings(cx)) {
        for finding in findings {
            results.add(cx, &finding.object, &finding);
            results.summary.findings.push(summary::shortened(&finding));
        }
    }

    let mut waiting: BTreeMap<&str, VecDeque<&ObjectId>> = BTreeMap::new();
    for (id, _) in &objects {
        waiting.entry(&id.namespace).or_default().push_back(id);
    }
    let counted: BTreeSet<&ObjectId> = objects
        .iter()
        .filter(|(_, counts)| *counts)
        .map(|(id, _)| id)
        .collect();
    let unchecked_namespaces = take_turns(cx, waiting, &mut |id| {
        let findings = cx.registry().listed_findings(cx, id);
        for finding in &findings {
            results.add(cx, id, finding);
        }
        if question.with_summary && counted.contains(id) {
            summary::add(cx, &mut results.summary, id, &findings);
        }
    });

    let Results {
        verdict,
        groups,
        summary,
    } = results;
    let verdict = if unchecked_namespaces.is_empty() {
        verdict
    } else {
        verdict.max(Verdict::Unknown)
    };
    let summary = question.with_summary.then(|| summary::finish(cx, summary));
    let (problems, omitted_problems) = worst_first(groups);
    Answer {
        verdict,
        problems,
        omitted_problems,
        unchecked_namespaces,
        summary,
        ..Answer::default()
    }
}

/// Returns the objects to check, each with whether it is in the counts of the summary.
fn objects(
    cx: &Context<'_>,
    namespace: &str,
    includes_nodes: bool,
    summary: &mut Summary,
) -> Vec<(ObjectId, bool)> {
    let mut all = Vec::new();
    for (group, kind) in cx.registry().listed_kinds() {
        let scope = if includes_nodes && (group, kind) == ("", "Node") {
            ""
        } else {
            namespace
        };
        all.extend(cx.ids(group, kind, scope));
        if cx
            .resource(group, kind)
            .is_some_and(|resource| cx.may_list(group, &resource.plural, scope))
        {
            summary.counts.insert(kind.to_owned(), Count::default());
        }
    }

    // The controller decides whether the state of its object matters: a Job may have failed pods. An App does that only
    // for what runs once, and no owner reports the backups of its claims.
    let listed: BTreeSet<&ObjectId> = all.iter().map(|(id, _)| id).collect();
    let is_represented = |id: &ObjectId, owner: &ObjectId| {
        listed.contains(owner)
            && !id.is::<PersistentVolumeClaim>()
            && (!owner.is::<App>() || id.is::<Job>() || id.is::<Pod>())
    };
    let mut objects = Vec::new();
    for (id, controller) in &all {
        if !controller
            .as_ref()
            .is_some_and(|owner| is_represented(id, owner))
        {
            summary
                .counts
                .entry(id.kind.clone())
                .and_modify(|count| count.total += 1);
            objects.push((id.clone(), true));
        } else if cx.is_terminating(id) == Ok(true) {
            objects.push((id.clone(), false));
        }
    }

    objects.extend(
        custom_objects(cx, namespace)
            .into_iter()
            .map(|id| (id, false)),
    );
    objects
}

/// Returns the custom resources that have no explanation of their own, and no controller that stands for them. Few roles
/// include them, so a missing permission is no gap.
fn custom_objects(cx: &Context<'_>, namespace: &str) -> Vec<ObjectId> {
    let resources = cx.resources().filter(|resource| {
        resource.crd_version.is_some()
            && !cx.registry().has_kind(&resource.group, &resource.kind)
            && cx.may_list(&resource.group, &resource.plural, namespace)
    });
    let kinds: BTreeSet<(&str, &str)> = resources
        .map(|resource| (&*resource.group, &*resource.kind))
        .collect();

    let ids = kinds
        .iter()
        .flat_map(|(group, kind)| cx.ids(group, kind, namespace));
    let is_custom = |owner: &ObjectId| kinds.contains(&(owner.group.as_str(), owner.kind.as_str()));
    ids.filter(|(_, controller)| !controller.as_ref().is_some_and(is_custom))
        .map(|(id, _)| id)
        .collect()
}

/// Returns the problems that an answer has room for, and the number of the others.
fn worst_first(groups: Groups) -> (Vec<Problem>, usize) {
    let mut problems = Vec::new();
    for ((source, _, _), (problem, affected)) in groups {
        let omitted_affected = affected.len().saturating_sub(MAX_AFFECTED);
        problems.push(Problem {
            source,
            omitted_affected,
            affected: most_telling(affected),
            ..problem
        });
    }

    problems.sort_by_key(|problem| {
        Reverse((
            problem.verdict,
            problem.affected.len() + problem.omitted_affected,
        ))
    });
    if problems.len() > MAX_PROBLEMS {
        share_between_namespaces(&mut problems);
    }

    let omitted = problems.len().saturating_sub(MAX_PROBLEMS);
    problems.truncate(MAX_PROBLEMS);
    (problems, omitted)
}

/// Returns the affected objects to name. Pods are last: a lost node keeps many that have long been replaced.
fn most_telling(affected: BTreeSet<ObjectId>) -> Vec<ObjectId> {
    let mut all = Vec::from_iter(affected);
    all.sort_by_key(ObjectId::is::<Pod>);
    all.truncate(MAX_AFFECTED);
    all
}

/// Checks the objects of each namespace with its share of the work. Returns the namespaces for which that is too little.
fn take_turns(
    cx: &Context<'_>,
    mut waiting: BTreeMap<&str, VecDeque<&ObjectId>>,
    check: &mut dyn FnMut(&ObjectId),
) -> Vec<String> {
    for _ in 0..TURNS {
        let mut shares = waiting.len() + 1;
        waiting.retain(|_, ids| {
            // One share remains for the later turns and the fixes.
            let is_complete = cx.with_share(shares, || {
                while let Some(id) = ids.front().copied() {
                    check(id);
                    ids.pop_front();
                }
            });
            shares -= 1;
            !is_complete
        });
    }
    waiting.into_keys().map(str::to_owned).collect()
}

/// Lets the namespaces take turns among the problems of each verdict, so that one namespace cannot
/// hide the problems of the others.
fn share_between_namespaces(problems: &mut Vec<Problem>) {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    let mut turns = Vec::new();
    for problem in std::mem::take(problems) {
        let count = counts.entry(problem.source.namespace.clone()).or_default();
        *count += 1;
        turns.push((*count, problem));
    }
    turns.sort_by_key(|(turn, problem)| (Reverse(problem.verdict), *turn));
    problems.extend(turns.into_iter().map(|(_, problem)| problem));
}

// === impl Results ===

impl Results {
    /// Adds a finding about the object `id` to the problems of its root causes.
    fn add(&mut self, cx: &Context<'_>, id: &ObjectId, finding: &Finding) {
        self.verdict = self.verdict.max(finding.verdict);
        if finding.verdict < Verdict::Notice {
            return;
        }

        // What merely starts is no cause of a problem, if there is another.
        let mut chains = finding.chains();
        let is_problem =
            |chain: &Vec<&Finding>| chain.iter().all(|link| link.verdict >= Verdict::Notice);
        if chains.iter().any(is_problem) {
            chains.retain(is_problem);
        }

        let sites = if finding.verdict == Verdict::Broken {
            sites(cx, id)
        } else {
            Vec::new()
        };
        for chain in chains {
            let Some(&root) = chain.last() else { continue };
            let key = (
                source_of(cx, &root.object),
                root.reason.clone(),
                root.field.clone(),
            );
            let (problem, affected) = self.groups.entry(key).or_insert_with(|| {
                let fixes = chain
                    .iter()
                    .rev()
                    .flat_map(|link| link.fixes.iter().cloned())
                    .collect();
                let cause = Finding {
                    fixes,
                    ..root.clone()
                };
                let is_tolerated =
                    is_preview(cx, &root.object.namespace) || is_planned(cx, &root.object);
                let problem = Problem {
                    verdict: finding.verdict,
                    cause,
                    is_tolerated,
                    ..Problem::default()
                };
                (problem, BTreeSet::new())
            });

            // The first chain can begin at a workload, which does not know that its release stopped.
            if !problem.cause.fixes.iter().any(is_way_back) {
                let way_back = finding.fixes.iter().find(|fix| is_way_back(fix));
                problem.cause.fixes.extend(way_back.cloned());
            }

            problem.verdict = problem.verdict.max(finding.verdict);
            // A preview can break what is outside it, for example with a webhook.
            problem.is_tolerated &=
                root.object.namespace.is_empty() || id.namespace == root.object.namespace;
            affected.insert(id.clone());
            for site in &sites {
                if problem.sites.len() < MAX_SITES && !problem.sites.contains(site) {
                    problem.sites.push(site.clone());
                }
            }
        }
    }
}

/// Returns the first host names of an Ingress or a route.
fn sites(cx: &Context<'_>, id: &ObjectId) -> Vec<String> {
    // It was just explained, so it can be read.
    let Some(Ok(Some(object))) = is_route(id).then(|| cx.get_json(id)) else {
        return Vec::new();
    };

    let of_rules = items(&object["spec"]["rules"])
        .iter()
        .map(|rule| &rule["host"]);
    let hosts = of_rules
        .chain(items(&object["spec"]["hostnames"]))
        .filter_map(Value::as_str);
    hosts
        .take(MAX_SITES)
        .map(|host| printable(host, MAX_HOST_CHARS))
        .collect()
}

/// Returns the workload of a pod or the CronJob of a Job, whose names change while the problem lasts, or else the object.
fn source_of(cx: &Context<'_>, id: &ObjectId) -> ObjectId {
    if let Some(Ok(Some(pod))) = id
        .is::<Pod>()
        .then(|| cx.get::<Pod>(&id.namespace, &id.name))
    {
        return cx.pod_template(&pod).object;
    }

    let Some(Ok(Some(job))) = id
        .is::<Job>()
        .then(|| cx.get::<Job>(&id.namespace, &id.name))
    else {
        return id.clone();
    };
    let owner = job
        .controller()
        .map(|owner| ObjectId::of_owner(&id.namespace, owner));
    owner
        .filter(ObjectId::is::<CronJob>)
        .unwrap_or_else(|| id.clone())
}

#[test]
fn one_namespace_does_not_displace_the_others() {
    let problem = |namespace| Problem {
        source: ObjectId::new("", "Pod", namespace, "a"),
        ..Problem::default()
    };
    let mut problems = Vec::from(["loud", "loud", "loud", "quiet"].map(problem));
    share_between_namespaces(&mut problems);
    assert_eq!(problems[1].source.namespace, "quiet");
}
