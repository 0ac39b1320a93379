//! Follows a revision until it has succeeded or failed, and says what has happened.

mod diagnosis;
mod endpoints;
mod probe;
mod tracker;
mod way_back;

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail, ensure};
use api_typed::app::App;
use kubectl::error::Error;
use kubectl::report;
use kubectl::watch_until::watch_until;
use serde::Deserialize as _;
use tokio::sync::watch;

use self::diagnosis::Diagnosis;
use self::tracker::{Stage, Tracker};
use crate::cluster::Target;
use crate::flags::{RolloutArgs, Wait};
use crate::output::{print_result, progress};

/// Time after which a watch is started again, because a server that is cut off sends nothing.
const WATCH_TIME: Duration = Duration::from_secs(20);
/// Maximum time without an answer of the API, such as during the election of a leader.
const MAX_OUTAGE: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Waits for the revision of `app` as `--wait` asks. Fails unless it has come so far, and its URLs
/// answer.
pub async fn until_done(target: &Target, app: &App, flags: &RolloutArgs) -> Result<()> {
    if flags.wait == Wait::None {
        let argument = target.argument();
        print_result(&format!(
            "app/{} is written; `orlop rollout status {argument}` has the result",
            target.name
        ));
        return Ok(());
    }

    let (sender, stages) = watch::channel(Stage::Unseen);
    tokio::select! {
        error = watch_app(target, app, flags, sender) => Err(error),
        result = conclude(target, app, flags, stages) => result,
    }
}

/// Prints the progress, and sends each stage. Returns only if the App cannot be read.
async fn watch_app(
    target: &Target,
    app: &App,
    flags: &RolloutArgs,
    sender: watch::Sender<Stage>,
) -> anyhow::Error {
    let mut tracker = Tracker::new(app);
    let start = Instant::now();
    let reference = target.reference();
    let mut outage: Option<Instant> = None;

    loop {
        let check = |object: Option<&serde_json::Value>| {
            let app = object.map(App::deserialize).transpose();
            let app =
                app.map_err(|error| Error::Message(format!("the App is invalid: {error}")))?;
            let (stage, lines) = tracker.handle(app.as_ref());
            for line in lines {
                progress(
                    flags,
                    &format!("{:>6.1}s  {line}", start.elapsed().as_secs_f64()),
                );
            }
            sender.send_replace(stage);
            outage = None;
            Ok(None::<()>)
        };

        match watch_until(&target.client, &reference, Some(WATCH_TIME), check).await {
            Ok(_) if *sender.borrow() == Stage::Unseen => {
                report!(
                    "The App controller has not begun yet; `orlop status` shows whether it runs"
                );
            }
            Ok(_) => {}
            Err(Error::Server(error)) if error.is_transient() || error.is_outcome_unknown() => {
                if outage.is_none() {
                    report!("warning: cannot read the App, trying again: {error}");
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            Err(error) => return anyhow!(error).context(unknown_result(target)),
        }

        // The next watch resets this with its first answer.
        if outage.get_or_insert_with(Instant::now).elapsed() > MAX_OUTAGE {
            return anyhow!("the API server does not answer").context(unknown_result(target));
        }
    }
}

fn unknown_result(target: &Target) -> String {
    format!(
        "the result of the rollout is unknown (see `orlop rollout status {}`)",
        target.argument()
    )
}

async fn wait_for(stages: &watch::Receiver<Stage>, condition: impl FnMut(&Stage) -> bool) -> Stage {
    let found = stages
        .clone()
        .wait_for(condition)
        .await
        .map(|stage| stage.clone());
    match found {
        Ok(stage) => stage,
        // The watch has ended, and so does the caller.
        Err(_) => std::future::pending().await,
    }
}

async fn conclude(
    target: &Target,
    app: &App,
    flags: &RolloutArgs,
    stages: watch::Receiver<Stage>,
) -> Result<()> {
    let diagnosis = Diagnosis::new(target);
    let (stage, are_reachable) = tokio::select! {
        ended = wait(target, app, flags, &stages) => ended,
        never = diagnosis.collect() => match never {},
    };

    let name = &target.name;
    let argument = target.argument();
    let unanswered = "but the application is not reachable, as reported above";
    match stage {
        Stage::Observing(number) if are_reachable => print_result(&format!(
            "app/{name}: revision {number} is ready, and still observed; `orlop rollout status \
             {argument}` has the result"
        )),
        Stage::Succeeded(number, warning) => {
            warning
                .iter()
                .for_each(|warning| report!("warning: {warning}"));
            ensure!(
                are_reachable,
                "app/{name}: revision {number} has succeeded, {unanswered}"
            );
            print_result(&format!("app/{name}: revision {number} has succeeded"));
        }
        Stage::Observing(number) => bail!("app/{name}: revision {number} is ready, {unanswered}"),
        Stage::Failed(failure) => {
            diagnosis.print(Some(&failure.revision)).await;
            let is_over =
                |stage: &Stage| !matches!(stage, Stage::Failed(failure) if failure.is_rolling_back);
            match wait_for(&stages, is_over).await {
                Stage::Failed(last) => return Err(way_back::offer(target, app, flags, &last).await),
                _ => bail!("app/{name}: {}", failure.message),
            }
        }
        Stage::NotReady(message) => {
            diagnosis.print(None).await;
            bail!("app/{name}: {message}");
        }
        Stage::Replaced(message) => {
            bail!("app/{name}: {message}; see `orlop rollout history {argument}`")
        }
        Stage::Unseen | Stage::Progressing => bail!("{}", unknown_result(target)),
    }
    Ok(())
}

/// Returns the stage at which the wait ends, and whether all hosts and ports are reachable.
async fn wait(
    target: &Target,
    app: &App,
    flags: &RolloutArgs,
    stages: &watch::Receiver<Stage>,
) -> (Stage, bool) {
    let is_applied = |stage: &Stage| !matches!(stage, Stage::Unseen | Stage::Progressing);
    let is_bad = |stage: &Stage| {
        matches!(
            stage,
            Stage::Failed(_) | Stage::NotReady(_) | Stage::Replaced(_)
        )
    };

    // The check of a URL starts an idle service, which is then not ready for a moment.
    if let succeeded @ Stage::Succeeded(..) = wait_for(stages, is_applied).await {
        return (succeeded, endpoints::print(target, &app.spec, flags).await);
    }

    let are_reachable = tokio::select! {
        biased;
        stage = wait_for(stages, is_bad) => return (stage, false),
        are_reachable = endpoints::print(target, &app.spec, flags) => are_reachable,
    };

    if flags.wait == Wait::Ready {
        return (wait_for(stages, is_applied).await, are_reachable);
    }

    if matches!(*stages.borrow(), Stage::Observing(_)) {
        let seconds = app.spec.rollout.observation_seconds;
        progress(
            flags,
            &format!(
                "Observing it for crashes and errors, for {seconds}s; that goes on after Ctrl+C"
            ),
        );
    }
    (
        wait_for(stages, |stage| {
            is_bad(stage) || matches!(stage, Stage::Succeeded(..))
        })
        .await,
        are_reachable,
    )
}
