//! `orlop compose config`: prints the project as the loader understands it.

use clap::Args;
use compose_model::Project;
use image_commands::command_error;
use kubectl::error::Result;
use kubectl::printers::print_line;

use crate::project::ProjectArgs;

/// Print the project after interpolation and merging
#[derive(Args, Debug)]
pub struct ConfigArgs {
    /// Print only these services and their dependencies
    #[arg(value_name = "SERVICE")]
    selected: Vec<String>,
    /// Output format
    #[arg(long, value_name = "FORMAT", default_value = "yaml", value_parser = ["yaml", "json"])]
    format: String,
    /// Print only the names of the services
    #[arg(long, conflicts_with = "volumes")]
    services: bool,
    /// Print only the names of the volumes
    #[arg(long)]
    volumes: bool,
    /// Print nothing; only check the files
    #[arg(short, long)]
    quiet: bool,
}

/// Runs `orlop compose config`.
pub fn run(arguments: &ConfigArgs, project: &ProjectArgs) -> Result<()> {
    let project = project.load(&arguments.selected).map_err(command_error)?;
    arguments.text(&project).lines().try_for_each(print_line)
}

// === impl ConfigArgs ===

impl ConfigArgs {
    fn text(&self, project: &Project) -> String {
        if self.quiet {
            String::new()
        } else if self.services {
            Vec::from_iter(project.services.keys().cloned()).join("\n")
        } else if self.volumes {
            Vec::from_iter(project.volumes.keys().cloned()).join("\n")
        } else if self.format == "json" {
            project.to_json()
        } else {
            project.to_yaml()
        }
    }
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::test_arguments::parse;

    #[test]
    fn flags_select_the_files_and_the_output() {
        let compose = "services: {web: {image: $IMAGE, volumes: ['data:/d']}}\nvolumes: {data: {}}";
        let files = BTreeMap::from([
            ("/a/compose.yaml".into(), compose.to_owned()),
            ("/b".into(), "IMAGE=b".into()),
        ]);
        let options = parse::<ProjectArgs>("--file /a/compose.yaml --env-file /b")
            .options(None)
            .unwrap();
        let project = compose_model::load(&options, &files).unwrap();
        let text = |flags| parse::<ConfigArgs>(flags).text(&project);
        assert_eq!(
            [text("--services"), text("--volumes"), text("--quiet")],
            ["web", "data", ""]
        );
        assert!(text("").contains("image: b") && text("--format json").starts_with('{'));
    }
}
