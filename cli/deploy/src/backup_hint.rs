//! Tells the user how to turn backups on, when an App gets its first volume in a cluster without
//! them.

use api_typed::app::{App, AppObjects, AppSpec};
use api_typed::backup::EXCLUDE;
use api_typed::object::Object as _;
use client::Client;

use crate::flags::RolloutArgs;
use crate::output::progress;

/// Prints the hint if `written` has a volume that needs backups, and `previous` had none.
pub async fn print(client: &Client, previous: Option<&App>, written: &App, flags: &RolloutArgs) {
    if !has_volume(&written.spec) || previous.is_some_and(|app| has_volume(&app.spec)) {
        return;
    }

    // A user who may not read the record could not turn backups on either.
    if matches!(admin_commands::backup::is_enabled(client).await, Ok(false)) {
        let hint = "This cluster has no scheduled backups, so deleted or damaged data cannot be \
            restored. Turn them on with:\n  orlop backup enable --repository LOCATION";
        progress(flags, hint);
    }
}

fn has_volume(spec: &AppSpec) -> bool {
    // Error ignored: only a hint depends on the result, and the rollout reports an unreadable entry.
    let Ok(objects) = AppObjects::parse(spec) else {
        return false;
    };

    let templates = objects
        .pod_owners()
        .iter()
        .flat_map(|owner| &owner.claim_templates);
    let mut claims = objects.claims().iter().chain(templates);
    claims.any(|claim| claim.annotation(EXCLUDE) != Some("true"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn claims_and_their_templates_count_unless_they_are_excluded() {
        let has = |object: Value| {
            has_volume(&AppSpec {
                objects: vec![object],
                ..AppSpec::default()
            })
        };
        let claim = |metadata: Value| {
            let kind = "PersistentVolumeClaim";
            json!({"apiVersion": "v1", "kind": kind, "metadata": metadata})
        };
        assert!(has(claim(json!({"name": "data"}))));
        assert!(!has(claim(json!({"annotations": {EXCLUDE: "true"}}))));
        assert!(has(json!({"apiVersion": "apps/v1", "kind": "StatefulSet",
                "spec": {"volumeClaimTemplates": [{}]}})));
        assert!(!has(json!({"kind": "Deployment", "spec": {}})));
    }
}
