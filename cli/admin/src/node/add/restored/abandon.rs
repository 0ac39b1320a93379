//! Removes an unfinished restore from its hosts, so that another backup can be restored on them.
//!
//! The cluster itself says whether its restore is unfinished. It cannot answer once its servers are
//! being removed, so a file on the first host records the decision, and that host is removed last.
//! Applications may have written to the restored volumes, so their files are set aside.

use admin_types::data_dir::{ADMIN_KUBECONFIG, DATA_DIR};
use admin_types::leader_records::NAMESPACE;
use admin_types::restored_cluster::UNFINISHED;
use jiff::Timestamp;
use kubectl::error::{Result, message};
use kubectl::report;

use super::Host;
use crate::node::binary::Binary;
use crate::node::host::EXECUTABLE;
use crate::node::host_config::UserConfig;

/// File in the data directory that records the decision. `uninstall.sh` deletes it.
const ABANDONED: &str = "restore-abandoned";
/// Script that prints the name of the ConfigMap `$4` in the namespace `$3`, if it exists.
const GET_CONFIG_MAP: &str = r#"exec "$1" get configmap "$4" --namespace "$3" --kubeconfig "$2" \
    --ignore-not-found --output name --request-timeout 30s"#;

/// Returns whether the restore on the `first` host must be removed: because the user has chosen
/// another backup, or because an interrupted command has begun to remove it.
///
/// # Errors
/// When the backup changes, but the restore has finished or its cluster does not answer.
pub(super) async fn is_needed(first: &mut Host<'_>, changes_backup: bool) -> Result<bool> {
    let destination = &first.addition.arguments.destination;
    let shell = &mut first.addition.shell;
    let record = shell
        .run(r#"test -e "$1/$2""#, &[DATA_DIR, ABANDONED])
        .await?;
    let has_begun = record.is_success;
    if !changes_backup && !has_begun {
        return Ok(false);
    }

    let kubeconfig = format!("{DATA_DIR}/{ADMIN_KUBECONFIG}");
    let arguments = [EXECUTABLE, kubeconfig.as_str(), NAMESPACE, UNFINISHED];
    let output = shell.run(GET_CONFIG_MAP, &arguments).await?;
    if output.is_success && !output.text.contains(UNFINISHED) {
        return message(format!(
            "the restore on {destination} has finished, so its data may be newer than the backup; \
             use `orlop backup restore-data`, or name only hosts without Orlop"
        ));
    }
    if !output.is_success && !has_begun {
        return message(format!(
            "cannot change the backup, because the cluster on {destination} does not say whether \
             its restore has finished; start the unit orlop-server on its servers, and repeat the \
             command:\n{}",
            output.text
        ));
    }
    Ok(true)
}

/// Uninstalls Orlop from the hosts that have it, and sets their volumes aside.
pub(super) async fn uninstall(hosts: &mut [Host<'_>]) -> Result<()> {
    // Check first that each host can be installed again.
    let mut installed = Vec::new();
    for Host { addition, .. } in hosts {
        if addition.plan.is_installed {
            Binary::read(
                addition.arguments.binary.as_deref(),
                addition.facts.get("machine"),
            )?;
            let config = UserConfig::parse(&addition.facts.file("config"))?.text;
            installed.push((addition, config));
        }
    }
    if let Some((first, _)) = installed.first_mut() {
        let script = r#"touch "$1/$2" && sync "$1""#;
        first
            .shell
            .check("abandon the restore", script, &[DATA_DIR, ABANDONED])
            .await?;
    }

    let folder = format!("abandoned-{}", Timestamp::now().as_second());
    for (addition, config) in installed.into_iter().rev() {
        report!(
            "removing the unfinished restore from {}",
            addition.arguments.destination
        );
        let role = addition.plan.role;
        let script = include_str!("../../scripts/uninstall.sh");
        let arguments = [
            role.name(),
            role.data_dir(),
            config.as_str(),
            folder.as_str(),
        ];
        let output = addition
            .shell
            .check("uninstall orlop", script, &arguments)
            .await?;
        for line in output.lines().filter(|line| line.contains(&folder)) {
            report!("{line}; it has the volumes of that restore, and stays until you delete it");
        }
    }
    Ok(())
}
