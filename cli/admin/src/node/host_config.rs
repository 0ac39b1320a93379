//! `/etc/orlop/config.yaml` of a host. `node add` owns one block of lines in it; the others belong to the user.

use kubectl::error::{Result, message};
use serde_json::{Map, Value};

/// Path of the file.
pub const PATH: &str = "/etc/orlop/config.yaml";
const BEGIN: &str = "# Begin of the settings of `orlop node add`";
const END: &str = "# End of the settings of `orlop node add`";
/// Start of the comment by which `backup restore-cluster` knows its hosts. It is in the block, and so is removed with it.
const RESTORED: &str = "# Restored from backup ";

/// Part of the file that belongs to the user.
#[derive(Debug)]
pub struct UserConfig {
    /// Its lines.
    pub text: String,
    values: Map<String, Value>,
}

/// Returns the keys of a file, or `None` if it is not one YAML mapping.
fn values(text: &str) -> Option<Map<String, Value>> {
    // Error ignored: the callers refuse a file that is no mapping.
    match kubectl::yaml::parse(text.as_bytes()).ok()?.as_slice() {
        [] | [Value::Null] => Some(Map::new()),
        [Value::Object(values)] => Some(values.clone()),
        _ => None,
    }
}

/// Returns the file with another value of `join` in the block of `node add`. `None` if that block does not set it.
pub fn with_join(file: &str, join: &str) -> Option<String> {
    let (before, rest) = file.split_once(BEGIN)?;
    let (block, after) = rest.split_once(END)?;
    let (earlier, rest) = block.split_once("\njoin: ")?;
    let later = rest.split_once('\n')?.1;
    Some(format!(
        "{before}{BEGIN}{earlier}\njoin: {}\n{later}{END}{after}",
        Value::from(join)
    ))
}

/// Returns a file that has the block, with the name of the restore that installs the host.
pub fn with_restore(file: &str, restore: &str) -> String {
    file.replacen(END, &format!("{RESTORED}{restore}\n{END}"), 1)
}

/// Returns the name that [`with_restore`] has added.
pub fn restore_of(file: &str) -> Option<&str> {
    file.lines().find_map(|line| line.strip_prefix(RESTORED))
}

// === impl UserConfig ===

impl UserConfig {
    /// Returns a file without the block of `node add`.
    pub fn parse(file: &str) -> Result<UserConfig> {
        let parts = file
            .split_once(BEGIN)
            .and_then(|(before, rest)| Some((before, rest.split_once(END)?.1)));
        let text = parts.map_or(file.to_owned(), |(before, after)| {
            format!("{before}{}", after.trim_start())
        });
        // The error of the parser could quote a secret.
        let Some(values) = values(&text) else {
            return message(format!(
                "{PATH} on the host is not a YAML mapping; correct or remove it"
            ));
        };
        Ok(UserConfig { text, values })
    }

    /// Returns the value of a key as it would be on the command line.
    pub fn get(&self, key: &str) -> Option<String> {
        self.values.get(key).map(|value| {
            value
                .as_str()
                .map_or_else(|| value.to_string(), str::to_owned)
        })
    }

    /// Returns the file with a block of those settings that the user has not set.
    pub fn with_settings(&self, settings: &[(&str, String)]) -> Result<String> {
        let added = settings
            .iter()
            .filter(|(key, _)| !self.values.contains_key(*key));
        let lines: Vec<String> = added
            .map(|(key, value)| format!("{key}: {}\n", Value::from(value.as_str())))
            .collect();
        let file = format!("{}{BEGIN}\n{}{END}\n", self.text, lines.concat());
        if values(&file).is_none_or(|all| all.len() != self.values.len() + lines.len()) {
            return message(format!(
                "cannot append to {PATH} on the host; write it as lines such as `node-label: a=b`"
            ));
        }
        Ok(file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_own_block_is_replaced() {
        let user = "# mine\ntls-san: lb.example.com\n";
        let settings = |join: &str| [("join", join.to_owned()), ("tls-san", "a".to_owned())];
        let first = UserConfig::parse(user)
            .unwrap()
            .with_settings(&settings("a:1"))
            .unwrap();
        let second = UserConfig::parse(&format!("{first}port: 1\n")).unwrap();
        assert_eq!(second.get("port").as_deref(), Some("1"));
        assert_eq!(
            second.with_settings(&settings("[::1]:2")).unwrap(),
            format!("{user}port: 1\n{BEGIN}\njoin: \"[::1]:2\"\n{END}\n")
        );
    }

    #[test]
    fn only_the_own_join_is_rewritten() {
        let file = |join: &str| {
            format!("port: 1\n{BEGIN}\nname: \"a\"\njoin: \"{join}\"\n{END}\n# mine\n")
        };
        assert_eq!(with_join(&file("a:1"), "b:1,c:1"), Some(file("b:1,c:1")));
        assert_eq!(
            with_join(&format!("\njoin: a:1\n{BEGIN}\nname: a\n{END}\n"), "b:1"),
            None
        );
    }

    #[test]
    fn name_of_a_restore_lasts_until_the_host_is_installed_again() {
        let install = |file: &str| {
            UserConfig::parse(file)
                .unwrap()
                .with_settings(&[("join", "a:1".to_owned())])
                .unwrap()
        };
        let file = with_restore(&install(""), "ab12 on root@a");
        assert_eq!(
            restore_of(&with_join(&file, "b:1").unwrap()),
            Some("ab12 on root@a")
        );
        assert_eq!(restore_of(&install(&file)), None);
    }

    #[test]
    fn file_that_would_become_invalid_is_refused() {
        assert!(UserConfig::parse("- a\n").is_err());
        assert!(
            UserConfig::parse("{port: 1}\n")
                .unwrap()
                .with_settings(&[("join", "a:1".to_owned())])
                .is_err()
        );
    }
}
