//! `create`: creates resources from manifests or from flags.

use clap::{Args, Subcommand};
use client::params::WriteParams;
use serde_json::Value;

use super::apply::{LAST_APPLIED, field_validation, with_last_applied};
use super::client_config::{CliSession, GlobalArgs, text_at};
use super::error::{Error, Result, message};
use super::flag_values::parse_selector;
use super::manifest::{self, Document, FilenameArgs};
use super::new_kinds::NewKinds;
use super::print_flags::{self, ObjectPrinter, PrintArgs};
use super::printers::print_line;
use super::resource_builder::DryRun;
use super::{editor, flag_help, yaml};
use crate::help::examples;

mod batch;
mod generators;
mod ingress;
mod name_hash;
mod policy;
mod rbac;

pub(crate) use rbac::SubjectArgs;

/// Create resources from a manifest or from flags
#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = false)]
#[command(after_help = examples(&[
    ("Create the resources of a manifest", "orlop create -f web.yaml"),
    ("Create a Deployment with three pods", "orlop create deployment web --image nginx --replicas 3"),
    ("Print the manifest of a ConfigMap", "orlop create configmap web --from-literal a=b --dry-run -o yaml"),
]))]
pub struct CreateArgs {
    #[command(flatten)]
    files: FilenameArgs,
    /// Send the file with POST to this API path
    #[arg(long, value_name = "PATH", conflicts_with_all = ["dry_run", "output"])]
    raw: Option<String>,
    #[arg(short = 'l', long, value_name = "SELECTOR", help = flag_help::SELECTOR, conflicts_with = "raw")]
    selector: Option<String>,
    /// Edit each object in $KUBE_EDITOR or $EDITOR before creating it
    #[arg(long, conflicts_with = "raw")]
    edit: bool,
    /// With --edit: use CRLF line endings
    #[arg(long)]
    windows_line_endings: bool,
    #[command(flatten)]
    options: CreateOptions,
    #[command(subcommand)]
    kind: Option<CreateCommand>,
}

/// Flags of `create` and all its subcommands.
#[derive(Args, Clone, Debug, Default)]
#[command(next_display_order = 100)]
#[command(mut_args(print_flags::in_subcommands))]
pub struct CreateOptions {
    #[arg(long, global = true, value_name = "MODE", help = flag_help::DRY_RUN, value_enum, hide_possible_values = true, default_value_t, num_args = 0..=1, default_missing_value = "client", require_equals = true)]
    dry_run: DryRun,
    #[command(flatten)]
    print: PrintArgs,
    #[arg(long, global = true, value_name = "NAME", help = flag_help::FIELD_MANAGER)]
    field_manager: Option<String>,
    /// Save the manifest in the last-applied annotation, for later `apply`
    #[arg(long, global = true)]
    save_config: bool,
    #[arg(long, global = true, help = flag_help::VALIDATE, default_value = "strict", num_args = 0..=1, default_missing_value = "strict", require_equals = true)]
    validate: String,
    #[command(flatten)]
    pub(crate) connection: GlobalArgs,
}

/// Resources that can be created from flags.
#[derive(Subcommand, Debug)]
enum CreateCommand {
    /// Create a Namespace
    #[command(visible_alias = "ns")]
    Namespace {
        /// Name of the Namespace
        name: String,
    },
    /// Create a Deployment
    #[command(visible_alias = "deploy")]
    Deployment(generators::CreateDeploymentArgs),
    /// Create a Job
    Job(batch::CreateJobArgs),
    /// Create a CronJob
    #[command(visible_alias = "cj")]
    Cronjob(batch::CreateCronJobArgs),
    /// Create a ConfigMap from files or literal values
    #[command(visible_alias = "cm")]
    Configmap(generators::CreateConfigMapArgs),
    /// Create a Secret
    #[command(subcommand)]
    Secret(generators::CreateSecretCommand),
    /// Create a ServiceAccount
    #[command(visible_alias = "sa")]
    Serviceaccount {
        /// Name of the ServiceAccount
        name: String,
    },
    /// Create a Service
    #[command(visible_alias = "svc", subcommand)]
    Service(generators::CreateServiceCommand),
    /// Create a Role
    Role(rbac::CreateRoleArgs),
    /// Create a ClusterRole
    Clusterrole(rbac::CreateClusterRoleArgs),
    /// Create a RoleBinding
    Rolebinding(rbac::CreateRoleBindingArgs),
    /// Create a ClusterRoleBinding
    Clusterrolebinding(rbac::CreateClusterRoleBindingArgs),
    /// Create a PriorityClass
    #[command(visible_alias = "pc")]
    Priorityclass(generators::CreatePriorityClassArgs),
    /// Create an Ingress
    #[command(visible_alias = "ing")]
    Ingress(ingress::CreateIngressArgs),
    /// Create a ResourceQuota
    #[command(visible_alias = "resourcequota")]
    Quota(policy::CreateQuotaArgs),
    /// Create a PodDisruptionBudget
    #[command(visible_alias = "pdb")]
    Poddisruptionbudget(policy::CreateDisruptionBudgetArgs),
    /// Request a token for a service account
    Token(generators::CreateTokenArgs),
}

/// Runs `create`.
pub async fn run(arguments: &CreateArgs) -> Result<()> {
    let connection = match &arguments.kind {
        Some(CreateCommand::Rolebinding(_) | CreateCommand::Clusterrolebinding(_)) => {
            arguments.options.connection.without_user()
        }
        _ => arguments.options.connection.clone(),
    };
    if let Some(path) = &arguments.raw {
        return super::raw_request::send(
            &connection,
            http::Method::POST,
            path,
            &arguments.files.filename,
        )
        .await;
    }
    let session = CliSession::open(&connection, "kubectl-create").await?;
    let documents = match &arguments.kind {
        None => read_manifests(arguments)?,
        Some(_)
            if arguments.edit || arguments.selector.is_some() || !arguments.files.is_empty() =>
        {
            return message("-f, -k, --selector and --edit cannot precede a subcommand");
        }
        Some(CreateCommand::Token(token)) => {
            return create_token(&session, token, &arguments.options).await;
        }
        Some(kind) => {
            let value = generate(&session, kind).await?;
            vec![Document {
                value,
                source: String::new(),
            }]
        }
    };
    create_all(&session, documents, &arguments.options, "created").await
}

/// Returns the selected objects of the manifests, after the user has edited them.
fn read_manifests(arguments: &CreateArgs) -> Result<Vec<Document>> {
    arguments.files.require()?;
    let selector = parse_selector(arguments.selector.as_deref().unwrap_or_default())?;
    let mut documents = Vec::new();
    for document in arguments.files.read()? {
        if !selector.matches(&document.value["metadata"]["labels"]) {
            continue;
        }
        if arguments.edit {
            let text = editor::with_line_endings(
                yaml::to_string(&document.value),
                arguments.windows_line_endings,
            );
            documents.extend(manifest::parse(
                editor::edit_text(&text)?.as_bytes(),
                &document.source,
            )?);
        } else {
            documents.push(document);
        }
    }
    if documents.is_empty() {
        message("no objects passed to create")
    } else {
        Ok(documents)
    }
}

/// Requests a token, and prints it or, with `--output`, the response.
async fn create_token(
    session: &CliSession,
    token: &generators::CreateTokenArgs,
    options: &CreateOptions,
) -> Result<()> {
    if options.dry_run != DryRun::None {
        return message("create token does not support --dry-run");
    }
    let output = options.print.printer()?;
    let response = generators::token(session, token).await?;
    if output.is_table() {
        print_line(text_at(&response, "/status/token"))
    } else {
        show(&output, options, response, "created")
    }
}

/// Returns the object for the flags of a subcommand.
async fn generate(session: &CliSession, kind: &CreateCommand) -> Result<Value> {
    match kind {
        CreateCommand::Namespace { name } => Ok(generators::named_object("v1", "Namespace", name)),
        CreateCommand::Serviceaccount { name } => {
            Ok(generators::named_object("v1", "ServiceAccount", name))
        }
        CreateCommand::Deployment(deployment) => Ok(deployment.object()),
        CreateCommand::Job(job) => job.object(session).await,
        CreateCommand::Cronjob(cron_job) => Ok(cron_job.object()),
        CreateCommand::Configmap(map) => map.object(),
        CreateCommand::Secret(secret) => secret.object(),
        CreateCommand::Service(service) => service.object(),
        CreateCommand::Role(role) => role.object(session.discovery().await?),
        CreateCommand::Clusterrole(role) => role.object(session.discovery().await?),
        CreateCommand::Rolebinding(binding) => binding.object(&session.namespace),
        CreateCommand::Clusterrolebinding(binding) => binding.object(&session.namespace),
        CreateCommand::Priorityclass(class) => Ok(class.object()),
        CreateCommand::Ingress(ingress) => ingress.object(),
        CreateCommand::Quota(quota) => quota.object(),
        CreateCommand::Poddisruptionbudget(budget) => budget.object(),
        CreateCommand::Token(_) => Ok(Value::Null),
    }
}

/// Creates all objects. If one fails, the others are still created. `operation` is printed after the name of each
/// object that the server has accepted.
pub(crate) async fn create_all(
    session: &CliSession,
    documents: Vec<Document>,
    options: &CreateOptions,
    operation: &str,
) -> Result<()> {
    let output = options.print.printer()?;
    let params = WriteParams {
        dry_run: options.dry_run == DryRun::Server,
        field_validation: Some(field_validation(&options.validate)?.to_owned()),
        field_manager: options.field_manager.clone(),
        ..WriteParams::default()
    };
    let from_flags = documents.iter().all(|document| document.source.is_empty());
    if options.dry_run == DryRun::Client && from_flags {
        return show_generated(session, documents, &output, options);
    }
    let mut errors = Vec::new();
    let (mut new_kinds, objects) = NewKinds::resolve(session, documents).await?;
    for mut resolved in objects {
        if let Err(error) = new_kinds.wait(session, &resolved, options.dry_run).await {
            errors.push(session.connection_error(error));
            continue;
        }
        let has_last_applied = resolved.value["metadata"]["annotations"]
            .get(LAST_APPLIED)
            .is_some();
        if options.save_config || has_last_applied {
            resolved.value = with_last_applied(&resolved.value);
        }
        if options.dry_run == DryRun::Client {
            new_kinds.record_written(&resolved.value);
            show(&output, options, resolved.value, "created")?;
            continue;
        }
        match resolved
            .create(&session.client, &resolved.value, &params)
            .await
        {
            Ok(object) => {
                new_kinds.record_written(&resolved.value);
                show(&output, options, object, operation)?;
            }
            Err(source) if resolved.source.is_empty() => errors
                .push(session.connection_error(flags_error(source, &resolved.api.resource.kind))),
            Err(source) => {
                errors.push(session.connection_error(resolved.error("creating", source)))
            }
        }
    }
    Error::all(errors)
}

/// Prints objects from flags, which needs no API discovery.
fn show_generated(
    session: &CliSession,
    documents: Vec<Document>,
    output: &ObjectPrinter,
    options: &CreateOptions,
) -> Result<()> {
    for document in documents {
        let mut value = document.value;
        if session.namespace_given
            && !matches!(
                text_at(&value, "/kind"),
                "Namespace" | "PriorityClass" | "ClusterRole" | "ClusterRoleBinding"
            )
            && let Some(Value::Object(metadata)) = value.get_mut("metadata")
        {
            metadata.insert(
                "namespace".to_owned(),
                Value::String(session.namespace.clone()),
            );
        }
        if options.save_config {
            value = with_last_applied(&value);
        }
        show(output, options, value, "created")?;
    }
    Ok(())
}

/// Returns the error for an object from flags: `error: failed to create deployment: …`.
fn flags_error(error: client::ClientError, kind: &str) -> Error {
    match &error {
        client::ClientError::Status(status) if kind != "Namespace" => {
            let text = status.message.as_deref().unwrap_or_default();
            Error::Message(format!("failed to create {}: {text}", kind.to_lowercase()))
        }
        _ => error.into(),
    }
}

fn show(
    output: &ObjectPrinter,
    options: &CreateOptions,
    object: Value,
    operation: &str,
) -> Result<()> {
    output.print_result(object, &format!("{operation}{}", options.dry_run.suffix()))
}
