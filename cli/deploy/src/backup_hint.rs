//! Tells the user how to turn backups on, when an App gets its first volume in a cluster without them.

use api::json::fields::items;
use api_typed::app::{App, AppSpec, ObjectId};
use api_typed::backup::EXCLUDE;
use client::Client;
use serde_json::Value;

use crate::flags::RolloutArgs;
use crate::output::progress;

/// Prints the hint if `written` has a volume that needs backups, and `previous` had none.
pub async fn print(client: &Client, previous: Option<&App>, written: &App, flags: &RolloutArgs) {
    if !has_volume(&written.spec) || previous.is_some_and(|app| has_volume(&app.spec)) {
        return;
    }

    // A user who may not read the record could not turn backups on either.
    if matches!(admin_commands::backup::is_enabled(client).await, Ok(false)) {
        let hint = "This cluster has no scheduled backups, so deleted or damaged data cannot be restored. Turn them on with:\n  \
             orlop backup enable --repository LOCATION";
        progress(flags, hint);
    }
}

fn has_volume(spec: &AppSpec) -> bool {
    let claims = spec
        .objects
        .iter()
        .filter(|object| ObjectId::of(object).is_claim());
    let templates = spec
        .objects
        .iter()
        .flat_map(|object| items(&object["spec"]["volumeClaimTemplates"]));
    claims
        .chain(templates)
        .any(|claim: &Value| claim["metadata"]["annotations"][EXCLUDE] != "true")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn claims_and_their_templates_count_unless_they_are_excluded() {
        let has = |object: Value| {
            has_volume(&AppSpec {
                objects: vec![object],
                ..AppSpec::default()
            })
        };
        let claim = |metadata: Value| json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata});
        assert!(has(claim(json!({"name": "data"}))));
        assert!(!has(claim(json!({"annotations": {EXCLUDE: "true"}}))));
        assert!(has(
            json!({"kind": "StatefulSet", "spec": {"volumeClaimTemplates": [{}]}})
        ));
        assert!(!has(json!({"kind": "Deployment", "spec": {}})));
    }
}
