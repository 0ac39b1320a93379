//! Makes a Compose project with one service of a directory that has only a Dockerfile.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use clap::Args;
use compose_model::{Files, Options, Project};
use image_commands::build::Dockerfile;
use serde_json::json;

/// Name of the service.
const SERVICE: &str = "web";
/// Name of the Compose file in messages.
const FILE: &str = "command line";

/// Flags for a directory with only a Dockerfile.
#[derive(Args, Clone, Debug, Default)]
pub struct ServiceArgs {
    /// With only a Dockerfile: the port that gets the requests for --host (default: the port of
    /// EXPOSE), or with PUBLIC, a port to publish on the nodes; can be repeated. Later deployments
    /// keep the ports, until --port is given again
    #[arg(long = "port", value_name = "[PUBLIC:]PORT")]
    pub ports: Vec<String>,
    /// With only a Dockerfile: a variable in addition to .env or --env-file, as NAME=VALUE, or NAME
    /// for its value in the environment; can be repeated
    #[arg(short, long = "env", value_name = "VARIABLE")]
    pub env: Vec<String>,
}

/// Files with one more, which has this path and content.
struct WithFile<'a>(&'a dyn Files, PathBuf, String);

impl Files for WithFile<'_> {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        if path == self.1 {
            Ok(self.2.clone().into_bytes())
        } else {
            self.0.read(path)
        }
    }

    fn is_file(&self, path: &Path) -> bool {
        path == self.1 || self.0.is_file(path)
    }
}

// === impl ServiceArgs ===

impl ServiceArgs {
    /// Returns whether no flag is given.
    pub fn is_empty(&self) -> bool {
        self.ports.is_empty() && self.env.is_empty()
    }

    /// Returns the names of the variables.
    pub fn variable_names(&self) -> BTreeSet<String> {
        self.env
            .iter()
            .filter_map(|flag| flag.split('=').next())
            .map(str::to_owned)
            .collect()
    }

    /// Returns the project for the current directory of `options`. `ports` has the values of
    /// `--port`.
    pub fn project(
        &self,
        name: &str,
        ports: &[String],
        options: &Options,
        files: &dyn Files,
    ) -> Result<Project> {
        let directory = &options.current_directory;
        let mut environment = BTreeMap::new();
        for flag in &self.env {
            let inherited = || Some((flag.as_str(), options.environment.get(flag)?.as_str()));
            let variable = flag.split_once('=').or_else(inherited);
            let (name, value) =
                variable.with_context(|| format!("--env {flag}: the variable is not set"))?;
            environment.insert(name, value.replace('$', "$$"));
        }

        let text = |path: &Path| path.to_string_lossy().replace('$', "$$");
        let mut env_files: Vec<_> = options
            .env_files
            .iter()
            .map(|path| json!(text(path)))
            .collect();
        if env_files.is_empty() {
            env_files.push(json!({"path": ".env", "required": false}));
        }

        let dockerfile =
            Dockerfile::find(directory).map_or_else(|| "Dockerfile".to_owned(), |path| text(&path));
        let (published, exposed): (Vec<_>, Vec<_>) =
            ports.iter().partition(|port| port.contains(':'));
        let mut service = json!({
            "build": {"context": ".", "dockerfile": dockerfile},
            "restart": "always",
            "environment": environment,
            "env_file": env_files,
            "ports": published,
            "expose": exposed,
        });
        if let Some(port) = exposed.first().and_then(|port| port.parse::<u16>().ok()) {
            service["x-orlop"] = json!({"port": port});
        }

        let files = WithFile(
            files,
            directory.join(FILE),
            json!({"services": {SERVICE: service}}).to_string(),
        );
        let options = Options {
            files: vec![files.1.clone()],
            project_name: Some(name.to_owned()),
            ..options.clone()
        };
        Ok(compose_model::load(&options, &files)?)
    }
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use super::*;
    use crate::test_arguments::parse;

    #[test]
    fn flags_and_dotenv_become_a_service_that_keeps_running() {
        let files = BTreeMap::from([
            ("/shop/.env".into(), "A=file\nB=file".to_owned()),
            ("/other".into(), "D=1".into()),
        ]);
        let environment = BTreeMap::from([("C".to_owned(), "shell".to_owned())]);
        let options = Options {
            current_directory: "/shop".into(),
            environment,
            ..Options::default()
        };
        let flags: ServiceArgs = parse("--port 8000 --port 53:5353/udp --env B=$A -e C");
        let service = |options| {
            let project = flags
                .project("shop", &flags.ports, options, &files)
                .unwrap();
            assert!(compose_core::requirements(&project, &crate::test_arguments::shop()).is_ok());
            project.services[SERVICE].source.to_json()
        };
        let found = service(&options);
        assert_eq!(
            found["environment"],
            json!({"A": "file", "B": "$A", "C": "shell"})
        );
        assert_eq!(
            (&found["restart"], &found["x-orlop"]["port"]),
            (&json!("always"), &json!(8000))
        );
        assert_eq!(found["ports"][0]["published"], "53");
        let other = Options {
            env_files: vec!["/other".into()],
            ..options.clone()
        };
        assert_eq!(
            service(&other)["environment"],
            json!({"B": "$A", "C": "shell", "D": "1"})
        );
        assert!(
            parse::<ServiceArgs>("-e UNSET")
                .project("shop", &[], &options, &files)
                .is_err()
        );
    }
}
