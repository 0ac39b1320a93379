//! `auth`: shows permissions and identity of the user, and reconciles RBAC objects.

use api::json::fields::items;
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::client_config::{CliSession, GlobalArgs, text_at};
use super::describe::rule_rows;
use super::error::{Error, Result, message};
use super::print_flags::PrintArgs;
use super::printers::print_line;
use super::{flag_help, tabwriter};

mod reconcile;

/// API group of the reviews of permissions.
const AUTHORIZATION: &str = "authorization.k8s.io";

/// Show your permissions and identity, or reconcile roles and bindings
#[derive(Args, Debug)]
pub struct AuthArgs {
    #[command(subcommand)]
    action: AuthCommand,
    #[command(flatten)]
    connection: GlobalArgs,
}

#[derive(Subcommand, Debug)]
enum AuthCommand {
    /// Check whether an action is allowed
    CanI {
        /// Verb and resource, as VERB TYPE[/NAME] or VERB /PATH
        #[arg(value_name = "VERB RESOURCE")]
        words: Vec<String>,
        /// Subresource, such as log or scale
        #[arg(long)]
        subresource: Option<String>,
        #[arg(short = 'A', long, help = flag_help::ALL_NAMESPACES)]
        all_namespaces: bool,
        /// Print nothing; the exit status is the answer
        #[arg(short, long)]
        quiet: bool,
        /// List all allowed actions
        #[arg(long)]
        list: bool,
        #[arg(long, help = flag_help::NO_HEADERS)]
        no_headers: bool,
    },
    /// Show the authenticated user and groups
    Whoami(PrintArgs),
    /// Create roles and bindings, or add the rules and subjects that they lack
    Reconcile(reconcile::ReconcileArgs),
}

/// Runs `auth`.
pub async fn run(arguments: &AuthArgs) -> Result<()> {
    let session = CliSession::open(&arguments.connection, "kubectl").await?;
    match &arguments.action {
        AuthCommand::Reconcile(arguments) => reconcile::run(&session, arguments).await,
        AuthCommand::CanI {
            list: true,
            no_headers,
            ..
        } => list_permissions(&session, *no_headers).await,
        AuthCommand::CanI {
            words,
            subresource,
            all_namespaces,
            quiet,
            ..
        } => {
            let namespace = if *all_namespaces {
                ""
            } else {
                &session.namespace
            };
            let spec = review_spec(&session, words, subresource.as_deref(), namespace).await?;
            let response = review(&session, AUTHORIZATION, "SelfSubjectAccessReview", spec).await?;
            let allowed = response
                .pointer("/status/allowed")
                .and_then(Value::as_bool)
                .unwrap_or(false);
            if !quiet {
                let reason = match text_at(&response, "/status/reason") {
                    "" => String::new(),
                    _ if allowed => String::new(),
                    reason => format!(" - {reason}"),
                };
                print_line(&format!("{}{reason}", if allowed { "yes" } else { "no" }))?;
            }
            if allowed { Ok(()) } else { Err(Error::Exit(1)) }
        }
        AuthCommand::Whoami(print) => {
            let output = print.printer()?;
            let response = review(
                &session,
                "authentication.k8s.io",
                "SelfSubjectReview",
                json!({}),
            )
            .await?;
            if !output.is_table() {
                return output.print(response);
            }
            let groups: Vec<&str> = items(&response["status"]["userInfo"]["groups"])
                .iter()
                .filter_map(Value::as_str)
                .collect();
            let user = text_at(&response, "/status/userInfo/username");
            let text = format!(
                "ATTRIBUTE\tVALUE\nUsername\t{user}\nGroups\t[{}]\n",
                groups.join(" ")
            );
            print_line(tabwriter::align(&text, tabwriter::TABLE).trim_end())
        }
    }
}

/// Returns the spec of the SelfSubjectAccessReview for the arguments of `can-i`.
async fn review_spec(
    session: &CliSession,
    words: &[String],
    subresource: Option<&str>,
    namespace: &str,
) -> Result<Value> {
    let [verb, resource] = words else {
        return message(
            "you must specify two arguments: verb resource or verb resource/resourceName",
        );
    };
    if resource.starts_with('/') {
        return Ok(json!({"nonResourceAttributes": {"verb": verb, "path": resource}}));
    }
    let (word, name) = resource.split_once('/').unwrap_or((resource, ""));
    let (group, plural) = match word {
        "*" => ("*".to_owned(), "*".to_owned()),
        word => match session.discovery().await?.find(word) {
            Ok(api) => (
                api.resource.group.to_string(),
                api.resource.plural.to_string(),
            ),
            Err(_) => {
                report!("Warning: the server doesn't have a resource type '{word}'\n");
                let (plural, group) = word.split_once('.').unwrap_or((word, ""));
                (group.to_owned(), plural.to_owned())
            }
        },
    };
    Ok(json!({"resourceAttributes": {
        "namespace": namespace, "verb": verb, "group": group, "resource": plural,
        "subresource": subresource.unwrap_or_default(), "name": name,
    }}))
}

/// Creates a review object, and returns it with the server's status.
async fn review(session: &CliSession, group: &str, kind: &str, spec: Value) -> Result<Value> {
    let mut body = json!({"apiVersion": format!("{group}/v1"), "kind": kind});
    if spec.as_object().is_some_and(|spec| !spec.is_empty()) {
        body["spec"] = spec;
    }
    let plural = format!("{}s", kind.to_lowercase());
    let resource = client::core::object::RestMapping::new(group, "v1", kind, plural, false);
    let response = session
        .client
        .create_object(
            &resource,
            None,
            &body,
            &client::params::WriteParams::default(),
        )
        .await;
    response.map_err(|error| session.connection_error(error.into()))
}

async fn list_permissions(session: &CliSession, no_headers: bool) -> Result<()> {
    let spec = json!({"namespace": session.namespace});
    let response = review(session, AUTHORIZATION, "SelfSubjectRulesReview", spec).await?;

    let mut text = String::from(if no_headers {
        ""
    } else {
        "Resources\tNon-Resource URLs\tResource Names\tVerbs\n"
    });
    let rules = ["resourceRules", "nonResourceRules"]
        .into_iter()
        .flat_map(|list| items(&response["status"][list]));
    text.extend(rules.flat_map(rule_rows).map(|row| row + "\n"));
    print_line(tabwriter::align(&text, tabwriter::TABLE).trim_end())
}
