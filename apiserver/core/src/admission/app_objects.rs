//! AppObjects: an App grants its author no permission that they lack. Kubernetes does not have this
//! plugin.
//!
//! The App controller may write everything. So each write that a change of an App makes it do is
//! authorized for the author first, and passes admission as their dry run.

mod dry_run;
mod entry;
mod grants;
mod rollback;

use std::collections::{BTreeMap, BTreeSet};

use api::field_error::FieldError;
use api_typed::app::{APP_LABEL, App, AppSpec, CHANGED_BY, DATA_FROM, ObjectId, follow};
use serde::Deserialize as _;

use self::dry_run::DryRun;
use self::entry::{Entry, authorize, invalid};
use super::plugin::prelude::*;
use crate::authz::{self, AuthzAttributes};
use crate::cluster_state::orlop_registry::{APPS, GROUP};
use crate::errors;

pub const PLUGIN: Plugin = Plugin {
    handles,
    mutate,
    validate,
};

/// Maximum length of the name of an App, which is the value of a label.
const MAX_NAME_LENGTH: usize = 63;

fn handles(admission: &Admission<'_>) -> bool {
    admission.attributes.subresource.is_empty() && admission.call.resource.is(GROUP, APPS)
}

fn mutate(admission: &mut Admission<'_>, new: &mut Value) -> PlanResult<()> {
    if admission.attributes.operation == AdmissionOperation::Delete {
        return Ok(());
    }

    // With the label, the registry need not read the Apps that follow no tag.
    let label = if new["spec"]["follow"].is_object() {
        json!("true")
    } else {
        Value::Null
    };
    set_metadata(new, "labels", follow::LABEL, label);

    // No client can name another author, except by a restore.
    let old = admission.attributes.old;
    if new["spec"] == old["spec"] {
        set_metadata(
            new,
            "annotations",
            CHANGED_BY,
            old["metadata"]["annotations"][CHANGED_BY].clone(),
        );
    } else if !admission.is_restore {
        set_metadata(
            new,
            "annotations",
            CHANGED_BY,
            json!(admission.call.user.name),
        );
    }
    Ok(())
}

/// Sets a label or an annotation; `null` removes it.
fn set_metadata(app: &mut Value, field: &str, key: &str, value: Value) {
    if app["metadata"][field][key] != value {
        let metadata = object::object_field_mut(app, "metadata");
        object::set_or_remove(object::map_field_mut(metadata, field), key, value);
    }
}

fn validate(admission: &mut Admission<'_>, new: &Value) -> PlanResult<()> {
    let call = admission.call;
    let old = admission.attributes.old;
    if admission.attributes.operation == AdmissionOperation::Delete {
        // An invalid status must not prevent the deletion.
        let without_status = |_| decode(&json!({"metadata": old["metadata"], "spec": old["spec"]}));
        return check_deletion(call, &decode(old).or_else(without_status)?);
    }

    if new["spec"] != old["spec"] {
        let app = decode(new)?;
        check_spec(call, &app)?;
        if admission.is_restore {
            return check_restore(admission, new);
        }
        let previous = if old.is_null() {
            AppSpec::default()
        } else {
            decode(old)?.spec
        };
        admission
            .warnings
            .extend(check_change(call, &app, &previous)?);
    }

    // The garbage collector deletes an App whose owners are gone.
    let owners = |app: &Value| items(&app["metadata"]["ownerReferences"]).to_vec();
    if !old.is_null() && !owners(new).is_empty() && owners(new) != owners(old) {
        check_deletion(call, &decode(new)?)?;
    }
    Ok(())
}

fn decode(app: &Value) -> Result<App, ApiError> {
    App::deserialize(app)
        .map_err(|error| errors::bad_request(&format!("cannot decode the App: {error}")))
}

fn name_of(app: &App) -> &str {
    app.metadata.name.as_deref().unwrap_or_default()
}

/// Checks what depends neither on the author nor on the cluster.
fn check_spec(call: &RequestContext<'_>, app: &App) -> Result<(), ApiError> {
    let mut errors = Vec::new();
    if name_of(app).len() > MAX_NAME_LENGTH {
        errors.push(FieldError::too_long("metadata.name", MAX_NAME_LENGTH));
    }
    if let Err(error) = app.spec.validate() {
        errors.push(entry::field_error("spec.objects", error));
    }
    for (index, object) in app.spec.objects.iter().enumerate() {
        errors.extend(entry::check_fields(
            &format!("spec.objects[{index}]"),
            object,
            call.namespace(),
        ));
    }
    for (index, name) in app.spec.secrets.iter().enumerate() {
        let path = format!("spec.secrets[{index}]");
        let problems = api::names::dns1123_subdomain(name).into_iter();
        errors.extend(problems.map(|why| FieldError::invalid(path.as_str(), name.as_str(), why)));
    }
    if errors.is_empty() {
        Ok(())
    } else {
        Err(invalid(app, &errors))
    }
}

/// Checks the creation of an App by a restore. The restored status can name revisions with any
/// objects, so the user needs all permissions. Dry runs are impossible, because the namespace
/// accepts only objects of the restore.
fn check_restore(admission: &Admission<'_>, new: &Value) -> PlanResult<()> {
    if has_all_permissions(admission.call) {
        return Ok(());
    }
    Err(admission.forbidden(
        new,
        "restoring an App needs all permissions in its namespace",
    ))
}

/// Whether the author may do everything in the namespace.
fn has_all_permissions(call: &RequestContext<'_>) -> bool {
    let everything = AuthzAttributes::new("*", "*", "*").at(call.namespace(), "");
    authz::authorize(&call.state, call.user, &everything).allowed()
}

/// Checks the writes that lead from the `previous` spec to the spec of `app`. Returns their
/// warnings.
fn check_change(
    call: &RequestContext<'_>,
    app: &App,
    previous: &AppSpec,
) -> PlanResult<Vec<String>> {
    let mut previous_objects: BTreeMap<ObjectId, &Value> = previous
        .objects
        .iter()
        .map(|object| (ObjectId::of(object), object))
        .collect();
    // The registry replaces the images that these fields name, so changing them is a write to each
    // workload.
    let changes_followed_images = app.spec.follow.values().any(|tag| tag.deploy)
        && (app.spec.follow != previous.follow || app.spec.images != previous.images);

    let mut changed = Vec::new();
    for (index, object) in app.spec.objects.iter().enumerate() {
        let entry = Entry::listed(call, app, index, object)?;
        let previous_object = previous_objects.remove(&entry.id);
        let is_unchanged = previous_object == Some(object);
        // A Job can run again in any revision, and the controller creates a missing object.
        if is_unchanged && !entry.id.is_job() && entry.is_stored(call) {
            if changes_followed_images && entry.id.has_pods() {
                entry.authorize(call, app, "patch")?;
            }
            continue;
        }

        entry.authorize_writes(call, app, previous_object.is_none())?;
        authorize_data(call, app, object)?;
        // Jobs do not run in a rollback, so its Jobs are tried when they are used in another
        // revision.
        let passed_dry_run = is_unchanged && previous.rollback_to.is_none();
        let skips_job = entry.id.is_job() && (passed_dry_run || app.spec.rollback_to.is_some());
        if !skips_job {
            grants::check(call, app, previous, &entry)?;
            changed.push(entry);
        }
    }

    let removed = deleted_entries(call, app, previous_objects.into_values())?;
    check_secrets(call, app, previous)?;
    rollback::check(call, app, previous)?;

    changed.sort_by_key(Entry::dry_run_order);
    let mut dry_run = DryRun::new(call, app);
    for entry in &changed {
        dry_run.apply(entry)?;
    }
    for entry in &removed {
        dry_run.prune(entry)?;
    }
    dry_run.finish()
}

/// Checks the deletion of all that the garbage collector deletes with an App.
fn check_deletion(call: &RequestContext<'_>, app: &App) -> PlanResult<()> {
    let entries = deleted_entries(call, app, app.spec.objects.iter())?;
    for name in &app.spec.secrets {
        authorize_secret(call, app, &["delete"], name)?;
    }
    let mut dry_run = DryRun::new(call, app);
    for entry in &entries {
        dry_run.prune(entry)?;
    }
    dry_run.finish()?;
    Ok(())
}

/// Returns the entries that are deleted if the App loses these objects. Fails unless the author may
/// delete them.
fn deleted_entries<'a>(
    call: &RequestContext<'_>,
    app: &App,
    objects: impl Iterator<Item = &'a Value>,
) -> Result<Vec<Entry<'a>>, ApiError> {
    let entries = objects.filter_map(|object| Entry::removed(call, object));
    let entries: Vec<_> = entries.filter(|entry| !entry.id.is_claim()).collect();
    entries
        .iter()
        .try_for_each(|entry| entry.authorize(call, app, "delete"))?;
    Ok(entries)
}

/// Checks the changes of `spec.secrets`. The controller copies from these Secrets, and deletes them
/// in the end.
fn check_secrets(call: &RequestContext<'_>, app: &App, previous: &AppSpec) -> Result<(), ApiError> {
    let old_names: BTreeSet<_> = previous.secrets.iter().collect();
    let new_names: BTreeSet<_> = app.spec.secrets.iter().collect();
    for name in old_names.difference(&new_names) {
        authorize_secret(call, app, &["delete"], name)?;
    }
    for name in new_names.difference(&old_names) {
        authorize_secret(call, app, &["get", "delete"], name)?;
        let belongs_to_app = |secret: &Value| {
            secret["immutable"] == true && secret["metadata"]["labels"][APP_LABEL] == name_of(app)
        };
        let why = match entry::stored(call, kinds::SECRET, name) {
            Some(secret) if belongs_to_app(&secret) => continue,
            Some(_) => {
                format!(
                    "the Secret must be immutable, and have the label {APP_LABEL}={}",
                    name_of(app)
                )
            }
            // The Secrets of a dry run were not created either.
            None if call.options().dry_run => continue,
            None => "the Secret does not exist; create it first".to_owned(),
        };
        return Err(invalid(
            app,
            &[FieldError::invalid("spec.secrets", name.as_str(), why)],
        ));
    }
    Ok(())
}

/// Fails unless the author may read the Secret whose data the controller copies into an object.
fn authorize_data(call: &RequestContext<'_>, app: &App, object: &Value) -> Result<(), ApiError> {
    let source = object["metadata"]["annotations"][DATA_FROM].as_str();
    match source {
        Some(source) => authorize_secret(call, app, &["get"], source),
        None => Ok(()),
    }
}

fn authorize_secret(
    call: &RequestContext<'_>,
    app: &App,
    verbs: &[&str],
    name: &str,
) -> Result<(), ApiError> {
    let names = &kinds::SECRET.names;
    let subject = format!("spec.secrets (Secret {name:?})");
    verbs.iter().try_for_each(|verb| {
        authorize(call, app, &subject, verb, (names.group, names.plural), name)
    })
}
