//! `orlop compose convert`: prints the project as plain manifests. It needs no cluster.

use clap::Args;
use compose_core::{Inputs, LocalPath, Options, object_name};
use compose_model::Project;
use image_commands::command_error;
use kubectl::client_config::GlobalArgs;
use kubectl::error::Result;
use kubectl::printers::print_line;

use crate::flags::HostArgs;
use crate::from_compose::{local_path, read_secret, refusal};
use crate::project::{ProjectArgs, print_warnings};

/// Print the project as Kubernetes manifests, with the data of its Secrets
#[derive(Args, Debug)]
pub struct ConvertArgs {
    #[command(flatten)]
    hosts: HostArgs,
}

/// Runs `orlop compose convert`.
pub fn run(arguments: &ConvertArgs, project: &ProjectArgs, connection: &GlobalArgs) -> Result<()> {
    let text = project
        .load(&[])
        .and_then(|project| arguments.manifests(&project, connection.namespace.as_deref()));
    text.map_err(command_error)?
        .lines()
        .try_for_each(print_line)
}

// === impl ConvertArgs ===

impl ConvertArgs {
    fn manifests(&self, project: &Project, namespace: Option<&str>) -> anyhow::Result<String> {
        let name = object_name(&project.name);
        let options = Options {
            namespace: namespace.unwrap_or(&name).to_owned(),
            name,
            hosts: self
                .hosts
                .hosts
                .iter()
                .map(|host| host.parse())
                .collect::<Result<_, _>>()?,
            issuer: self.hosts.issuer.clone(),
            plain: true,
        };
        let required = compose_core::requirements(project, &options).map_err(refusal)?;
        let mut inputs = Inputs::default();
        inputs.files.extend(
            required
                .files
                .iter()
                .map(|path| (path.clone(), read_secret(path))),
        );
        for mount in required.mounts {
            let local = local_path(&mount.path)?;
            if matches!(local, LocalPath::File(_)) {
                inputs
                    .files
                    .insert(mount.path.clone(), read_secret(&mount.path));
            }
            inputs.paths.insert(mount.path, local);
        }
        let translation = compose_core::translate(project, &options, &inputs).map_err(refusal)?;
        print_warnings(&translation.warnings);
        Ok(
            Vec::from_iter(translation.manifests().iter().map(kubectl::yaml::to_string))
                .join("---\n"),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_arguments::parse;

    #[test]
    fn manifests_have_the_hosts_and_the_mounted_files() {
        let dir = tempfile::tempdir().unwrap();
        let compose = "name: shop\nservices: {web: {image: a, restart: always, expose: [80], volumes: ['./c:/c:ro']}}";
        std::fs::write(dir.path().join("compose.yaml"), compose).unwrap();
        std::fs::write(dir.path().join("c"), "abc").unwrap();
        let project = ProjectArgs {
            files: vec![dir.path().join("compose.yaml")],
            ..Default::default()
        };
        let text = parse::<ConvertArgs>("--host a.org")
            .manifests(&project.load(&[]).unwrap(), None)
            .unwrap();
        let objects = kubectl::yaml::parse(text.as_bytes()).unwrap();
        let kinds = Vec::from_iter(objects.iter().filter_map(|object| object["kind"].as_str()));
        assert!(
            ["Secret", "Deployment", "Service", "Ingress"]
                .iter()
                .all(|kind| kinds.contains(kind)),
            "{kinds:?}"
        );
        assert!(text.contains("YWJj"), "{text}");
    }
}
