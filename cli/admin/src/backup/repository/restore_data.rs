//! `orlop backup restore-data`: gives claims or an App the data of a backup.

use admin_types::restore::RestoreLock;
use api::names::is_dns1123_subdomain;
use backup::Restore;
use backup_core::data_request::DataRequest;
use clap::Args;
use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolumeClaim};
use kubectl::client_config::CliSession;
use kubectl::error::Result;

use super::{CommonRestoreArgs, objects_for};
use crate::local_error;

/// Resource of Apps.
const APPS: &str = "apps";

/// Arguments of `orlop backup restore-data`.
#[derive(Args, Clone, Debug)]
#[command(mut_arg("overwrite", |arg| arg.hide(true)))]
#[command(mut_arg("adopt", |arg| arg.hide(true).conflicts_with("targets")))]
pub struct RestoreDataArgs {
    /// Claims, as pvc/NAME, or one App, as app/NAME. Their pods stop only after the data has been written
    #[arg(required = true, value_name = "TYPE/NAME")]
    targets: Vec<String>,
    /// Claim that gets the data of the named one. It is created if it is missing
    #[arg(long, value_name = "NAME")]
    to_claim: Option<String>,
    /// Namespace that gets the data. An App that is missing there is copied, without its hostnames and published ports
    #[arg(long, value_name = "NAMESPACE")]
    to_namespace: Option<String>,
    #[command(flatten)]
    pub(in crate::backup) common: CommonRestoreArgs,
}

/// Runs `orlop backup restore-data`.
pub async fn run(arguments: &RestoreDataArgs) -> Result<()> {
    let namespace = CliSession::open(&arguments.common.connection, "orlop")
        .await?
        .namespace
        .clone();
    let request = arguments.request(&namespace).map_err(local_error)?;
    let common = CommonRestoreArgs {
        overwrite: true,
        ..arguments.common.continuing(&request.to_namespace).await?
    };

    let is_default = common.backup.is_none();
    let work = move |restore: &Restore| {
        backup::restore_data(
            restore,
            &objects_for(restore, &request.namespace)?,
            &request,
            is_default,
        )
    };
    common.run(Some(namespace), work).await
}

// === impl RestoreDataArgs ===

impl RestoreDataArgs {
    fn request(&self, namespace: &str) -> anyhow::Result<DataRequest> {
        let mut request = DataRequest {
            namespace: namespace.to_owned(),
            to_namespace: self.to_namespace.as_deref().unwrap_or(namespace).to_owned(),
            to_claim: self.to_claim.clone(),
            ..DataRequest::default()
        };
        for target in &self.targets {
            match target.split_once('/') {
                Some((
                    "pvc" | "persistentvolumeclaim" | PersistentVolumeClaim::URL_PATH_SEGMENT,
                    name,
                )) => {
                    request.claims.insert(name.to_owned());
                }
                Some(("app" | APPS, name)) if self.targets.len() == 1 => {
                    request.app = Some(name.to_owned())
                }
                _ => {
                    anyhow::bail!(
                        "cannot restore {target}; name claims as pvc/NAME, or one App as app/NAME"
                    )
                }
            }
        }

        if let Some(name) = &self.to_claim {
            anyhow::ensure!(
                request.claims.len() == 1,
                "--to-claim needs exactly one pvc/NAME"
            );
            anyhow::ensure!(
                is_dns1123_subdomain(name),
                "--to-claim: {name:?} is not a valid name of a claim"
            );
        }
        Ok(request)
    }
}

// === impl CommonRestoreArgs ===

impl CommonRestoreArgs {
    /// Returns these arguments with the backup of an unfinished restore in a namespace as the default. A backup that was
    /// made since has the data that the user wants to replace.
    pub(super) async fn continuing(&self, namespace: &str) -> Result<Self> {
        let session = CliSession::open(&self.connection, "orlop").await?;
        let stored = session.client.get_opt::<Namespace>(None, namespace).await?;
        let unfinished = RestoreLock::of(&serde_json::json!(stored)).map(|lock| lock.backup);
        Ok(Self {
            backup: self
                .backup
                .clone()
                .or(unfinished.filter(|id| !id.is_empty())),
            ..self.clone()
        })
    }
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;

    use super::*;

    /// Returns the command that continues the restore of a command line, or the error.
    fn continued(line: &str) -> String {
        let command =
            RestoreDataArgs::augment_args(clap::Command::new("test").no_binary_name(true));
        let line = format!("{line} --repository /backups --key-file key");
        let arguments =
            RestoreDataArgs::from_arg_matches(&command.get_matches_from(line.split(' '))).unwrap();
        arguments
            .request("shop")
            .map_or_else(|error| error.to_string(), |it| it.command()[2..].join(" "))
    }

    #[test]
    fn targets_are_claims_or_one_app() {
        assert_eq!(continued("pvc/b pvc/a"), "pvc/a pvc/b -n shop");
        assert_eq!(
            continued("pvc/a --to-claim b"),
            "pvc/a -n shop --to-claim=b"
        );
        assert_eq!(
            continued("app/web --to-namespace test"),
            "app/web -n shop --to-namespace=test"
        );
        assert!(continued("app/web pvc/a").contains("one App"));
        assert!(continued("app/web --to-claim b").contains("exactly one"));
    }
}
