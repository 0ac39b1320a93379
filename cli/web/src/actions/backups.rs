//! Actions that create a backup, and give a claim the data of one. They are commands that a server runs, and
//! no writes.

use admin_commands::backup::remote;
use explain_types::shell::quote;
use explain_types::{ObjectId, Risk};
use kubectl::error::Result;
use serde_json::json;
use tokio::sync::watch;

use super::{Prepared, confirm};
use crate::stream::{Stream, decode};

/// Creates a backup after the confirmation.
pub async fn back_up(stream: &mut Stream) -> Result<()> {
    let summary =
        vec!["This backs up the whole cluster. Writes to volumes pause briefly.".to_owned()];
    confirm_and_run(
        stream,
        vec!["create".to_owned()],
        Prepared {
            summary,
            ..Prepared::default()
        },
    )
    .await
}

/// Restores the data of the claim `object` from `backup`, or from the default one, after the confirmation of the plan.
pub async fn restore(stream: &mut Stream) -> Result<()> {
    let id: ObjectId = decode(&stream.params["object"])?;
    let target = format!("pvc/{}", id.name);
    let cli = stream.session.cli(&id.namespace);
    let (plan, used, arguments) =
        remote::plan_restore(&cli, &target, stream.text("backup")).await?;

    let mut summary = vec![used];
    let lost = "loses what was written since this backup, and its services stop for the switch";
    summary.extend(
        plan.data_loss
            .iter()
            .map(|loss| format!("volume {} {lost}", loss.object.name)),
    );
    summary.extend(plan.warnings);
    summary.extend(plan.steps.into_iter().map(|step| step.message));
    let risks = Vec::from_iter((!plan.data_loss.is_empty()).then_some(Risk::DeletesData));
    confirm_and_run(
        stream,
        arguments,
        Prepared {
            risks,
            summary,
            ..Prepared::default()
        },
    )
    .await
}

async fn confirm_and_run(
    stream: &mut Stream,
    arguments: Vec<String>,
    prepared: Prepared,
) -> Result<()> {
    let Prepared { risks, summary, .. } = prepared;
    let words: Vec<String> = arguments
        .iter()
        .filter(|word| *word != "--")
        .map(|word| quote(word))
        .collect();
    let command = format!("orlop backup {}{}", words.join(" "), stream.session.flags);
    confirm(
        stream,
        json!({"command": command, "risks": risks, "summary": summary}),
    )
    .await?;

    // The server stops a command whose connection ends. Neither a closed tab nor a slow one may cause that.
    let cli = stream.session.cli("");
    let (sender, mut progress) = watch::channel(String::new());
    let command = tokio::spawn(async move {
        let mut report = move |line: &str| sender.send_modify(|last| line.clone_into(last));
        remote::run(&cli, &arguments, &mut report).await
    });

    while progress.changed().await.is_ok() {
        let line = progress.borrow_and_update().clone();
        stream.output.send(&json!({"progress": line})).await;
    }
    command
        .await
        .map_err(admin_commands::local_error)?
        .map(drop)
}
