//! `patch`, `replace` and `edit`: changes existing resources.

use clap::{Args, ValueEnum};
use client::core::writes::PatchType;
use client::params::{Patch as Request, WriteParams};
use serde_json::Value;

use super::apply::{field_validation, merge, with_last_applied, without_server_fields};
use super::client_config::{CliSession, GlobalArgs, text_at};
use super::discovery::ApiResource;
use super::editor::{edit_text, with_line_endings};
use super::error::{Error, Result, message};
use super::flag_help;
use super::manifest::{self, FilenameArgs};
use super::print_flags::PrintArgs;
use super::printers::{name_of, print_line, without_managed_fields};
use super::resource_builder::{DryRun, ResourceInfo, ResourceNameArgs};
use super::three_way_merge::MergeInput;
use super::yaml;

/// Update fields of a resource with a patch
#[derive(Args, Debug)]
pub struct PatchArgs {
    #[command(flatten)]
    resources: ResourceNameArgs,
    /// Patch as JSON or YAML
    #[arg(short, long)]
    patch: Option<String>,
    /// File with the patch
    #[arg(long, value_name = "FILE")]
    patch_file: Option<std::path::PathBuf>,
    /// Patch type: strategic, merge or json
    #[arg(long = "type", value_name = "TYPE", value_enum, hide_possible_values = true, default_value_t = PatchTypeArg::Strategic)]
    patch_type: PatchTypeArg,
    /// Subresource to patch, such as status or scale
    #[arg(long)]
    subresource: Option<String>,
    #[command(flatten)]
    print: PrintArgs,
    #[arg(long, help = flag_help::LOCAL)]
    local: bool,
    #[arg(long, value_name = "NAME", help = flag_help::FIELD_MANAGER, default_value = "kubectl-patch")]
    field_manager: String,
    #[arg(long, value_name = "MODE", help = flag_help::DRY_RUN, value_enum, hide_possible_values = true, default_value_t, num_args = 0..=1, default_missing_value = "client", require_equals = true)]
    dry_run: DryRun,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Values of `--type` and `--override-type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum PatchTypeArg {
    Json,
    Merge,
    Strategic,
}

/// Replace resources with the ones in manifests
#[derive(Args, Debug)]
pub struct ReplaceArgs {
    #[command(flatten)]
    files: FilenameArgs,
    /// Delete and re-create the resources
    #[arg(long)]
    force: bool,
    /// Subresource to replace, such as status or scale
    #[arg(long)]
    subresource: Option<String>,
    #[command(flatten)]
    print: PrintArgs,
    #[command(flatten)]
    recreate: super::delete::RecreateArgs,
    #[arg(long, value_name = "NAME", help = flag_help::FIELD_MANAGER, default_value = "kubectl-replace")]
    field_manager: String,
    /// Save the manifest in the last-applied annotation, for later `apply`
    #[arg(long)]
    save_config: bool,
    /// Send the file with PUT to this API path
    #[arg(long, value_name = "PATH", conflicts_with_all = ["dry_run", "force", "output"])]
    raw: Option<String>,
    #[arg(long, help = flag_help::VALIDATE, default_value = "strict", num_args = 0..=1, default_missing_value = "strict", require_equals = true)]
    validate: String,
    #[arg(long, value_name = "MODE", help = flag_help::DRY_RUN, value_enum, hide_possible_values = true, default_value_t, num_args = 0..=1, default_missing_value = "client", require_equals = true)]
    dry_run: DryRun,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Edit a resource in $KUBE_EDITOR or $EDITOR
#[derive(Args, Debug)]
pub struct EditArgs {
    #[command(flatten)]
    resources: ResourceNameArgs,
    /// Format to edit: yaml or json
    #[arg(short, long, value_name = "FORMAT", default_value = "yaml", value_parser = ["yaml", "json"])]
    output: String,
    /// Print the patch that is sent
    #[arg(long)]
    output_patch: bool,
    /// Include metadata.managedFields
    #[arg(long)]
    show_managed_fields: bool,
    /// Save the result in the last-applied annotation, for later `apply`
    #[arg(long, conflicts_with = "subresource")]
    save_config: bool,
    /// Use CRLF line endings
    #[arg(long)]
    windows_line_endings: bool,
    /// Subresource to edit, such as status
    #[arg(long)]
    subresource: Option<String>,
    #[arg(long, help = flag_help::VALIDATE, default_value = "strict", num_args = 0..=1, default_missing_value = "strict", require_equals = true)]
    validate: String,
    #[arg(long, value_name = "NAME", help = flag_help::FIELD_MANAGER, default_value = "kubectl-edit")]
    field_manager: String,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Runs `patch`.
pub async fn run(arguments: &PatchArgs) -> Result<()> {
    let text = match (&arguments.patch, &arguments.patch_file) {
        (Some(text), None) => text.clone().into_bytes(),
        (None, Some(path)) => std::fs::read(path)?,
        _ => {
            return message(
                "must specify --patch or --patch-file containing the contents of the patch",
            );
        }
    };
    let body = match yaml::parse(&text) {
        Ok(mut documents) if documents.len() == 1 => documents.remove(0),
        Ok(_) => return message("unable to parse patch: it must be one document"),
        Err(error) => {
            return message(format!(
                "unable to parse \"{}\": {error}",
                String::from_utf8_lossy(&text)
            ));
        }
    };
    let kind = match arguments.patch_type {
        PatchTypeArg::Json => PatchType::Json,
        PatchTypeArg::Merge => PatchType::Merge,
        PatchTypeArg::Strategic => PatchType::Strategic,
    };
    let output = arguments.print.printer()?;
    let session = CliSession::open_unless_local(
        &arguments.connection,
        &arguments.field_manager,
        arguments.local,
    )
    .await?;
    let mut errors = Vec::new();
    let mut patched = Vec::new();
    for found in arguments.resources.find(&session).await? {
        let ResourceInfo { api, target, value } = &found;
        let mut patch = Request {
            params: arguments.dry_run.params(),
            ..Request::new(kind, body.clone())
        };
        patch.subresource.clone_from(&arguments.subresource);
        match found.patch(&session, &patch, arguments.dry_run).await {
            Ok(object) if output.is_table() => {
                let same_version = text_at(&object, "/metadata/resourceVersion")
                    == text_at(value, "/metadata/resourceVersion");
                let unchanged =
                    same_version && !arguments.local && arguments.dry_run == DryRun::None;
                let result = if unchanged {
                    "patched (no change)"
                } else {
                    "patched"
                };
                let suffix = arguments.dry_run.suffix();
                print_line(&format!(
                    "{}/{} {result}{suffix}",
                    api.qualified_kind(),
                    target.key.name
                ))?;
            }
            Ok(object) => patched.push(object),
            Err(error) => errors.push(session.connection_error(error)),
        }
    }
    output.print_all(patched)?;
    Error::all(errors)
}

/// Runs `replace`.
pub async fn replace(arguments: &ReplaceArgs) -> Result<()> {
    arguments.files.require()?;
    if let Some(path) = &arguments.raw {
        let files = &arguments.files.filename;
        return super::raw_request::send(&arguments.connection, http::Method::PUT, path, files)
            .await;
    }
    let output = arguments.print.printer()?;
    let documents = arguments.files.read()?;
    let session = CliSession::open(&arguments.connection, &arguments.field_manager).await?;
    let params = WriteParams {
        field_validation: Some(field_validation(&arguments.validate)?.to_owned()),
        ..arguments.dry_run.params()
    };
    let mut errors = Vec::new();
    let mut replaced = Vec::new();
    for mut manifest in manifest::resolve(&session, documents).await? {
        if arguments.save_config {
            manifest.value = with_last_applied(&manifest.value);
        }
        let result = async {
            if arguments.dry_run == DryRun::Client {
                return Ok::<Value, Error>(manifest.value.clone());
            }
            if arguments.force {
                arguments
                    .recreate
                    .delete(&session, &manifest.target, params.dry_run)
                    .await?;
                return Ok(manifest
                    .create(&session.client, &manifest.value, &params)
                    .await?);
            }
            let subresource = arguments.subresource.as_deref();
            let request = session.client.replace_object(
                &manifest.target,
                subresource,
                &manifest.value,
                &params,
            );
            request
                .await
                .map_err(|source| manifest.error("replacing", source))
        };
        match result.await {
            Ok(object) if output.is_table() => {
                print_line(&format!(
                    "{} replaced{}",
                    name_of(&object),
                    arguments.dry_run.suffix()
                ))?;
            }
            Ok(object) => replaced.push(object),
            Err(error) => errors.push(session.connection_error(error)),
        }
    }
    output.print_all(replaced)?;
    Error::all(errors)
}

/// Runs `edit`.
pub async fn edit(arguments: &EditArgs) -> Result<()> {
    let validation = field_validation(&arguments.validate)?;
    let session = CliSession::open(&arguments.connection, &arguments.field_manager).await?;
    for found in arguments.resources.find_or_all(&session).await? {
        let mut original: Value = match &arguments.subresource {
            Some(name) => {
                session
                    .client
                    .get_path(&found.target.path(Some(name.as_str())))
                    .await?
            }
            None => found.value.clone(),
        };
        if !arguments.show_managed_fields {
            without_managed_fields(&mut original);
        }
        let original_text = if arguments.output == "json" {
            format!("{original:#}\n")
        } else {
            yaml::to_string(&original)
        };
        let original_text = with_line_endings(original_text, arguments.windows_line_endings);
        let edited_text = edit_text(&original_text)?;
        if edited_text == original_text || edited_text.trim().is_empty() {
            report!("Edit cancelled, no changes made.");
            continue;
        }
        let mut documents = yaml::parse(edited_text.as_bytes())
            .map_err(|error| Error::Message(format!("the edited file is not valid: {error}")))?;
        let (1, Some(mut edited)) = (documents.len(), documents.pop()) else {
            return message("the edited file must contain exactly one object");
        };
        if arguments.save_config && edited["metadata"].is_object() {
            let mut manifest = edited.clone();
            without_server_fields(&mut manifest);
            edited["metadata"]["annotations"] =
                with_last_applied(&manifest)["metadata"]["annotations"].take();
        }
        let version = text_at(&original, "/metadata/resourceVersion").to_owned();
        let Some((kind, mut body)) = edit_patch(&found.api, &original, &edited) else {
            report!("Edit cancelled, no changes made.");
            continue;
        };
        // Fail with a conflict if the object was changed while it was being edited.
        body["metadata"]["resourceVersion"] = Value::String(version);
        if arguments.output_patch {
            print_line(&format!("Patch: {body}"))?;
        }
        let mut patch = Request::new(kind, body);
        patch.subresource.clone_from(&arguments.subresource);
        patch.params.field_validation = Some(validation.to_owned());
        session.client.patch_object(&found.target, &patch).await?;
        print_line(&format!(
            "{}/{} edited",
            found.api.qualified_kind(),
            found.target.key.name
        ))?;
    }
    Ok(())
}

/// Returns the patch that turns `original` into `edited`; `None` if they are equal.
pub fn edit_patch(
    api: &ApiResource,
    original: &Value,
    edited: &Value,
) -> Option<(PatchType, Value)> {
    merge(
        api,
        MergeInput {
            original,
            modified: edited,
            current: original,
        },
    )
}
