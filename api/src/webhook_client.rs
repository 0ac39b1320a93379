//! `clientConfig` of webhooks: the URL or Service to call.

use serde_json::Value;

use crate::checks::{ErrorList, FieldPath};
use crate::json::JsonObject;
use crate::json::fields::{existing_child, set_default, text};

/// Sets the defaults of the `clientConfig` in `parent`.
pub fn set_defaults(parent: &mut JsonObject) {
    if let Some(service) =
        existing_child(parent, "clientConfig").and_then(|config| existing_child(config, "service"))
    {
        set_default(service, "port", 443);
    }
}

/// Checks a `clientConfig`.
pub fn check(client: &Value, path: &FieldPath<'_>, errors: &mut ErrorList) {
    match (client["url"].is_string(), client["service"].is_object()) {
        (true, false) => {
            let url = text(&client["url"]);
            let field_path = path.field("url");
            match url.strip_prefix("https://") {
                None => {
                    let detail = "'https' is the only allowed URL scheme; desired format: https://host[/path]";
                    errors.invalid(&field_path, url, detail);
                }
                Some("") => {
                    let detail = "host must be specified; desired format: https://host[/path]";
                    errors.invalid(&field_path, "", detail);
                }
                Some(_) => {}
            }
        }
        (false, true) => {
            let field_path = path.field("service");
            for (field, detail) in [
                ("name", "service name is required"),
                ("namespace", "service namespace is required"),
            ] {
                if text(&client["service"][field]).is_empty() {
                    errors.required(&field_path.field(field), detail);
                }
            }
            errors.port(&field_path.field("port"), &client["service"]["port"]);
        }
        _ => errors.required(path, "exactly one of url or service is required"),
    }
}
