//! StorageVersionMigration: stores all objects of a resource again, in its current version.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names::new(
        "storagemigration.k8s.io",
        "StorageVersionMigration",
        "storageversionmigrations",
    ),
    requires_resource_version: true,
    subresources: &[STATUS_ONLY],
    no_controller: true,
    generation: Generation::Absent,
    columns,
    ..Kind::CLUSTER
};

fn columns(object: &Value, _: Timestamp) -> Vec<Column> {
    let resource = &object["spec"]["resource"];
    let resource = format!(
        "{}.{}",
        text(&resource["resource"]),
        text(&resource["group"])
    );
    let reached = items(&object["status"]["conditions"])
        .iter()
        .filter(|condition| condition["status"] == "True");
    let state = reached
        .map(|condition| text(&condition["type"]))
        .rfind(|state| matches!(*state, "Running" | "Failed" | "Succeeded"));
    vec![
        Column::name(object),
        Column::text("Resource", resource.trim_end_matches('.').into()),
        Column::text("Status", state.unwrap_or("Unknown").into()),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::testing::*;

    #[test]
    fn row_has_the_last_state() {
        check_row(
            &KIND,
            json!({"spec": {"resource": {"resource": "pods"}}}),
            "it | pods | Unknown",
        );
        let conditions = json!([{"type": "Succeeded", "status": "True"}, {"type": "Running", "status": "False"}]);
        let migration = json!({"spec": {"resource": {"resource": "jobs", "group": "batch"}}, "status": {"conditions": conditions}});
        check_row(&KIND, migration, "it | jobs.batch | Succeeded");
    }
}
