//! Errors in the log of a container that is ready or has succeeded, and the settings that they point to.
//!
//! Sound programs log errors too, so they are at most a notice, unless they are about a Service that is broken.

use api_typed::pod::{is_ready, phase};
use explain_types::{Finding, Fix, Verdict};
use k8s_openapi::api::core::v1::{Pod, Service};

use super::dependencies::has_connection_error;
use super::requests::MAX_CONTAINERS;
use super::subject::{PodContainer, Subject, duration, mentions};
use super::{hints, log};
use crate::context::Context;
use crate::kinds::{compose, overlay_network};

/// Parts of errors that need not have any of [`log::ERROR_WORDS`].
const SYMPTOMS: [&str; 16] = [
    "no such",
    "not exist",
    "n't exist",
    "not found",
    "not set",
    "read-only file",
    "no space left",
    "not permitted",
    "timed out",
    "bad address",
    "could not",
    "unable to",
    "unauthorized",
    "noauth",
    "wrongpass",
    "x509",
];
/// Parts of lines that only look like errors: counters without any, and access logs.
const LOOK_ALIKES: [&str; 12] = [
    " 0 error",
    "no error",
    "errors=0",
    "errors: 0",
    "<nil>",
    "error\":null",
    " 0 fail",
    "failed=0",
    "failed: 0",
    "http/1.0\" ",
    "http/1.1\" ",
    "favicon.ico",
];
/// Parts of the requests for a file that a page needs. Scanners ask for others.
const ASSETS: [&str; 6] = [
    "referrer: ",
    ".css",
    ".js\"",
    "/static/",
    "/media/",
    "/uploads/",
];
/// Words with which a program says that its attempts to connect have ended.
const RECOVERY_WORDS: [&str; 5] = [
    "connected",
    "reconnected",
    "established",
    "ready",
    "listening",
];
/// Number of lines with errors from which they repeat.
const MIN_REPEATED: usize = 3;
/// Minimum seconds for which the last error is current.
const CURRENT_SECONDS: i64 = 600;
/// The same for a failed connection, which programs try again.
const CONNECTION_SECONDS: i64 = 60;
/// Maximum age of the errors of a running program. It covers a daily task.
const MAX_SECONDS: i64 = 25 * 3600;

/// Adds the errors that a pod has logged to the findings about the object of a question.
pub fn add(cx: &Context<'_>, pod: &Pod, findings: &mut Vec<Finding>) {
    if !is_ready(pod) && phase(pod) != "Succeeded" {
        return;
    }
    let Some(spec) = &pod.spec else {
        return;
    };
    let subject = Subject::new(cx, pod, spec);

    // An init container of a Job does a part of its work. The init containers of other pods have
    // prepared a start that has worked.
    let containers = subject.containers();
    let containers = containers
        .iter()
        .filter(|container| !container.must_complete() || phase(pod) == "Succeeded");
    for container in containers.take(MAX_CONTAINERS) {
        add_of_container(container, findings);
    }
}

fn add_of_container(container: &PodContainer<'_>, findings: &mut Vec<Finding>) {
    let subject = container.subject;
    let has_ended = container.current_exit().is_some();
    let mut errors = errors(subject.cx.timed_log(subject.pod, &container.spec.name));
    // The success shows that a later attempt has worked.
    errors.retain(|(_, line)| !has_ended || !mentions(line, &["retry", "waiting", "trying again"]));
    let (ages, lines): (Vec<i64>, Vec<String>) = errors.into_iter().unzip();
    let Some((&age, last)) = ages
        .last()
        .zip(lines.last())
        .filter(|(age, _)| has_ended || **age <= MAX_SECONDS)
    else {
        return;
    };

    let is_current = has_ended || age <= current_seconds(&ages, last);
    let causes = if is_current {
        causes(container, &lines)
    } else {
        Vec::new()
    };
    let is_repeated = is_current && lines.len() >= MIN_REPEATED;
    if !has_ended && !is_repeated && causes.is_empty() {
        if let Some(healthy) = findings
            .iter_mut()
            .find(|finding| finding.verdict == Verdict::Healthy)
        {
            healthy.evidence.push(format!(
                "{} has logged {} ago: {}",
                subject.id(),
                duration(age),
                last.trim()
            ));
        }
        return;
    }

    // `orlop status` reads no such logs. It has the same verdict only if the cause is broken by itself.
    let is_broken = is_repeated
        && causes.iter().any(|cause| {
            cause.object.is::<Service>()
                && Verdict::of(&subject.cx.causes(&cause.object)) == Verdict::Broken
        });
    let state = if has_ended {
        "has succeeded"
    } else {
        "is ready"
    };
    let message = format!(
        "{state}, but its {container} has logged errors, last {} ago",
        duration(age)
    );
    let verdict = if is_broken {
        Verdict::Broken
    } else {
        Verdict::Notice
    };
    let mut finding = Finding::new(verdict, "LogsErrors", subject.id(), message);
    finding.evidence = log::evidence(&lines);
    finding.fixes.extend(hints::advice(
        &lines.iter().rev().map(String::as_str).collect::<Vec<_>>(),
    ));
    let strict = "if the task has failed, let its script exit with an error: set -e -o pipefail";
    finding.fixes.extend(has_ended.then(|| Fix::guess(strict)));
    merge(findings, finding, causes);
}

/// Adds the causes to the finding that already quotes the log of the pod, or else adds `new`. Nothing is said twice.
fn merge(findings: &mut Vec<Finding>, new: Finding, mut causes: Vec<Finding>) {
    let known: Vec<&Finding> = findings.iter().flat_map(Finding::all).collect();
    let count = causes.len();
    causes.retain(|cause| {
        !known
            .iter()
            .any(|finding| finding.object == cause.object && finding.reason == cause.reason)
    });
    if causes.is_empty() && count > 0 {
        return;
    }

    for cause in &mut causes {
        cause.visit_mut(&mut |link| link.verdict = link.verdict.min(new.verdict));
    }
    let mut is_quoted = false;
    for finding in findings.iter_mut() {
        finding.visit_mut(&mut |link| {
            if link.object == new.object && link.reason.starts_with("Backend") {
                *link = std::mem::take(link).because(causes.clone());
                is_quoted = true;
            }
        });
    }
    if !is_quoted {
        overlay_network::add(findings, vec![new.because(causes)]);
    }
}

/// Returns the lines that report an error, without the failed connections before a successful one.
fn errors(log: Vec<(i64, String)>) -> Vec<(i64, String)> {
    let mut errors: Vec<(i64, String)> = Vec::new();
    for (age, line) in log {
        let is_scan = mentions(&line, &["request: "])
            && mentions(&line, &["no such file"])
            && !mentions(&line, &ASSETS);
        let has_word = |wanted: &str| {
            line.split(|character: char| !character.is_alphabetic())
                .any(|word| word.eq_ignore_ascii_case(wanted))
        };
        if !mentions(&line, &log::ERROR_WORDS) && !mentions(&line, &SYMPTOMS) {
            if RECOVERY_WORDS.into_iter().any(has_word) && !has_word("not") {
                errors.retain(|(_, error)| !has_connection_error(std::slice::from_ref(error)));
            }
        } else if !is_scan && !mentions(&line, &LOOK_ALIKES) {
            errors.push((age, line));
        }
    }
    errors
}

/// Returns for how long after the last error the next one can be expected. One long pause alone is no period.
fn current_seconds(ages: &[i64], last: &str) -> i64 {
    let mut pauses: Vec<i64> = ages.windows(2).map(|pair| pair[0] - pair[1]).collect();
    pauses.sort_unstable();
    let period = pauses.iter().rev().nth(1).copied().unwrap_or(0);

    let minimum = if has_connection_error(&[last.to_owned()]) {
        CONNECTION_SECONDS
    } else {
        CURRENT_SECONDS
    };
    period.saturating_mul(2).max(minimum)
}

/// Returns the causes in the words of the Compose file, if there are any, or else in Kubernetes'
/// terms.
fn causes(container: &PodContainer<'_>, errors: &[String]) -> Vec<Finding> {
    let Subject { cx, pod, .. } = *container.subject;
    let causes = compose::causes_of_errors(cx, pod, &container.spec.name, errors);
    if causes.is_empty() {
        log::causes(container, errors)
    } else {
        causes
    }
}
