//! Flags of `run` and `expose`, and the creation of the objects that they generate.

use api_typed::object::ObjectKey;
use clap::Args;
use client::core::object::{ObjectRef, RestMapping};
use serde_json::Value;

use super::apply::with_last_applied;
use super::client_config::{CliSession, text_at};
use super::error::{Error, Result, message};
use super::patch::PatchTypeArg;
use super::print_flags::PrintArgs;
use super::resource_builder::DryRun;
use super::{flag_help, yaml};

/// Flags for a generated object.
#[derive(Args, Debug)]
pub struct GeneratedArgs {
    /// Patch for the generated object, as JSON
    #[arg(long, value_name = "JSON")]
    overrides: Option<String>,
    /// Patch type of --overrides
    #[arg(long, value_name = "TYPE", value_enum, default_value_t = PatchTypeArg::Merge)]
    override_type: PatchTypeArg,
    /// Save the object in the last-applied annotation, for later `apply`
    #[arg(long)]
    save_config: bool,
    #[arg(long, value_name = "MODE", help = flag_help::DRY_RUN, value_enum, hide_possible_values = true, default_value_t, num_args = 0..=1, default_missing_value = "client", require_equals = true)]
    pub dry_run: DryRun,
    #[command(flatten)]
    pub print: PrintArgs,
}

/// Returns the API resource of Services.
pub fn services() -> RestMapping {
    RestMapping::new("", "v1", "Service", "services", true)
}

/// Returns the reference to an object that the server has created.
pub fn reference(resource: RestMapping, object: &Value) -> ObjectRef {
    let key = ObjectKey::new(
        text_at(object, "/metadata/namespace"),
        text_at(object, "/metadata/name"),
    );
    ObjectRef { resource, key }
}

// === impl GeneratedArgs ===

impl GeneratedArgs {
    /// Applies `--overrides` to an object of the core group.
    pub fn with_overrides(&self, mut object: Value) -> Result<Value> {
        let Some(text) = self.overrides.as_deref().filter(|text| !text.is_empty()) else {
            return Ok(object);
        };
        let invalid = |reason: String| Error::Message(format!("invalid --overrides: {reason}"));
        let patch = yaml::parse(text.as_bytes())
            .map_err(|error| invalid(error.to_string()))?
            .pop()
            .unwrap_or_default();
        let schemas = api::schema::builtin();
        let result = match (
            self.override_type,
            schemas.type_of("", "v1", text_at(&object, "/kind")),
        ) {
            (PatchTypeArg::Json, _) => api::patch::json(&mut object, &patch),
            (PatchTypeArg::Strategic, Some(id)) => {
                api::patch::strategic(schemas, id, &mut object, &patch)
            }
            _ => api::patch::merge(&mut object, &patch),
        };
        result.map_err(|error| invalid(error.to_string()))?;
        if !object["metadata"].is_object() {
            return message("invalid --overrides: the result is not an object with metadata");
        }
        Ok(object)
    }

    /// Creates an object, in the session's namespace unless it has its own. Returns it as the server has stored it.
    pub async fn create(
        &self,
        session: &CliSession,
        resource: &RestMapping,
        mut object: Value,
    ) -> Result<Value> {
        let namespace = match text_at(&object, "/metadata/namespace") {
            "" => session.namespace.clone(),
            own => own.to_owned(),
        };
        if session.namespace_given {
            object["metadata"]["namespace"] = Value::from(namespace.as_str());
        }
        if self.save_config {
            object = with_last_applied(&object);
        }
        if self.dry_run == DryRun::Client {
            return Ok(object);
        }
        let created = session
            .client
            .create_object(resource, Some(&namespace), &object, &self.dry_run.params())
            .await;
        created.map_err(|error| session.connection_error(error.into()))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn containers(flags: &str) -> Result<Value> {
        let pod = json!({"kind": "Pod", "metadata": {}, "spec": {"containers": [{"name": "a", "image": "i"}]}});
        Ok(crate::test_arguments::parse::<GeneratedArgs>(flags).with_overrides(pod)?["spec"]["containers"]
            .take())
    }

    #[test]
    fn overrides_are_patches() {
        let flag = r#"--overrides={"spec":{"containers":[{"name":"a","tty":true}]}}"#;
        assert_eq!(
            containers(flag).unwrap(),
            json!([{"name": "a", "tty": true}])
        );
        assert_eq!(
            containers(&format!("{flag} --override-type=strategic")).unwrap()[0]["image"],
            "i"
        );
        containers("--overrides=[1]").expect_err("no object");
    }
}
