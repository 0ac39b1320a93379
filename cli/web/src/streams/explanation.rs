//! Streams with the answers of `orlop why` and `orlop plan --lose`.

use std::time::Duration;

use api_typed::app::App;
use explain_types::apps::CHANGED_SINCE;
use explain_types::plan::PlanSpec;
use explain_types::render::gaps;
use explain_types::shell::quote;
use kubectl::error::Result;
use serde_json::json;

use crate::actions::fix::question;
use crate::model::overview::ShownFix;
use crate::stream::{Refresh, Stream, decode};

/// Sends the findings about `object`, or about the failure of its `revision`.
pub async fn why(stream: &Stream) -> Result<()> {
    let mut question = question(&stream.session, &decode(&stream.params["object"])?).await?;
    question.revision = stream.params["revision"].as_i64();
    let pause = Duration::from_millis(if question.revision.is_some() {
        10_000
    } else {
        750
    });
    let read = || async {
        let mut answer = admin_commands::why::ask(&stream.session.client, &question).await?;
        let fixes: Vec<ShownFix> = answer
            .recommended_fixes()
            .into_iter()
            .map(ShownFix::of)
            .collect();
        answer
            .findings
            .iter_mut()
            .for_each(|finding| finding.visit_mut(&mut |finding| finding.fixes.clear()));
        // The releases of an App show the same without digests and paths of fields.
        for finding in answer
            .findings
            .iter_mut()
            .filter(|finding| finding.object.is::<App>())
        {
            finding
                .evidence
                .retain(|line| !line.starts_with(CHANGED_SINCE));
        }
        let value = json!({"verdict": answer.verdict, "findings": answer.findings, "fixes": fixes, "gaps": gaps(&answer)});
        // Causes are in other objects and on nodes, so there is nothing to watch.
        Ok((value, Refresh::After(pause)))
    };
    stream.follow(read).await
}

/// Sends what would happen if the node `name` failed.
pub async fn node_failure(stream: &Stream) -> Result<()> {
    let spec = PlanSpec {
        lose: stream.text("name").to_owned(),
        ..PlanSpec::default()
    };
    let command = format!(
        "orlop plan --lose {}{}",
        quote(&spec.lose),
        stream.session.flags
    );
    let read = || async {
        let report = admin_commands::plan::ask(&stream.session.client, &spec).await?;
        Ok((
            json!({"plan": report, "command": command}),
            Refresh::After(Duration::from_secs(5)),
        ))
    };
    stream.follow(read).await
}
