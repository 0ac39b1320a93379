//! Namespace: scope for the names of other objects.

use crate::kinds::prelude::*;

pub const KIND: Kind = Kind {
    names: Names {
        short: &["ns"],
        ..Names::new("", "Namespace", "namespaces")
    },
    verbs: &[
        ResourceVerb::Create,
        ResourceVerb::Delete,
        ResourceVerb::Get,
        ResourceVerb::List,
        ResourceVerb::Patch,
        ResourceVerb::Update,
        ResourceVerb::Watch,
    ],
    subresources: &[FINALIZE, STATUS],
    set_defaults,
    prepare_for_create,
    prepare_for_update: copy_finalizers,
    check_name: names::dns1123_label,
    generation: Generation::Absent,
    columns,
    selectable_fields: &[SelectableField::new("status.phase")],
    access: Access::VIEW,
    deletion: Deletion::NamespaceContent,
    ..Kind::CLUSTER
};

/// `finalize`: only `spec.finalizers` changes.
const FINALIZE: Subresource = Subresource {
    verbs: &[ResourceVerb::Update],
    action: Action::Finalize,
    prepare_for_update: restore_except_finalizers,
    ..Subresource::part("finalize")
};

fn prepare_for_create(namespace: &mut JsonObject, _: &CreateContext<'_>) {
    namespace.insert("status".to_owned(), json!({"phase": "Active"}));
    let metadata = object_in(namespace, "metadata");
    if let Some(name) = metadata.get("name").cloned() {
        object_in(metadata, "labels").insert("kubernetes.io/metadata.name".to_owned(), name);
    }
    let finalizers = object_in(namespace, "spec")
        .entry("finalizers")
        .or_insert_with(|| json!([]));
    if let Value::Array(list) = finalizers
        && !list.iter().any(|finalizer| finalizer == "kubernetes")
    {
        list.push("kubernetes".into());
    }
}

fn copy_finalizers(namespace: &mut JsonObject, from: &JsonObject) {
    let spec = from
        .get("spec")
        .and_then(Value::as_object)
        .cloned()
        .unwrap_or_default();
    restore_field(object_in(namespace, "spec"), &spec, "finalizers");
}

fn restore_except_finalizers(new: &mut Value, old: &Value, _: &str) {
    let requested = std::mem::replace(new, old.clone());
    if let (Value::Object(namespace), Value::Object(requested)) = (new, &requested) {
        copy_finalizers(namespace, requested);
    }
}

fn set_defaults(map: &mut JsonObject) {
    let Some(metadata) = child(map, "metadata") else {
        return;
    };
    let name = text_in(metadata, "name").to_owned();
    if !name.is_empty()
        && let Some(labels) = child(metadata, "labels")
    {
        // Selectors of webhooks and policies trust this label, so clients cannot choose its value.
        labels.insert("kubernetes.io/metadata.name".to_owned(), name.into());
    }
}

fn columns(object: &Value, now: Timestamp) -> Vec<Column> {
    Column::text("Status", text(&object["status"]["phase"]).into())
        .between_name_and_age(object, now)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::testing::*;

    #[test]
    fn new_namespace_is_active() {
        let namespace = created(&KIND, json!({"metadata": {"name": "a"}}));
        assert_eq!(namespace["spec"]["finalizers"], json!(["kubernetes"]));
        assert_eq!(namespace["status"]["phase"], "Active");
        assert_eq!(
            namespace["metadata"]["labels"]["kubernetes.io/metadata.name"],
            "a"
        );
    }

    #[test]
    fn label_has_the_name() {
        check_defaults(
            &KIND,
            json!({"metadata": {"name": "n"}}),
            json!({"metadata": {"name": "n", "labels": {"kubernetes.io/metadata.name": "n"}}}),
        );
    }
}
