//! Adds a new cluster to the user's kubeconfig, without changing the entries of other clusters.

use std::path::Path;

use admin_client::{SERVER_NAME, is_same_cluster};
use admin_types::data_dir::{ADMIN_KUBECONFIG, DATA_DIR};
use admin_types::logins::{Login, LoginResponse};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kubectl::client_config::{GlobalArgs, NewKey, text_at};
use kubectl::error::{Result, message};
use kubectl::kubeconfig_file::{self as file, entries, has_entry};
use kubectl::report;
use serde_json::{Value, json};

const LISTS: [&str; 3] = ["clusters", "users", "contexts"];

/// Entries of a login for a kubeconfig.
pub struct Credentials {
    cluster: Value,
    user: Value,
}

/// Returns the content of all files of the kubeconfig.
pub fn read_all(connection: &GlobalArgs) -> Result<Vec<Value>> {
    connection
        .files()
        .iter()
        .map(|path| file::read(path))
        .collect()
}

/// Whether the kubeconfig has no cluster at all.
pub fn is_empty(configs: &[Value]) -> bool {
    configs
        .iter()
        .all(|config| entries(config, "clusters").is_empty())
}

/// Fails if credentials would be saved in the file that a server on this machine writes.
pub fn check_writable(connection: &GlobalArgs) -> Result<()> {
    if connection
        .files()
        .contains(&Path::new(DATA_DIR).join(ADMIN_KUBECONFIG))
    {
        return message(
            "the server of this machine would overwrite the credentials; set --kubeconfig",
        );
    }
    Ok(())
}

fn decode(base64: &str) -> String {
    // Error ignored: an invalid certificate belongs to no cluster.
    String::from_utf8(STANDARD.decode(base64).unwrap_or_default()).unwrap_or_default()
}

/// Returns the login of the user entry with this name, if it has one.
pub fn login_of(configs: &[Value], name: &str) -> Option<Login> {
    let user = configs
        .iter()
        .flat_map(|config| entries(config, "users"))
        .find(|user| user["name"] == name)?;
    Login::of_certificate(&decode(text_at(user, "/user/client-certificate-data")))
}

/// Returns the name for the entries of the cluster with the CA bundle `ca`: `requested`, or one made from `node`. Names
/// of other clusters are never used.
pub fn entry_name(
    configs: &[Value],
    requested: Option<&str>,
    node: &str,
    ca: &str,
) -> Result<String> {
    let is_usable = |name: &str| {
        configs
            .iter()
            .filter(|config| LISTS.iter().any(|list| has_entry(config, list, name)))
            .all(|config| {
                entries(config, "clusters").iter().any(|entry| {
                    let known = decode(text_at(entry, "/cluster/certificate-authority-data"));
                    entry["name"] == name && is_same_cluster(&known, ca)
                })
            })
    };
    if let Some(name) = requested {
        if !is_usable(name) {
            return message(format!(
                "the kubeconfig uses the name {name:?} for another cluster; choose another --context"
            ));
        }
        return Ok(name.to_owned());
    }
    let mut name = format!("orlop-{node}");
    let mut number = 1;
    while !is_usable(&name) {
        number += 1;
        name = format!("orlop-{node}-{number}");
    }
    Ok(name)
}

// === impl Credentials ===

impl Credentials {
    /// Returns the entries for the server at `url`, and the certificate of `key`.
    pub fn new(url: &str, key: &NewKey, response: &LoginResponse) -> Credentials {
        let ca = STANDARD.encode(&response.ca_bundle);
        // The name is in the certificates of all servers, so the URL can be changed to any of them.
        Credentials {
            cluster: json!({"server": url, "certificate-authority-data": ca, "tls-server-name": SERVER_NAME}),
            user: Value::Object(key.user_fields(&response.certificate)),
        }
    }

    /// Writes the entries into the kubeconfig, with a name from [`entry_name`], and makes their context the current one.
    pub fn save(&self, connection: &GlobalArgs, name: &str) -> Result<()> {
        let files = connection.files();
        // An entry or a current context in an earlier file would hide the new one.
        let has_name = |config: &Value| LISTS.iter().any(|list| has_entry(config, list, name));
        let path = file::choose(&files, |config| {
            has_name(config) || !text_at(config, "/current-context").is_empty()
        })?;
        let mut previous = String::new();
        file::modify(path, |config| {
            previous = text_at(config, "/current-context").to_owned();
            self.merge(config, name)
        })?;
        let previous = if previous.is_empty() || previous == name {
            String::new()
        } else {
            format!(" (was {previous})")
        };
        report!(
            "saved the credentials in {}; the current context is {name}{previous}",
            path.display()
        );
        Ok(())
    }

    /// Adds the entries to `config`, and makes their context the current one.
    pub fn merge(&self, config: &mut Value, name: &str) -> Result<()> {
        let context = json!({"cluster": name, "user": name});
        for (list, fields) in LISTS.into_iter().zip([&self.cluster, &self.user, &context]) {
            file::entry(config, list, name)?
                .extend(fields.as_object().cloned().unwrap_or_default());
        }
        file::map(config)?.insert("current-context".to_owned(), json!(name));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ca(content: &str) -> String {
        format!("-----BEGIN CERTIFICATE-----\n{content}\n-----END CERTIFICATE-----\n")
    }

    #[test]
    fn entries_of_other_clusters_are_never_replaced() {
        let first = ca("AAAA");
        let second = ca("BBBB");
        let response = LoginResponse {
            certificate: "a".to_owned(),
            ca_bundle: first.clone(),
        };
        let credentials =
            Credentials::new("https://a:6443", &NewKey::generate().unwrap(), &response);
        let mut config = json!({"users": [{"name": "mine", "user": {"token": "t"}}]});
        credentials.merge(&mut config, "orlop-a").unwrap();
        let once = config.clone();
        credentials.merge(&mut config, "orlop-a").unwrap();
        assert_eq!(config, once);
        assert_eq!(config["users"][0]["user"]["token"], "t");
        let configs = [config];
        let name = |requested, ca: &str| entry_name(&configs, requested, "a", ca).ok();
        assert_eq!(name(None, &first).as_deref(), Some("orlop-a"));
        assert_eq!(name(None, &second).as_deref(), Some("orlop-a-2"));
        assert_eq!(name(Some("orlop-a"), &second), None);
        assert_eq!(name(Some("mine"), &first), None);
    }
}
