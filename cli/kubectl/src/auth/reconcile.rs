//! `auth reconcile`: adds missing rules and subjects to RBAC objects, and keeps those that others have added.

use api::json::fields::items;
use clap::Args;
use client::core::object::RestMapping;
use client::core::writes::{PatchType, Precondition};
use client::params::DeleteOptions;
use serde_json::{Value, json};

use crate::client_config::{CliSession, text_at};
use crate::error::{Error, Result};
use crate::flag_help;
use crate::manifest::{self, FilenameArgs, ManifestObject};
use crate::print_flags::PrintArgs;
use crate::resource_builder::DryRun;
use crate::three_way_merge::{MergeInput, json_merge};

/// Annotation that protects an object from reconciliation if it is `false`.
const AUTOUPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";

/// Arguments of `auth reconcile`.
#[derive(Args, Debug)]
pub struct ReconcileArgs {
    #[command(flatten)]
    files: FilenameArgs,
    /// Remove rules that the manifest does not have
    #[arg(long)]
    remove_extra_permissions: bool,
    /// Remove subjects that the manifest does not have
    #[arg(long)]
    remove_extra_subjects: bool,
    #[arg(long, value_name = "MODE", help = flag_help::DRY_RUN, value_enum, hide_possible_values = true, default_value_t, num_args = 0..=1, default_missing_value = "client", require_equals = true)]
    dry_run: DryRun,
    #[command(flatten)]
    print: PrintArgs,
}

/// Runs `auth reconcile`. As in kubectl, other kinds in the manifests are skipped.
pub async fn run(session: &CliSession, arguments: &ReconcileArgs) -> Result<()> {
    arguments.files.require()?;
    let printer = arguments.print.printer()?;
    let mut documents = arguments.files.read()?;
    documents.retain(|document| {
        text_at(&document.value, "/apiVersion").starts_with("rbac.authorization.k8s.io/")
    });
    let mut errors = Vec::new();
    for object in manifest::resolve(session, documents).await? {
        match reconcile(session, arguments, &object).await {
            Ok((result, detail)) => {
                printer
                    .print_result(result, &format!("reconciled{}", arguments.dry_run.suffix()))?;
                if let Some(detail) = detail {
                    report!("\treconciliation {detail}");
                }
            }
            Err(error) => errors.push(session.connection_error(error)),
        }
    }
    Error::all(errors)
}

/// Returns the resulting object, and what was necessary.
async fn reconcile(
    session: &CliSession,
    arguments: &ReconcileArgs,
    object: &ManifestObject,
) -> Result<(Value, Option<&'static str>)> {
    let client = &session.client;
    let target = &object.target;
    let dry_run = arguments.dry_run;
    let live = match client.get_object(target).await {
        Err(error) if error.is_not_found() => {
            return Ok((
                create(session, object, dry_run).await?,
                Some("required create"),
            ));
        }
        live => live?,
    };
    if live["metadata"]["annotations"][AUTOUPDATE] == "false" {
        return Ok((
            live,
            Some("opted out by the annotation rbac.authorization.kubernetes.io/autoupdate"),
        ));
    }
    if ["/roleRef/kind", "/roleRef/name"]
        .iter()
        .any(|field| live.pointer(field) != object.value.pointer(field))
    {
        // The role of a binding is immutable. Delete the binding only if the server would accept its replacement.
        if dry_run != DryRun::Client {
            match create(session, object, DryRun::Server).await {
                Err(Error::Server(error)) if error.code() == Some(409) => {}
                result => drop(result?),
            }
        }
        if dry_run != DryRun::None {
            return Ok((object.value.clone(), Some("required recreate")));
        }
        let uid = Some(text_at(&live, "/metadata/uid").to_owned());
        let options = DeleteOptions {
            precondition: Precondition {
                uid,
                resource_version: None,
            },
            ..DeleteOptions::default()
        };
        client.delete_object(target, &options).await?;
        return Ok((
            create(session, object, dry_run).await?,
            Some("required recreate"),
        ));
    }
    let mut result = arguments.merge(&live, &object.value);
    let Some(mut body) = json_merge(MergeInput {
        original: &live,
        modified: &result,
        current: &live,
    }) else {
        return Ok((live, None));
    };
    if dry_run != DryRun::Client {
        body["metadata"]["resourceVersion"] = live["metadata"]["resourceVersion"].clone();
        result = client
            .patch_object(target, &dry_run.patch(PatchType::Merge, body))
            .await?;
    }
    Ok((result, Some("required update")))
}

/// Creates an object, and its namespace if that is missing.
async fn create(session: &CliSession, object: &ManifestObject, dry_run: DryRun) -> Result<Value> {
    if dry_run == DryRun::Client {
        return Ok(object.value.clone());
    }
    let client = &session.client;
    let namespace = object.target.key.namespace_opt();
    let params = dry_run.params();
    let namespaces = RestMapping::new("", "v1", "Namespace", "namespaces", false);
    if let Some(name) = namespace
        && client
            .get_path::<Value>(&namespaces.object_path(None, name, None))
            .await
            .is_err_and(|error| error.is_not_found())
    {
        let body = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
        client
            .create_object(&namespaces, None, &body, &params)
            .await?;
    }
    Ok(client
        .create_object(&object.api.resource, namespace, &object.value, &params)
        .await?)
}

// === impl ReconcileArgs ===

impl ReconcileArgs {
    /// Returns the live object with what the manifest adds to it.
    fn merge(&self, live: &Value, expected: &Value) -> Value {
        let mut result = live.clone();
        for map in ["labels", "annotations"] {
            for (key, value) in expected["metadata"][map].as_object().into_iter().flatten() {
                if live["metadata"][map][key].is_null() {
                    result["metadata"][map][key] = value.clone();
                }
            }
        }
        let selectors = |role: &Value| role["aggregationRule"]["clusterRoleSelectors"].clone();
        let permissions = self.remove_extra_permissions;
        let subjects = self.remove_extra_subjects;
        if let Some(list) = merge_list(
            &selectors(live),
            &selectors(expected),
            permissions,
            |all, one| all.contains(one),
        ) {
            result["aggregationRule"] = if list.is_empty() {
                Value::Null
            } else {
                json!({"clusterRoleSelectors": list})
            };
        }
        // The rules of an aggregated role belong to its controller.
        let removes_rules = permissions && expected["aggregationRule"].is_null();
        if let Some(list) = merge_list(&live["rules"], &expected["rules"], removes_rules, allows) {
            result["rules"] = Value::Array(list);
        }
        if let Some(list) = merge_list(
            &live["subjects"],
            &expected["subjects"],
            subjects,
            has_subject,
        ) {
            result["subjects"] = Value::Array(list);
        }
        result
    }
}

/// Returns the list with the missing entries, or only the expected ones. `None` if it stays as it is.
fn merge_list(
    live: &Value,
    expected: &Value,
    removes_extra: bool,
    contains: fn(&[Value], &Value) -> bool,
) -> Option<Vec<Value>> {
    let live = items(live);
    let expected = items(expected);
    if removes_extra && !live.iter().all(|entry| contains(expected, entry)) {
        return Some(expected.to_vec());
    }
    let missing = expected.iter().filter(|entry| !contains(live, entry));
    Some(live.iter().chain(missing).cloned().collect::<Vec<Value>>())
        .filter(|merged| merged.len() > live.len())
}

fn has_subject(subjects: &[Value], subject: &Value) -> bool {
    subjects.iter().any(|known| {
        ["/kind", "/name", "/namespace"]
            .iter()
            .all(|field| text_at(known, field) == text_at(subject, field))
    })
}

/// Whether one of the rules allows all that `rule` allows. If only several do so together, a redundant rule is added once.
fn allows(rules: &[Value], rule: &Value) -> bool {
    rules.iter().any(|known| {
        let own_names = items(&known["resourceNames"]);
        let names = items(&rule["resourceNames"]);
        let has_names = own_names.is_empty()
            || (!names.is_empty() && names.iter().all(|name| own_names.contains(name)));
        has_names
            && ["verbs", "apiGroups", "resources", "nonResourceURLs"]
                .into_iter()
                .all(|field| {
                    items(&rule[field]).iter().all(|word| {
                        items(&known[field])
                            .iter()
                            .any(|own| *own == "*" || own == word)
                    })
                })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merge(flags: &str, field: &str, live: Value, expected: Value) -> Value {
        let arguments: ReconcileArgs = crate::test_arguments::parse(flags);
        arguments.merge(&json!({field: live}), &json!({field: expected}))[field].take()
    }

    #[test]
    fn extra_entries_are_removed_only_on_request() {
        let rule = |verb: &str| json!({"apiGroups": [""], "resources": ["pods"], "verbs": [verb]});
        let get = rule("get");
        let list = rule("list");
        let all = rule("*");
        assert_eq!(
            merge("", "rules", json!([get]), json!([list])),
            json!([get, list])
        );
        assert_eq!(
            merge("", "rules", json!([all]), json!([list])),
            json!([all])
        );
        assert_eq!(
            merge(
                "--remove-extra-permissions",
                "rules",
                json!([all]),
                json!([list])
            ),
            json!([list])
        );
        let a = json!({"kind": "User", "name": "a"});
        let b = json!({"kind": "User", "name": "b"});
        assert_eq!(
            merge("", "subjects", json!([a]), json!([a, b])),
            json!([a, b])
        );
        assert_eq!(
            merge(
                "--remove-extra-subjects",
                "subjects",
                json!([a]),
                json!([b])
            ),
            json!([b])
        );
    }
}
