//! Lets the user confirm what a project takes beyond its own: files from outside its directory, and access to nodes.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use api::component::pod_security::policy::SecurityLevel;
use kubectl::confirmation;
use kubectl::report;
use serde_json::Value;

use crate::draft::Deployment;
use crate::pod_security;

/// Returns what the objects need beyond the Pod Security level `baseline`, if the deployment may allow that.
///
/// # Errors
/// If the level is an administrator's choice, and the server would refuse pods that do not run yet.
fn privileges(deployment: &Deployment<'_>, objects: &[Value]) -> Result<BTreeSet<String>> {
    let Deployment { target, state, .. } = deployment;
    let needs = state.pod_security.needs(objects);
    if state.pod_security.is_managed {
        return Ok(needs);
    }

    let running =
        state.running.as_ref().map(|spec| state.pod_security.needs(&spec.objects)).unwrap_or_default();
    if let Some(need) = needs.difference(&running).next() {
        let namespace = &target.namespace;
        bail!(
            "{need}; the namespace {namespace} forbids that, so remove it, or {}",
            pod_security::advice(namespace)
        );
    }
    Ok(BTreeSet::new())
}

/// Gets a confirmation for what no earlier deployment was allowed, and adds it to the record. This must precede the first
/// upload. A dry run only checks.
pub async fn confirm(deployment: &mut Deployment<'_>, objects: &[Value]) -> Result<()> {
    let privileges = privileges(deployment, objects)?;
    let Deployment { target, state, record, directory, flags, watcher, .. } = deployment;
    if flags.dry_run {
        return Ok(());
    }

    let must_raise = !privileges.is_empty() && state.pod_security.enforced.level == SecurityLevel::Baseline;
    let files = watcher.unnamed_outside(directory).into_iter();
    let files = files.map(|path| format!("the project reads {path}, which is outside its directory"));
    let causes: Vec<String> =
        files.chain(privileges).filter(|cause| !record.allowed.contains(cause)).collect();
    if causes.is_empty() && !must_raise {
        return Ok(());
    }

    causes.iter().for_each(|cause| report!("warning: {cause}"));
    if must_raise {
        report!(
            "warning: the namespace {} gets the Pod Security level privileged, so its pods can become root on nodes",
            target.namespace
        );
    }
    if !flags.consent.yes {
        confirmation::confirm("Allow this?", &format!("app/{} was not changed", target.name)).await?;
    }

    record.allowed.extend(causes);
    state.pod_security.must_raise = must_raise;
    Ok(())
}
