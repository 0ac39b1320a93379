//! Offers to return image and data together, after a release has stopped at a service whose new
//! image stays.

use anyhow::{Error, Result, anyhow};
use api_typed::app::App;
use kubectl::confirmation::has_terminal;
use kubectl::report;
use kubectl::rollout::with_data;

use super::tracker::Failure;
use crate::cluster::Target;
use crate::flags::RolloutArgs;

/// Offers the way back in a terminal, and returns the error of the deployment. The message of the
/// failure has the command for everybody else.
pub async fn offer(
    target: &Target,
    written: &App,
    flags: &RolloutArgs,
    failure: &Failure,
) -> Error {
    let failed = anyhow!("app/{}: {}", target.name, failure.message);
    // With --watch, the next change of a file would abandon the question.
    if failure.revision.stopped_for.is_none() || flags.watch || !has_terminal() {
        return failed;
    }

    report!("\n{failed}\n\nThe way back:");
    match undo(target, written).await {
        Ok(()) => anyhow!(
            "app/{}: revision {} has failed, and was rolled back with its data",
            target.name,
            failure.revision.number
        ),
        Err(error) => {
            report!("{error:#}");
            failed
        }
    }
}

async fn undo(target: &Target, written: &App) -> Result<()> {
    let app: App = target
        .client
        .get(Some(&target.namespace), &target.name)
        .await?;
    anyhow::ensure!(
        app.metadata.generation == written.metadata.generation,
        "someone else has changed the App in the meantime"
    );

    // The --yes of a deployment is no consent to lose writes.
    with_data::undo(&target.client, app, with_data::Options::default()).await?;
    Ok(())
}
