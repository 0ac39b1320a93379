//! Properties of `config set` and `config unset`, such as `clusters.NAME.server`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::file::{child, entry, has_entry, map, remove_entry};
use crate::error::{Result, message};

/// Fields of the entries of each list. One that ends with a dot is a map with any keys.
const FIELDS: [(&str, &str); 3] = [
    (
        "clusters",
        "server tls-server-name insecure-skip-tls-verify certificate-authority certificate-authority-data proxy-url disable-compression",
    ),
    ("contexts", "cluster user namespace"),
    (
        "users",
        "client-certificate client-certificate-data client-key client-key-data token tokenFile as as-uid username password \
         auth-provider auth-provider.name auth-provider.config. exec exec.command exec.apiVersion exec.installHint \
         exec.interactiveMode exec.provideClusterInfo",
    ),
];
/// Fields that are true or false.
const BOOLEANS: [&str; 4] = [
    "insecure-skip-tls-verify",
    "disable-compression",
    "provideClusterInfo",
    "colors",
];

/// Place in a kubeconfig.
#[derive(Debug)]
pub struct Property<'a> {
    /// List and name of the entry; `None` for fields at the top level.
    entry: Option<(&'a str, &'a str)>,
    /// Path from there; empty for the whole entry.
    path: Vec<&'a str>,
}

// === impl Property ===

impl<'a> Property<'a> {
    /// Parses a property. The names of entries may contain dots.
    pub fn parse(text: &'a str) -> Result<Self> {
        if [
            "current-context",
            "preferences",
            "preferences.colors",
            "clusters",
            "contexts",
            "users",
        ]
        .contains(&text)
        {
            return Ok(Self {
                entry: None,
                path: text.split('.').collect(),
            });
        }
        let (list, rest) = text.split_once('.').unwrap_or((text, ""));
        let Some((_, fields)) = FIELDS
            .iter()
            .find(|(known, _)| *known == list && !rest.is_empty())
        else {
            return message(format!(
                "unknown property \"{text}\"; an example is contexts.NAME.namespace"
            ));
        };
        for (position, _) in rest.match_indices('.') {
            let name = &rest[..position];
            let field = &rest[position + 1..];
            if fields
                .split(' ')
                .any(|known| known == field || (known.ends_with('.') && field.starts_with(known)))
            {
                return Ok(Self {
                    entry: Some((list, name)),
                    path: field.splitn(3, '.').collect(),
                });
            }
        }
        Ok(Self {
            entry: Some((list, rest)),
            path: Vec::new(),
        })
    }

    /// Whether a file defines the entry or the field at the top level.
    pub fn is_in(&self, config: &Value) -> bool {
        match self.entry {
            Some((list, name)) => has_entry(config, list, name),
            None => self
                .path
                .first()
                .is_some_and(|field| !config[*field].is_null() && config[*field] != ""),
        }
    }

    /// Sets the field. The text for a field with data is base64, unless `is_raw` is set.
    pub fn set(&self, config: &mut Value, text: &str, is_raw: bool) -> Result<()> {
        let value = match self.path.last().copied() {
            None
            | Some("preferences" | "clusters" | "contexts" | "users" | "exec" | "auth-provider") => {
                return message(
                    "the property is not a field with a single value; an example is contexts.NAME.namespace",
                );
            }
            Some(field) if BOOLEANS.contains(&field) => match text.parse::<bool>() {
                Ok(value) => json!(value),
                Err(_) => return message(format!("{field} must be true or false")),
            },
            Some(field) if field.ends_with("-data") && is_raw => json!(STANDARD.encode(text)),
            Some(field) if field.ends_with("-data") && STANDARD.decode(text).is_err() => {
                return message(format!(
                    "{field} must be base64; otherwise use --set-raw-bytes"
                ));
            }
            Some(_) => json!(text),
        };
        self.write(config, Some(value))
    }

    /// Removes the field or the entry.
    pub fn unset(&self, config: &mut Value) -> Result<()> {
        match (self.entry, self.path.as_slice()) {
            (Some((list, name)), _) if !has_entry(config, list, name) => {
                message(format!("current map key `{name}` is invalid"))
            }
            (Some((list, name)), []) => {
                remove_entry(config, list, name);
                Ok(())
            }
            // Readers require these fields.
            (Some(("contexts", _)), ["cluster" | "user"]) => self.write(config, Some(json!(""))),
            _ => self.write(config, None),
        }
    }

    fn write(&self, config: &mut Value, value: Option<Value>) -> Result<()> {
        let Some((field, parents)) = self.path.split_last() else {
            return Ok(());
        };
        let mut fields = match self.entry {
            Some((list, name)) => entry(config, list, name)?,
            None => map(config)?,
        };
        for parent in parents {
            if value.is_none() && !fields.contains_key(*parent) {
                return Ok(());
            }
            fields = child(fields, parent)?;
        }
        match value {
            Some(value) => fields.insert((*field).to_owned(), value),
            None => fields.remove(*field),
        };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_may_contain_dots_and_values_have_types() {
        let mut config = json!({});
        let mut set =
            |property: &str, text: &str| Property::parse(property)?.set(&mut config, text, false);
        set("clusters.a.example.insecure-skip-tls-verify", "true").unwrap();
        set("users.u.auth-provider.config.a.b", "c").unwrap();
        set("users.u.client-key-data", "!").expect_err("no base64");
        set("users.u.tokn", "t").expect_err("no such field");
        assert_eq!(
            config["clusters"],
            json!([{"name": "a.example", "cluster": {"insecure-skip-tls-verify": true}}])
        );
        assert_eq!(
            config["users"][0]["user"],
            json!({"auth-provider": {"config": {"a.b": "c"}}})
        );
        Property::parse("clusters.a.example")
            .unwrap()
            .unset(&mut config)
            .unwrap();
        assert_eq!(config["clusters"], json!([]));
    }
}
