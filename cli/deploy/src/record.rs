//! State that a deployment stores on its App for the next one, which may run on another computer.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result};
use api_typed::app::App;
use api_typed::object::Object as _;
use client::core::writes::PatchType;
use client::params::Patch;
use compose_core::HostOption;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kubectl::report;
use kubectl::rollout::variables::key_name;
use oci::ContainerConfig;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::cluster::{Target, unless_forbidden};
use crate::flags::RolloutArgs;
use crate::origin::Origin;

/// Annotation of an App with its [`Record`]. It is no part of a revision. The Secret [`key_name`]
/// has a copy, for the time after `compose down`.
pub const ANNOTATION: &str = "app.orlop.dev/last-deployment";

/// Flags of earlier deployments, and what they have read from registries.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Record {
    /// `--host`.
    pub hosts: Vec<String>,
    /// `--issuer`.
    pub issuer: Option<String>,
    /// `--port`.
    pub ports: Vec<String>,
    /// Names of the variables of `--env`. Their values are secret, and are not kept.
    pub variables: BTreeSet<String>,
    /// Configurations of images, by their digests.
    pub configs: BTreeMap<String, ContainerConfig>,
    /// When the tags of images were resolved, if their pull policy has a period.
    pub resolved: BTreeMap<String, Timestamp>,
    /// Images that `compose pull` has pinned for the next deployment, by their references.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub pulled: BTreeMap<String, String>,
    /// Files from outside the project and privileges that a user has confirmed, as the lines of the
    /// question.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub allowed: BTreeSet<String>,
    /// Fingerprints of the deployed project directories, by the names of their claims.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub directories: BTreeMap<String, String>,
    /// Where the project was, and how it was loaded.
    pub origin: Option<Origin>,
    /// User, computer and directory of the deployment.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub deployer: String,
}

/// Replaces or removes the copy of the record. A failure is only a warning, because the command has
/// done its work.
pub async fn store_copy(target: &Target, record: Option<&Record>) {
    let without_images = |record: &Record| Record {
        configs: BTreeMap::new(),
        resolved: BTreeMap::new(),
        ..record.clone()
    };
    let text = record.map(|record| json!(without_images(record)).to_string());
    let patch = Patch::new(
        PatchType::Merge,
        json!({"metadata": {"annotations": {ANNOTATION: text}}}),
    );

    let name = key_name(&target.name);
    if let Err(error) = target
        .client
        .patch::<Secret>(Some(&target.namespace), &name, &patch)
        .await
        && !error.is_not_found()
    {
        report!(
            "warning: cannot update the Secret {name}, which remembers the project after `compose down`: {error}"
        );
    }
}

// === impl Record ===

impl Record {
    /// Returns the record of an App.
    pub fn of(app: Option<&App>) -> Result<Self> {
        let Some(text) = app.and_then(|app| app.annotation(ANNOTATION)) else {
            return Ok(Self::default());
        };
        serde_json::from_str(text).with_context(|| {
            format!("the annotation {ANNOTATION} of the App is invalid; remove it, and give --host again")
        })
    }

    /// Returns the record of the last deployment, from the App or else from its copy.
    pub async fn last(target: &Target, app: Option<&App>) -> Result<Self> {
        if app.is_some() {
            return Self::of(app);
        }

        let name = key_name(&target.name);
        let secret = unless_forbidden(
            target
                .client
                .get_opt::<Secret>(Some(&target.namespace), &name)
                .await,
        );
        let secret = secret
            .with_context(|| format!("cannot read the Secret {name}"))?
            .flatten();
        let text = secret
            .as_ref()
            .and_then(|secret| secret.annotation(ANNOTATION));
        serde_json::from_str(text.unwrap_or("{}")).with_context(|| {
            format!("the annotation {ANNOTATION} of the Secret {name} is invalid; remove it")
        })
    }

    /// Replaces what flags give. Returns a warning for each setting that the application loses by
    /// that.
    pub fn update(
        &mut self,
        flags: &RolloutArgs,
        ports: &[String],
        variables: BTreeSet<String>,
    ) -> Vec<String> {
        let mut warnings = Vec::new();
        if flags.no_host {
            self.hosts.clear();
            self.issuer = None;
        }
        if !flags.hosts.hosts.is_empty() {
            let name = |flag: &String| {
                flag.rsplit('=')
                    .next()
                    .unwrap_or_default()
                    .to_ascii_lowercase()
            };
            for host in self
                .hosts
                .iter()
                .filter(|old| flags.hosts.hosts.iter().all(|new| name(new) != name(old)))
            {
                warnings.push(format!(
                    "the host {} is removed; to keep it, add --host {host}",
                    name(host)
                ));
            }
            self.hosts.clone_from(&flags.hosts.hosts);
        }

        self.issuer = flags.hosts.issuer.clone().or(self.issuer.take());
        if !ports.is_empty() {
            self.ports = ports.to_vec();
        }

        for name in self.variables.difference(&variables) {
            warnings.push(format!(
                "the last deployment had --env {name}, and this one does not; .env can keep it"
            ));
        }
        self.variables = variables;
        warnings
    }

    /// Returns the parsed hosts.
    pub fn host_options(&self) -> Result<Vec<HostOption>> {
        Ok(self
            .hosts
            .iter()
            .map(|host| host.parse())
            .collect::<Result<_, _>>()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_arguments::parse;

    #[test]
    fn null_in_a_stored_configuration_is_empty() {
        let config = r#"{"ExposedPorts":null,"Volumes":null,"Shell":null,"Cmd":["a"],
            "Healthcheck":{"Test":null,"Interval":5,"Timeout":0,"StartPeriod":0,"Retries":0}}"#;
        let record: Record =
            serde_json::from_str(&format!(r#"{{"configs":{{"a":{config}}}}}"#)).unwrap();

        let stored = serde_json::to_string(&record.configs["a"]).unwrap();
        assert_eq!(stored, r#"{"Cmd":["a"],"Healthcheck":{"Interval":5}}"#);
    }

    #[test]
    fn flags_are_kept_until_they_are_replaced() {
        let mut record = Record::default();
        let mut deploy = |line: &str, ports: &[String], variables: &[&str]| {
            let variables = variables.iter().map(|name| (*name).to_owned()).collect();
            let warnings = record.update(&parse(line), ports, variables).join("; ");
            (
                format!("{:?} {:?} {:?}", record.hosts, record.issuer, record.ports),
                warnings,
            )
        };
        let first = deploy("--host a.org --issuer none", &["80".into()], &["KEY"]);
        assert_eq!(
            first,
            (r#"["a.org"] Some("none") ["80"]"#.into(), String::new())
        );
        let second = deploy("", &[], &[]);
        assert!(
            second.0 == first.0 && second.1.contains("--env KEY"),
            "{second:?}"
        );
        assert_eq!(deploy("--host web=a.org --host b.org", &[], &[]).1, "");
        assert_eq!(
            deploy("--host b.org", &[], &[]).1,
            "the host a.org is removed; to keep it, add --host web=a.org"
        );
        assert_eq!(deploy("--no-host", &[], &[]).0, r#"[] None ["80"]"#);
    }
}
