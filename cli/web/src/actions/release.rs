//! The plan that `orlop deploy` has for a revision of an App, for the actions that make one.

use api_typed::app::{App, AppSpec};
use api_typed::object::Object as _;
use compose_core::{Change, HashedSecret};
use explain_types::Risk;
use kubectl::error::{Result, message};

use super::Prepared;
use crate::session::Session;

/// Adds what the revision `next` changes, interrupts and loses. Its Secrets `added` may not exist yet.
pub async fn with_plan(
    session: &Session,
    app: &App,
    next: AppSpec,
    added: &[HashedSecret],
    prepared: Prepared,
) -> Result<Prepared> {
    let current =
        kubectl::rollout::current(&session.client, app.namespace(), Some(app), &next, added)
            .await?;
    let mut summary = compose_core::summary(&current, &next);

    let mut plan = compose_core::plan(
        app.namespace(),
        app.name(),
        Some(app),
        &current,
        &Change::Revision(next),
    )
    .or_else(|error| message(error.to_string()))?;
    plan.steps.clear();
    summary.extend(plan.lines());
    let risks = if plan.data_loss.is_empty() {
        Vec::new()
    } else {
        vec![Risk::DeletesData]
    };
    Ok(Prepared {
        risks,
        summary,
        ..prepared
    })
}
