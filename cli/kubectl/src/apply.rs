//! `apply`: creates or updates resources from manifests, without touching fields that the manifests do not contain.

use api::json::fields::{entries, text};
use clap::Args;
use client::core::writes::PatchType;
use client::params::{Patch, WriteParams};
use serde_json::{Value, json};

use super::client_config::{CliSession, GlobalArgs, text_at};
use super::discovery::ApiResource;
use super::error::{Error, Result, message};
use super::flag_help;
use super::flag_values::parse_selector;
use super::manifest::{FilenameArgs, ManifestObject};
use super::new_kinds::NewKinds;
use super::print_flags::PrintArgs;
use super::printers::{name_of, print_line};
use super::resource_builder::{DryRun, ResourceInfo};
use super::three_way_merge::{self, MergeInput};
use crate::help::examples;
use crate::printers::remove_fields;

pub mod diff;
mod last_applied;
mod prune;

/// Annotation with the last applied configuration.
pub const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// Maximum number of attempts to patch a resource that others change at the same time.
const MAX_ATTEMPTS: usize = 5;

/// Create or update resources from manifests
#[derive(Args, Debug)]
#[command(after_help = examples(&[
    ("Apply a manifest", "orlop apply -f web.yaml"),
    ("Apply all manifests of a directory and its subdirectories", "orlop apply -R -f manifests/"),
    ("Also delete what was removed from the manifests", "orlop apply -f manifests/ --prune -l app=web"),
    ("Check with the server what would change", "orlop apply -f web.yaml --dry-run=server -o yaml"),
]))]
pub struct ApplyArgs {
    #[command(flatten)]
    files: FilenameArgs,
    #[arg(long, value_name = "MODE", help = flag_help::DRY_RUN, value_enum, hide_possible_values = true, default_value_t, num_args = 0..=1, default_missing_value = "client", require_equals = true)]
    dry_run: DryRun,
    #[command(flatten)]
    print: PrintArgs,
    #[arg(short = 'l', long, value_name = "SELECTOR", help = flag_help::SELECTOR)]
    selector: Option<String>,
    /// With false, fail instead of changing fields that others have changed since the last apply
    #[arg(long, default_value_t = true, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = clap::ArgAction::Set)]
    overwrite: bool,
    /// Delete and re-create resources that cannot be patched
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    recreate: super::delete::RecreateArgs,
    /// Apply to this subresource, such as status (with --server-side)
    #[arg(long, value_name = "NAME", requires = "server_side")]
    subresource: Option<String>,
    /// Use server-side apply
    #[arg(long)]
    server_side: bool,
    /// Take over fields owned by other managers (with --server-side)
    #[arg(long)]
    force_conflicts: bool,
    /// Name recorded as field manager
    #[arg(long, value_name = "NAME")]
    field_manager: Option<String>,
    #[arg(long, help = flag_help::VALIDATE, default_value = "strict", num_args = 0..=1, default_missing_value = "strict", require_equals = true)]
    validate: String,
    #[command(flatten)]
    prune: prune::PruneArgs,
    /// Prune without a selector
    #[arg(long, conflicts_with = "selector")]
    all: bool,
    #[command(flatten)]
    connection: GlobalArgs,
    #[command(subcommand)]
    action: Option<last_applied::LastAppliedCommand>,
}

/// Returns the `fieldValidation` parameter for a value of `--validate`.
pub fn field_validation(validate: &str) -> Result<&'static str> {
    match validate {
        "strict" | "true" => Ok("Strict"),
        "warn" => Ok("Warn"),
        "ignore" | "false" => Ok("Ignore"),
        other => message(format!(
            "invalid - validate option \"{other}\"; valid values are: strict (or true), warn, ignore (or false)"
        )),
    }
}

/// Runs `apply`.
pub async fn run(arguments: &ApplyArgs) -> Result<()> {
    arguments.validate()?;
    if let Some(action) = &arguments.action {
        return last_applied::run(action, &arguments.connection).await;
    }
    arguments.files.require()?;
    let output = arguments.print.printer()?;
    let manager = match (&arguments.field_manager, arguments.server_side) {
        (Some(manager), _) => manager.as_str(),
        (None, true) => "kubectl",
        (None, false) => "kubectl-client-side-apply",
    };
    let documents = arguments.files.read()?;
    let mut session = CliSession::open(&arguments.connection, manager).await?;
    let params = WriteParams {
        dry_run: arguments.dry_run == DryRun::Server,
        field_validation: Some(field_validation(&arguments.validate)?.to_owned()),
        field_manager: None,
        force: false,
    };
    let selector = parse_selector(arguments.selector.as_deref().unwrap_or_default())?;
    let mut errors = Vec::new();
    let mut applied = Vec::new();
    let (mut new_kinds, mut objects) = NewKinds::resolve(&session, documents).await?;
    objects.retain(|object| matches_labels(&selector, &object.value));
    if objects.is_empty() {
        return message("no objects passed to apply");
    }
    for resolved in &objects {
        let applier = Applier {
            session: &session,
            arguments,
            params: &params,
        };
        let result = match new_kinds.wait(&session, resolved, arguments.dry_run).await {
            Ok(()) => applier.apply(resolved).await,
            Err(error) => Err(error),
        };
        match result.inspect(|_| new_kinds.record_written(&resolved.value)) {
            Ok((object, verb)) if output.is_table() => {
                print_line(&format!(
                    "{} {verb}{}",
                    name_of(&object),
                    arguments.dry_run.suffix()
                ))?;
            }
            Ok((object, _)) => applied.push(object),
            Err(error) => errors.push(session.connection_error(error)),
        }
    }
    output.print_all(applied)?;
    // After an error nothing is pruned: the object that failed may be the replacement of another one.
    Error::all(errors)?;
    if !new_kinds.is_empty() {
        session.reset_discovery();
    }
    for object in arguments
        .prune
        .find(&session, &objects, arguments.selector.as_deref())
        .await?
    {
        let options = arguments.recreate.graceful_options()?;
        if let Some(pruned) = prune::delete(&session, object, arguments.dry_run, &options).await? {
            output.print_result(pruned, &format!("pruned{}", arguments.dry_run.suffix()))?;
        }
    }
    Ok(())
}

// === impl ApplyArgs ===

impl ApplyArgs {
    fn validate(&self) -> Result<()> {
        let prunes = self.prune.prune;
        let has_selector = self
            .selector
            .as_ref()
            .is_some_and(|selector| !selector.trim().is_empty());
        let has_flags = [
            prunes,
            has_selector,
            self.all,
            self.force,
            self.server_side,
            !self.overwrite,
            !self.files.is_empty(),
            self.files.recursive,
            self.dry_run != DryRun::None,
            self.print.output.is_some(),
            self.field_manager.is_some(),
            self.validate != "strict",
        ];
        let problems = [
            (
                prunes && !self.all && !has_selector,
                "all resources selected for prune without explicitly passing --all. To prune all resources, pass the --all flag. If you did not mean to prune all resources, specify a label selector",
            ),
            (
                self.force_conflicts && !self.server_side,
                "--force-conflicts only works with --server-side",
            ),
            (
                self.force && self.server_side,
                "--force cannot be used with --server-side",
            ),
            (
                self.force && self.dry_run == DryRun::Server,
                "--dry-run=server cannot be used with --force",
            ),
            (
                !self.overwrite && self.server_side,
                "--overwrite=false cannot be used with --server-side",
            ),
            (prunes && self.force, "--force cannot be used with --prune"),
            (
                prunes && self.server_side,
                "--prune does not work with --server-side, which writes no last-applied annotation",
            ),
            (
                self.action.is_some() && has_flags.contains(&true),
                "flags must follow the subcommand",
            ),
        ];
        problems
            .into_iter()
            .find(|(applies, _)| *applies)
            .map_or(Ok(()), |(_, text)| message(text))
    }
}

fn matches_labels(selector: &api::selector::LabelSelector, value: &Value) -> bool {
    let labels = entries(&value["metadata"]["labels"])
        .map(|(key, value)| (key.to_owned(), text(value).to_owned()));
    selector.matches(&labels.collect::<std::collections::BTreeMap<String, String>>())
}

struct Applier<'a> {
    session: &'a CliSession,
    arguments: &'a ApplyArgs,
    params: &'a WriteParams,
}

// === impl Applier ===

impl Applier<'_> {
    /// Applies one object. Returns the resulting object, and what was done, such as `created`.
    async fn apply(&self, resolved: &ManifestObject) -> Result<(Value, &'static str)> {
        if resolved.target.key.name.is_empty() {
            return match text_at(&resolved.value, "/metadata/generateName") {
                "" => message(format!(
                    "error validating \"{}\": resource name may not be empty",
                    resolved.source
                )),
                name => message(format!("from {name}: cannot use generate name with apply")),
            };
        }
        if self.arguments.server_side {
            return self.server_side(resolved).await;
        }
        let client = &self.session.client;
        let modified = with_last_applied(&resolved.value);
        for attempt in 1.. {
            let live = match client.get_object(&resolved.target).await {
                Err(error) if error.is_not_found() => return self.create(resolved, modified).await,
                live => live.map_err(|source| {
                    resolved.error("retrieving current configuration of", source)
                })?,
            };
            if live["metadata"]["annotations"].get(LAST_APPLIED).is_none() {
                report!(
                    "Warning: resource {}/{} is missing the {LAST_APPLIED} annotation which is required by orlop apply. orlop apply should only be used on resources created declaratively by either orlop create --save-config or orlop apply. The missing annotation will be patched automatically.",
                    resolved.api.resource.plural,
                    resolved.target.key.name
                );
            }
            let Some((kind, body)) = patch(resolved, &modified, &live) else {
                return Ok((live, "unchanged"));
            };
            if !self.arguments.overwrite
                && let Some(field) = overwritten_field(resolved, &body, &live)
            {
                return message(format!(
                    "{}: {field} has changed since the last apply, and --overwrite is false",
                    name_of(&live)
                ));
            }
            if self.arguments.dry_run == DryRun::Client {
                let found = ResourceInfo::new(&resolved.api, live);
                let patched = found
                    .patch(self.session, &Patch::new(kind, body), DryRun::Client)
                    .await;
                // Error ignored: without the server's defaulting and admission, the result is only an estimate.
                return Ok((patched.unwrap_or(found.value), "configured"));
            }
            let patch = Patch {
                params: self.params.clone(),
                ..Patch::new(kind, body)
            };
            match client.patch_object(&resolved.target, &patch).await {
                Err(error) if error.is_conflict() && attempt < MAX_ATTEMPTS => {}
                Err(error)
                    if self.arguments.force
                        && (error.is_conflict() || error.code() == Some(422)) =>
                {
                    return self.replace(resolved, modified, live).await;
                }
                Err(source) => return Err(resolved.error("applying patch from", source)),
                Ok(object) => return Ok((object, "configured")),
            }
        }
        message("conflict: the resource keeps changing; try again")
    }

    async fn create(
        &self,
        resolved: &ManifestObject,
        modified: Value,
    ) -> Result<(Value, &'static str)> {
        if self.arguments.dry_run == DryRun::Client {
            return Ok((modified, "created"));
        }
        let created = resolved
            .create(&self.session.client, &modified, self.params)
            .await;
        Ok((
            created.map_err(|source| resolved.error("creating", source))?,
            "created",
        ))
    }

    /// Deletes `live` and creates `modified`. If the server rejects that, creates `live` again.
    async fn replace(
        &self,
        resolved: &ManifestObject,
        modified: Value,
        mut live: Value,
    ) -> Result<(Value, &'static str)> {
        self.arguments
            .recreate
            .delete(self.session, &resolved.target, self.params.dry_run)
            .await?;
        let error = match self.create(resolved, modified).await {
            Ok((object, _)) => return Ok((object, "configured")),
            Err(error) => error,
        };
        let name = name_of(&live);
        without_server_fields(&mut live);
        let outcome = match self.create(resolved, live).await {
            Ok(_) => format!("{name} was deleted, and has been created again as it was"),
            Err(failure) => {
                format!(
                    "{name} was deleted, and cannot be created again: {}",
                    failure.lines().join(" ")
                )
            }
        };
        Err(Error::Many(vec![error, Error::Message(outcome)]))
    }

    async fn server_side(&self, resolved: &ManifestObject) -> Result<(Value, &'static str)> {
        if self.arguments.dry_run == DryRun::Client {
            return message(
                "--dry-run=client doesn't work with --server-side (did you mean --dry-run=server instead?)",
            );
        }
        let mut patch = Patch::new(PatchType::Apply, resolved.value.clone());
        patch.subresource.clone_from(&self.arguments.subresource);
        patch.params = WriteParams {
            force: self.arguments.force_conflicts,
            ..self.params.clone()
        };
        let applied = self
            .session
            .client
            .patch_object(&resolved.target, &patch)
            .await;
        Ok((
            applied.map_err(|source| resolved.error("applying patch from", source))?,
            "serverside-applied",
        ))
    }
}

/// Returns the object with itself as last-applied annotation.
pub fn with_last_applied(value: &Value) -> Value {
    let mut plain = value.clone();
    if let Some(annotations) = annotations_of(&mut plain) {
        annotations.remove(LAST_APPLIED);
    }
    let text = format!("{plain}\n");
    if let Some(annotations) = annotations_of(&mut plain) {
        annotations.insert(LAST_APPLIED.to_owned(), Value::String(text));
    }
    plain
}

fn annotations_of(value: &mut Value) -> Option<&mut serde_json::Map<String, Value>> {
    let metadata = value
        .as_object_mut()?
        .entry("metadata")
        .or_insert_with(|| json!({}))
        .as_object_mut()?;
    let annotations = metadata.entry("annotations").or_insert_with(|| json!({}));
    if annotations.is_null() {
        *annotations = json!({});
    }
    annotations.as_object_mut()
}

/// Removes the status, and the metadata that the server sets.
pub fn without_server_fields(object: &mut Value) {
    let metadata = [
        "uid",
        "resourceVersion",
        "generation",
        "creationTimestamp",
        "managedFields",
    ];
    remove_fields(object, "", &["status"]);
    remove_fields(object, "/metadata", &metadata);
}

/// Returns the last applied configuration, which is empty without the annotation.
fn original_of(live: &Value) -> Value {
    let text = live["metadata"]["annotations"][LAST_APPLIED]
        .as_str()
        .filter(|text| !text.is_empty());
    serde_json::from_str(text.unwrap_or("{}")).unwrap_or_else(|error| {
        report!(
            "Warning: the annotation {LAST_APPLIED} of {} is invalid ({error}); fields that were removed from the manifest remain",
            name_of(live)
        );
        json!({})
    })
}

/// Returns a field that the patch `body` changes, and that others have changed since the last apply.
fn overwritten_field(resolved: &ManifestObject, body: &Value, live: &Value) -> Option<String> {
    let original = original_of(live);
    let mut live = live.clone();
    annotations_of(&mut live)?.remove(LAST_APPLIED);
    let (_, theirs) = merge(
        &resolved.api,
        MergeInput {
            original: &original,
            modified: &live,
            current: &original,
        },
    )?;
    three_way_merge::conflict(body, &theirs)
}

/// Computes the patch from `live` to the manifest. Returns `None` if nothing changes.
pub fn patch(
    resolved: &ManifestObject,
    modified: &Value,
    live: &Value,
) -> Option<(PatchType, Value)> {
    merge(
        &resolved.api,
        MergeInput {
            original: &original_of(live),
            modified,
            current: live,
        },
    )
}

pub(crate) fn merge(api: &ApiResource, documents: MergeInput<'_>) -> Option<(PatchType, Value)> {
    let resource = &api.resource;
    let schemas = api::schema::builtin();
    let id = schemas.type_of(&resource.group, &resource.version, &resource.kind);
    // Custom resources do not support strategic merge patches.
    let is_builtin = !resource.group.contains('.') || resource.group.ends_with(".k8s.io");
    match id {
        Some(id) if is_builtin => Some((
            PatchType::Strategic,
            three_way_merge::strategic(schemas, id, documents)?,
        )),
        _ => Some((PatchType::Merge, three_way_merge::json_merge(documents)?)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_applied_annotation_does_not_contain_itself() {
        let once = with_last_applied(&json!({"kind": "Pod", "metadata": {"name": "a"}}));
        assert_eq!(
            once["metadata"]["annotations"][LAST_APPLIED],
            "{\"kind\":\"Pod\",\"metadata\":{\"annotations\":{},\"name\":\"a\"}}\n"
        );
        assert_eq!(with_last_applied(&once), once);
    }
}
