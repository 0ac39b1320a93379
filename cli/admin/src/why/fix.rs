//! `orlop why --fix`: shows the changes of the recommended fixes, asks, applies them, and waits for the result.

use std::time::Duration;

use client::Client;
use explain_types::fix::WriteRequest;
use explain_types::render::{fix_lines, printable};
use explain_types::review::{Answer, Question};
use explain_types::{Fix, Verdict};
use futures::future::BoxFuture;
use http::Method;
use kubectl::confirmation::confirm;
use kubectl::error::{Error, Result, message};
use kubectl::printers::print_line;
use kubectl::report;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::{WhyArgs, ask, print};
use crate::local_error;

/// Interval at which the result is checked.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Applies the fixes of `answer`, and no others. Succeeds only if the problem is gone.
pub(super) async fn run(
    client: &Client,
    question: &Question,
    answer: &Answer,
    arguments: &WhyArgs,
) -> Result<()> {
    if answer.verdict <= Verdict::Starting {
        return print_line("Nothing to fix.");
    }
    let fixes = answer.applicable_fixes();
    if fixes.is_empty() {
        return message("there is no fix that can be applied automatically; nothing was changed");
    }
    describe(&fixes)
        .iter()
        .try_for_each(|line| print_line(line))?;
    if !arguments.yes {
        confirm("Apply these changes?", "nothing was changed").await?;
        // The user may have taken long.
        let current = ask(client, question).await?;
        let shown = fixes.iter().map(|fix| fix.requests_without_time());
        if !current
            .applicable_fixes()
            .iter()
            .map(|fix| fix.requests_without_time())
            .eq(shown)
        {
            return message(
                "the cluster has changed in the meantime; nothing was changed, run the command again",
            );
        }
    }
    let start = Instant::now();
    let requests: Vec<&WriteRequest> = fixes.iter().flat_map(|fix| &fix.requests).collect();
    for (index, request) in requests.iter().enumerate() {
        let is_last = index + 1 == requests.len();
        if let Err(error) = apply(
            client,
            request,
            !is_last,
            arguments.timeout.saturating_sub(start.elapsed()),
        )
        .await
        {
            report!(
                "{index} of {} changes were completed; that of {} was not",
                requests.len(),
                request.object
            );
            return Err(error);
        }
    }
    report!("Applied. Waiting for the result...");
    loop {
        sleep(POLL_INTERVAL).await;
        let current = ask(client, question).await?;
        if is_gone(&current) && !is_gone(answer) {
            return print_line("The object has been deleted.");
        }
        if is_fixed(answer, &current) {
            return print(&current);
        }
        if start.elapsed() >= arguments.timeout {
            print(&current)?;
            return message(format!(
                "the fix was applied, but has not solved the problem within {:?}",
                arguments.timeout
            ));
        }
    }
}

fn describe(fixes: &[&Fix]) -> Vec<String> {
    let mut lines = vec![String::new(), "Changes:".to_owned()];
    for fix in fixes {
        // The first line has the risks.
        lines.extend(fix_lines(fix).into_iter().take(1));
        for request in &fix.requests {
            let changes = request.changes.iter();
            let changes =
                changes.map(|change| format!("  {}: {change}", request.object.arguments()));
            lines.extend(changes.map(|line| printable(&line, usize::MAX)));
        }
    }
    lines
}

/// Sends a request. With `waits`, a deletion is complete only when the object is gone.
pub fn apply<'a>(
    client: &'a Client,
    request: &'a WriteRequest,
    waits: bool,
    timeout: Duration,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(send_request(client, request, waits, timeout))
}

async fn send_request(
    client: &Client,
    request: &WriteRequest,
    waits: bool,
    timeout: Duration,
) -> Result<()> {
    let method = Method::from_bytes(request.method.as_bytes()).map_err(local_error)?;
    let waits = waits && method == Method::DELETE;
    let body = request.body.to_string();
    client
        .request_text(Client::new_request_with_body(
            method,
            &request.path,
            &request.content_type,
            body,
        )?)
        .await?;
    if !waits {
        return Ok(());
    }
    let start = Instant::now();
    loop {
        match client.get_path::<Value>(&request.path).await {
            Ok(object) if object["metadata"]["uid"] != request.body["preconditions"]["uid"] => {
                return Ok(());
            }
            Ok(_) if start.elapsed() >= timeout => {
                let object = request.object.arguments();
                return message(format!(
                    "{} is still being deleted; run: orlop why {object}",
                    request.object
                ));
            }
            Ok(_) => sleep(POLL_INTERVAL).await,
            Err(error) if error.is_not_found() => return Ok(()),
            Err(error) => return Err(Error::Server(error)),
        }
    }
}

fn is_gone(answer: &Answer) -> bool {
    answer.findings.iter().any(|finding| {
        finding.reason == "NotFound" && Some(&finding.object) == answer.subject.as_ref()
    })
}

/// Whether the object works, and nothing remains of what was wrong with it.
fn is_fixed(before: &Answer, after: &Answer) -> bool {
    let was_wrong = |reason: &str| {
        before
            .findings
            .iter()
            .any(|finding| finding.verdict == before.verdict && finding.reason == reason)
    };
    after.findings.iter().all(|finding| match finding.verdict {
        Verdict::Healthy => true,
        Verdict::Notice => !was_wrong(&finding.reason),
        Verdict::Starting | Verdict::Unknown | Verdict::Broken => false,
    })
}

#[cfg(test)]
mod tests {
    use explain_types::{Finding, ObjectId, Risk, Write};

    use super::*;

    fn answer(findings: Vec<Finding>) -> Answer {
        Answer {
            verdict: Verdict::of(&findings),
            findings,
            ..Answer::default()
        }
    }

    #[test]
    fn an_object_is_changed_by_one_fix_whose_risks_are_shown() {
        let id = ObjectId::new("", "Service", "shop", "web");
        let finding = |field: &str| {
            let request = WriteRequest {
                object: id.clone(),
                changes: vec![field.into()],
                ..WriteRequest::default()
            };
            let fix = Fix::guess("remove it")
                .write(Write::remove(id.clone(), field))
                .risk(Risk::DeletesData);
            Finding::broken("Wrong", id.clone(), "is wrong").fix(Fix {
                requests: vec![request],
                ..fix
            })
        };
        let answer = answer(vec![finding("first\nline"), finding("second")]);
        let lines = describe(&answer.applicable_fixes());
        assert_eq!(
            lines[2..],
            [
                "Fix (a guess): remove it. This DELETES DATA.",
                "  service/web -n shop: first line"
            ]
        );
    }

    #[test]
    fn a_fix_has_worked_when_its_finding_is_gone_and_nothing_starts() {
        let with =
            |verdict, reason| answer(vec![Finding::new(verdict, reason, ObjectId::default(), "")]);
        let paused = with(Verdict::Notice, "Paused");
        assert!(!is_fixed(&paused, &paused));
        assert!(!is_fixed(&paused, &with(Verdict::Starting, "RollingOut")));
        assert!(is_fixed(&paused, &with(Verdict::Notice, "Throttled")));
        assert!(is_fixed(&paused, &with(Verdict::Healthy, "Available")));
    }
}
