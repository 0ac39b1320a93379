//! Action that applies a fix of `orlop why`, if the server still proposes it.

use explain_types::review::Question;
use explain_types::{Finding, ObjectId};

use kubectl::error::{Result, message};

use super::{Action, Prepared};
use crate::model::overview::ShownFix;
use crate::session::Session;
use crate::stream::{Stream, decode};

pub const ACTION: Action = Action {
    name: "fix",
    accesses: |_| None,
    prepare: |stream| Box::pin(prepare(stream)),
};

/// Returns the question about an object.
pub async fn question(session: &Session, id: &ObjectId) -> Result<Question> {
    let resource = session
        .resource(&id.group, &id.kind)
        .await?
        .qualified_plural();
    let name = id.name.clone();
    let namespace = id.namespace.clone();
    Ok(Question {
        resource,
        name,
        namespace,
        ..Question::default()
    })
}

/// Finds the fix with `key` in the answer about `object`, or without one in the problems of `namespace`.
async fn prepare(stream: &Stream) -> Result<Prepared> {
    let question = match decode(&stream.params["object"])? {
        Some(id) => question(&stream.session, &id).await?,
        None => Question {
            namespace: stream.text("namespace").to_owned(),
            ..Question::default()
        },
    };
    let answer = admin_commands::why::ask(&stream.session.client, &question).await?;
    let findings = answer
        .findings
        .iter()
        .chain(answer.problems.iter().map(|problem| &problem.cause));
    let mut fixes = findings
        .flat_map(Finding::all)
        .flat_map(|finding| &finding.fixes);
    let Some(fix) = fixes.find(|fix| ShownFix::of(fix).key.as_deref() == Some(stream.text("key")))
    else {
        return message("this fix no longer applies: the cluster has changed");
    };
    Ok(Prepared {
        risks: fix.risks.clone(),
        ..Prepared::new(fix.command.clone(), fix.requests.clone())
    })
}
