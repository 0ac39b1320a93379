//! `diff`: shows what `apply` would change, by a dry run on the server.

use std::path::Path;

use clap::Args;
use client::core::object::ObjectRef;
use client::core::writes::PatchType;
use client::params::WriteParams;
use futures::{StreamExt as _, TryStreamExt as _};
use serde_json::{Value, json};

use super::prune::PruneArgs;
use super::{LAST_APPLIED, MAX_ATTEMPTS, annotations_of, patch, with_last_applied};
use crate::client_config::{CliSession, GlobalArgs};
use crate::error::{Error, Result, message};
use crate::flag_values::parse_selector;
use crate::help::examples;
use crate::manifest::{self, FilenameArgs, ManifestObject};
use crate::printers::without_managed_fields;
use crate::resource_builder::DryRun;
use crate::{flag_help, yaml};

/// Exit status after an error. 1 means that there are differences.
const FAILED: u8 = 2;

/// Show what apply would change. The exit status is 0 without differences, 1 with some, and 2 after an error
#[derive(Args, Debug)]
#[command(after_help = examples(&[
    ("Compare a manifest with the cluster", "orlop diff -f web.yaml"),
    ("Use another program than diff", "KUBECTL_EXTERNAL_DIFF='colordiff -N -u' orlop diff -f web.yaml"),
]))]
pub struct DiffArgs {
    #[command(flatten)]
    files: FilenameArgs,
    #[arg(short = 'l', long, value_name = "SELECTOR", help = flag_help::SELECTOR)]
    selector: Option<String>,
    /// Use server-side apply
    #[arg(long)]
    server_side: bool,
    /// Take over fields owned by other managers (with --server-side)
    #[arg(long, requires = "server_side")]
    force_conflicts: bool,
    #[arg(long, value_name = "NAME", help = flag_help::FIELD_MANAGER)]
    field_manager: Option<String>,
    /// Include metadata.managedFields in the comparison
    #[arg(long)]
    show_managed_fields: bool,
    /// Show the values of Secrets instead of masking them
    #[arg(long)]
    show_secrets: bool,
    /// Number of objects that are compared at the same time
    #[arg(long, value_name = "COUNT", default_value_t = 1)]
    concurrency: usize,
    #[command(flatten)]
    prune: PruneArgs,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Object before and after the change. Null if it does not exist.
struct Change {
    target: ObjectRef,
    live: Value,
    merged: Value,
}

/// Runs `diff`.
pub async fn run(arguments: &DiffArgs) -> Result<()> {
    compare(arguments).await.map_err(|error| match error {
        Error::Exit(_) => error,
        _ => {
            error.print();
            Error::Exit(FAILED)
        }
    })
}

async fn compare(arguments: &DiffArgs) -> Result<()> {
    arguments.files.require()?;
    let selector = arguments.selector.as_deref();
    let labels = parse_selector(selector.unwrap_or_default())?;
    let documents = arguments.files.read()?;
    let manager = if arguments.server_side {
        "kubectl"
    } else {
        "kubectl-client-side-apply"
    };
    let session = CliSession::open(
        &arguments.connection,
        arguments.field_manager.as_deref().unwrap_or(manager),
    )
    .await?;
    let mut objects = manifest::resolve(&session, documents).await?;
    objects.retain(|object| labels.matches(&object.value["metadata"]["labels"]));
    let dry_runs =
        futures::stream::iter(&objects).map(|object| dry_run(&session, arguments, object));
    let mut changes: Vec<Change> = dry_runs
        .buffered(arguments.concurrency.max(1))
        .try_collect()
        .await?;
    for pruned in arguments.prune.find(&session, &objects, selector).await? {
        changes.push(Change {
            target: pruned.target,
            live: pruned.value,
            merged: Value::Null,
        });
    }
    let mut builder = tempfile::Builder::new();
    builder.prefix("orlop-diff-");
    #[cfg(unix)]
    builder.permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700));
    let directory = builder.tempdir()?;
    let live = directory.path().join("LIVE");
    let merged = directory.path().join("MERGED");
    std::fs::create_dir(&live)?;
    std::fs::create_dir(&merged)?;
    for mut change in changes {
        if !arguments.show_secrets && change.target.resource.kind == "Secret" {
            mask(&mut change.live, &mut change.merged);
        }
        let name = file_name(&change.target);
        for (directory, mut object) in [(&live, change.live), (&merged, change.merged)] {
            if !arguments.show_managed_fields {
                without_managed_fields(&mut object);
            }
            let text = if object.is_null() {
                String::new()
            } else {
                yaml::to_string(&object)
            };
            std::fs::write(directory.join(&name), text)?;
        }
    }
    run_diff(&live, &merged)
}

async fn dry_run(
    session: &CliSession,
    arguments: &DiffArgs,
    object: &ManifestObject,
) -> Result<Change> {
    let client = &session.client;
    let target = &object.target;
    if target.key.name.is_empty() {
        return message(format!(
            "error validating \"{}\": resource name may not be empty",
            object.source
        ));
    }
    // The annotation would repeat each difference, so it stays as it is.
    let mut modified = with_last_applied(&object.value);
    if let Some(annotations) = annotations_of(&mut modified) {
        annotations.remove(LAST_APPLIED);
    }
    let mut attempts = 0;
    loop {
        attempts += 1;
        let live = client::unless_missing(client.get_object(target).await)?.unwrap_or(Value::Null);
        let merged = if arguments.server_side {
            let mut request = DryRun::Server.patch(PatchType::Apply, object.value.clone());
            request.params = WriteParams {
                force: arguments.force_conflicts,
                ..DryRun::Server.params()
            };
            client.patch_object(target, &request).await?
        } else if live.is_null() {
            object
                .create(client, &object.value, &DryRun::Server.params())
                .await?
        } else if let Some((kind, body)) = patch(object, &modified, &live) {
            client
                .patch_object(target, &DryRun::Server.patch(kind, body))
                .await?
        } else {
            live.clone()
        };
        let is_consistent = live.is_null()
            || live["metadata"]["resourceVersion"] == merged["metadata"]["resourceVersion"];
        if !is_consistent && attempts < MAX_ATTEMPTS {
            continue;
        }
        if !is_consistent {
            report!(
                "Warning: {} keeps changing; the differences include the changes of others",
                target.key.name
            );
        }
        return Ok(Change {
            target: target.clone(),
            live,
            merged,
        });
    }
}

/// Replaces the values of two versions of a Secret by texts that only show whether they differ.
fn mask(live: &mut Value, merged: &mut Value) {
    let originals = (live.clone(), merged.clone());
    for (object, other, when) in [
        (live, &originals.1, "before"),
        (merged, &originals.0, "after"),
    ] {
        // The last-applied annotation contains the values, too.
        for (pointer, only) in [
            ("/data", None),
            ("/metadata/annotations", Some(LAST_APPLIED)),
        ] {
            let Some(Value::Object(values)) = object.pointer_mut(pointer) else {
                continue;
            };
            for (key, value) in values
                .iter_mut()
                .filter(|(key, _)| only.is_none_or(|only| *key == only))
            {
                let other = other.pointer(pointer).and_then(|values| values.get(key));
                let differs = other.is_some_and(|other| *other != *value);
                *value = if differs {
                    json!(format!("*** ({when})"))
                } else {
                    json!("***")
                };
            }
        }
    }
}

/// Returns a name such as `apps.v1.Deployment.default.web`.
fn file_name(target: &ObjectRef) -> String {
    let version = target.resource.api_version().replace('/', ".");
    let name = format!(
        "{version}.{}.{}.{}",
        target.resource.kind, target.key.namespace, target.key.name
    );
    api::url_encoding::encode_segment(&name).to_string()
}

fn run_diff(live: &Path, merged: &Path) -> Result<()> {
    let external = std::env::var("KUBECTL_EXTERNAL_DIFF")
        .ok()
        .filter(|line| !line.trim().is_empty());
    let mut words = external
        .as_deref()
        .unwrap_or("diff -u -N")
        .split_whitespace();
    let program = words.next().unwrap_or_default();
    let status =
        std::process::Command::new(program).args(words).args([live, merged]).status().map_err(|error| {
            Error::Message(format!(
                "cannot run {program}: {error}; install it, or name another program in $KUBECTL_EXTERNAL_DIFF"
            ))
        })?;
    match status.code() {
        Some(0) => Ok(()),
        Some(1) => Err(Error::Exit(1)),
        _ => message(format!("{program} failed ({status})")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_show_only_which_values_differ() {
        let metadata = |text: &str| json!({"annotations": {LAST_APPLIED: text, "a": "b"}});
        let mut live = json!({"metadata": metadata("x"), "data": {"same": "x", "changed": "x", "removed": "x"}});
        let mut merged = json!({"metadata": metadata("x"), "data": {"same": "x", "changed": "y"}});
        mask(&mut live, &mut merged);
        assert_eq!(
            live["data"],
            json!({"same": "***", "changed": "*** (before)", "removed": "***"})
        );
        assert_eq!(
            merged,
            json!({"metadata": metadata("***"), "data": {"same": "***", "changed": "*** (after)"}})
        );
    }
}
