//! Lets the user confirm what a project takes beyond its own: files from outside its directory, and
//! access to nodes.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use api::component::pod_security::policy::SecurityLevel;
use kubectl::confirmation;
use kubectl::report;
use serde_json::Value;

use crate::draft::Deployment;
use crate::pod_security;

/// Maximum number of remembered confirmations. Each checkout has other paths, so CI jobs can add
/// some with each run.
const MAX_REMEMBERED: usize = 200;

/// Returns what the objects need beyond the Pod Security level `baseline`, and the running objects
/// do not have.
///
/// # Errors
/// If the namespace forbids that, and its level is an administrator's choice.
fn added_privileges(deployment: &Deployment<'_>, objects: &[Value]) -> Result<BTreeSet<String>> {
    let Deployment { target, state, .. } = deployment;
    let security = &state.pod_security;
    let needs = security.needs(objects);
    // The App can have pods that this level refuses, if its author could not read the namespace.
    if security.is_managed && security.enforced.level == SecurityLevel::Baseline {
        return Ok(needs);
    }

    let running = state
        .running
        .as_ref()
        .map(|spec| security.needs(&spec.objects))
        .unwrap_or_default();
    let added = &needs - &running;
    let is_forbidden = !security.is_managed && security.enforced.level != SecurityLevel::Privileged;
    if is_forbidden && let Some(need) = added.first() {
        let namespace = &target.namespace;
        bail!(
            "{need}; the namespace {namespace} forbids that, so remove it, or {}",
            pod_security::advice(namespace)
        );
    }
    Ok(added)
}

/// Gets a confirmation for what no earlier deployment was allowed, and adds it to the record. This
/// must precede the first upload. A dry run only checks.
pub async fn confirm(deployment: &mut Deployment<'_>, objects: &[Value]) -> Result<()> {
    let privileges = added_privileges(deployment, objects)?;
    let Deployment {
        target,
        state,
        record,
        directory,
        flags,
        watcher,
        ..
    } = deployment;
    if flags.dry_run {
        return Ok(());
    }

    let must_raise =
        !privileges.is_empty() && state.pod_security.enforced.level == SecurityLevel::Baseline;
    let files = watcher.unnamed_outside(directory).into_iter();
    let files =
        files.map(|path| format!("the project reads {path}, which is outside its directory"));
    let running = state
        .running
        .as_ref()
        .map_or(&[][..], |spec| spec.objects.as_slice());
    let grants = &pod_security::level_grants(objects) - &pod_security::level_grants(running);
    let needed: BTreeSet<String> = files.chain(privileges).chain(grants).collect();
    let causes = &needed - &record.allowed;
    if causes.is_empty() && !must_raise {
        return Ok(());
    }

    for cause in &causes {
        report!("warning: {cause}");
    }
    if must_raise {
        report!(
            "warning: the namespace {} gets the Pod Security level privileged, so its pods can become root on nodes",
            target.namespace
        );
    }
    if !flags.consent.yes {
        confirmation::confirm(
            "Allow this?",
            &format!("app/{} was not changed", target.name),
        )
        .await?;
    }

    if record.allowed.len() >= MAX_REMEMBERED {
        record.allowed.clear();
    }
    record.allowed.extend(needed);
    state.pod_security.must_raise = must_raise;
    Ok(())
}
