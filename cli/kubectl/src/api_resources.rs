//! `api-resources` and `api-versions`: lists what the API server supports.

use std::io::Write as _;

use clap::Args;

use super::client_config::{CliSession, GlobalArgs};
use super::error::{Result, message};
use super::printers::print_line;
use super::{flag_help, tabwriter};

/// Print the supported API resources
#[derive(Args, Debug)]
pub struct ApiResourcesArgs {
    /// Output format: wide or name
    #[arg(short, long)]
    output: Option<String>,
    /// Filter by API group
    #[arg(long)]
    api_group: Option<String>,
    /// true: only namespaced resources; false: only cluster-scoped ones
    #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    namespaced: Option<bool>,
    /// Filter by supported verbs
    #[arg(long, value_delimiter = ',')]
    verbs: Vec<String>,
    /// Filter by category
    #[arg(long, value_delimiter = ',')]
    categories: Vec<String>,
    /// Sort by name or kind
    #[arg(long)]
    sort_by: Option<String>,
    #[arg(long, help = flag_help::NO_HEADERS)]
    no_headers: bool,
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Print the supported API versions
#[derive(Args, Debug)]
pub struct ApiVersionsArgs {
    #[command(flatten)]
    connection: GlobalArgs,
}

/// Runs `api-resources`.
pub async fn api_resources(arguments: &ApiResourcesArgs) -> Result<()> {
    let session = CliSession::open(&arguments.connection, "kubectl").await?;
    let mut found: Vec<_> = session
        .discovery()
        .await?
        .resources
        .iter()
        .filter(|known| known.preferred && !known.verbs.is_empty())
        .filter(|known| {
            arguments
                .api_group
                .as_ref()
                .is_none_or(|group| *group == known.resource.group)
        })
        .filter(|known| {
            arguments
                .namespaced
                .is_none_or(|namespaced| namespaced == known.resource.namespaced)
        })
        .filter(|known| arguments.verbs.iter().all(|verb| known.supports(verb)))
        .filter(|known| {
            arguments
                .categories
                .iter()
                .all(|category| known.categories.contains(category))
        })
        .collect();
    match arguments.sort_by.as_deref() {
        Some("kind") => found.sort_by_key(|known| known.resource.kind.to_string()),
        Some("name") => found.sort_by_key(|known| known.resource.plural.to_string()),
        Some(_) => return message("--sort-by accepts only name or kind"),
        None => found.sort_by_key(|known| {
            (
                known.resource.group.to_string(),
                known.resource.plural.to_string(),
            )
        }),
    }
    let wide = match arguments.output.as_deref() {
        None => false,
        Some("wide") => true,
        Some("name") => {
            return found
                .iter()
                .try_for_each(|known| print_line(&known.qualified_plural()));
        }
        Some(other) => {
            return message(format!(
                "--output {other} is not available in api-resources"
            ));
        }
    };
    let mut text = String::new();
    if !arguments.no_headers {
        text.push_str("NAME\tSHORTNAMES\tAPIVERSION\tNAMESPACED\tKIND");
        text.push_str(if wide { "\tVERBS\tCATEGORIES\n" } else { "\n" });
    }
    for known in found {
        let resource = &known.resource;
        text.push_str(&format!(
            "{}\t{}\t{}\t{}\t{}",
            resource.plural,
            known.short_names.join(","),
            resource.api_version(),
            resource.namespaced,
            resource.kind
        ));
        if wide {
            text.push_str(&format!(
                "\t{}\t{}",
                known.verbs.join(","),
                known.categories.join(",")
            ));
        }
        text.push('\n');
    }
    std::io::stdout().write_all(tabwriter::align(&text, tabwriter::TABLE).as_bytes())?;
    Ok(())
}

/// Runs `api-versions`.
pub async fn api_versions(arguments: &ApiVersionsArgs) -> Result<()> {
    let session = CliSession::open(&arguments.connection, "kubectl").await?;
    let resources = &session.discovery().await?.resources;
    let mut versions: Vec<String> = resources
        .iter()
        .map(|known| known.resource.api_version())
        .collect();
    versions.sort();
    versions.dedup();
    versions.iter().try_for_each(|version| print_line(version))
}
