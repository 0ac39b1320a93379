//! What Coolify's templates have beyond Compose: variables that are generated, undeclared volumes,
//! and three keys.

use std::collections::BTreeSet;

use crate::consistency::{entries, references};
use crate::context::Context;
use crate::node::{Map, Node, Value};

/// Sorts of generated variables. A name is `SERVICE_`, a sort, `_`, and any text.
const SORTS: [&str; 11] = [
    "BASE64",
    "FQDN",
    "HEX",
    "LOWERCASEUSER",
    "PASSWORD",
    "PASSWORDWITHSYMBOLS",
    "REALBASE64",
    "SUPABASEANON",
    "SUPABASESERVICE",
    "URL",
    "USER",
];

/// Splits the name of a generated variable into its sort and the rest: `PASSWORD` and `64_DB`.
pub fn split_generated(name: &str) -> Option<(&str, &str)> {
    name.strip_prefix("SERVICE_")?
        .split_once('_')
        .filter(|(sort, _)| SORTS.contains(sort))
}

/// Returns the names of generated variables in the files that were read, except where they have a
/// default.
pub(crate) fn generated_names(cx: &Context<'_>) -> BTreeSet<String> {
    let is_separator = |character: char| !character.is_ascii_alphanumeric() && character != '_';
    let mut found = BTreeSet::new();
    for text in cx.contents.values() {
        let mut rest: &str = text;
        while let Some(start) = rest.find("SERVICE_") {
            let word = &rest[start..];
            let (name, after) = word.split_at(word.find(is_separator).unwrap_or(word.len()));
            let default = after.strip_prefix(":-").or(after.strip_prefix('-'));
            if split_generated(name).is_some() && default.is_none_or(|value| value.starts_with('}'))
            {
                found.insert(name.to_owned());
            }
            rest = after;
        }
    }
    found
}

/// Removes `exclude_from_hc` and `is_directory` from a document, and turns each mount with
/// `content` into a config.
pub(crate) fn convert_keys(root: &mut Node) {
    let mut configs = Map::new();
    for (name, service) in root
        .get_mut("services")
        .into_iter()
        .flat_map(Node::entries_mut)
    {
        service.remove("exclude_from_hc");
        let Some(Node {
            value: Value::List(mounts),
            ..
        }) = service.get_mut("volumes")
        else {
            continue;
        };

        let mut files = Vec::new();
        mounts.retain_mut(|mount| {
            mount.retain(|key, _| !matches!(key, "is_directory" | "isDirectory"));
            let Some(content) = mount.remove("content") else {
                return true;
            };

            // The content is often a script, which uses the variables of the container.
            let source = format!("{name}-file-{}", files.len());
            let mut config = mount.with(Value::Null);
            config.set(
                "content",
                content.as_str().unwrap_or_default().replace('$', "$$"),
            );
            let mut file = mount.with(Value::Null);
            file.set("source", source.as_str());
            file.set("target", mount.text("target"));
            file.set("mode", "0555");
            configs.insert(source, config);
            files.push(file);
            false
        });

        if !files.is_empty() {
            files.extend(
                service
                    .get("configs")
                    .into_iter()
                    .flat_map(Node::items)
                    .cloned(),
            );
            service.set("configs", files);
        }
    }

    for (name, config) in configs {
        root.set_default("configs", Map::new());
        for all in root.select("configs") {
            all.insert(&name, config.clone());
        }
    }
}

/// Declares the volumes that the services of a project with generated variables use.
pub(crate) fn declare_volumes(cx: &Context<'_>, root: &mut Node) {
    if generated_names(cx).is_empty() {
        return;
    }

    let used = entries(root, "services").flat_map(|(_, service)| references(service));
    let names = Vec::from_iter(
        used.filter(|reference| reference.section == "volumes")
            .map(|reference| reference.name.to_owned()),
    );
    for name in names {
        root.set_default("volumes", Map::new());
        for all in root.select("volumes") {
            all.set_default(&name, Map::new());
        }
    }
}
