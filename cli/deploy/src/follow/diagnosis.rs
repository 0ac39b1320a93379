//! Says why a revision has failed, with the answers of `orlop why`.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_typed::app::{Phase, Revision};
use explain_types::render::render;
use explain_types::review::{Answer, Question};
use explain_types::{Finding, Verdict};
use kubectl::report;

use crate::cluster::Target;

/// Time between two questions during a rollout.
const INTERVAL: Duration = Duration::from_secs(3);
/// Maximum time for one answer. The rollout's result does not depend on any of them.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Explanations of an App during and after a rollout.
pub struct Diagnosis<'a> {
    target: &'a Target,
    /// Text of the last answer during the rollout, if the App was broken in it.
    last_problem: RefCell<Option<String>>,
}

impl<'a> Diagnosis<'a> {
    /// Returns a diagnosis without answers.
    pub fn new(target: &'a Target) -> Self {
        Self {
            target,
            last_problem: RefCell::default(),
        }
    }

    /// Asks while the rollout runs, and warns once of each root cause. Causes in other objects,
    /// such as a Service that a pod cannot reach, can only be found while the pod exists.
    pub async fn collect(&self) -> Infallible {
        let mut reported = BTreeSet::new();
        loop {
            tokio::time::sleep(INTERVAL).await;
            // The watch of the App reports a server that does not answer.
            let Ok(answer) = self.ask(None).await else {
                continue;
            };

            let all = answer.findings.iter().flat_map(Finding::all);
            for root in all
                .filter(|finding| finding.verdict == Verdict::Broken && finding.causes.is_empty())
            {
                if reported.insert((root.object.clone(), root.reason.clone())) {
                    report!("warning: {} {}", root.object, root.message);
                }
            }
            self.last_problem
                .replace((answer.verdict == Verdict::Broken).then(|| render(&answer)));
        }
    }

    /// Prints why a revision has failed, or why the App is not ready.
    pub async fn print(&self, failed: Option<&Revision>) {
        // After a rollback, the objects belong to another revision.
        let rolled_back = failed.filter(|revision| revision.phase != Phase::Failed);
        if let Some(text) = self.last_problem.take()
            && rolled_back.is_some()
        {
            report!("\nBefore the rollback:\n{}", text.trim_end());
        }

        match self.ask(rolled_back.map(|revision| revision.number)).await {
            Ok(answer) => report!("\n{}", render(&answer)),
            Err(error) => report!(
                "\n`orlop why {}` has failed: {error:#}\n",
                self.target.argument()
            ),
        }
    }

    async fn ask(&self, revision: Option<i64>) -> Result<Answer> {
        let question = Question {
            resource: "apps.orlop.dev".to_owned(),
            name: self.target.name.clone(),
            namespace: self.target.namespace.clone(),
            revision,
            ..Question::default()
        };
        let answer = tokio::time::timeout(
            REQUEST_TIMEOUT,
            admin_commands::why::ask(&self.target.client, &question),
        )
        .await;
        Ok(answer.context("the server does not answer")??)
    }
}
