//! Warns about and refuses the keys that are not obeyed. The table of all keys is `keys.txt`.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use crate::context::{Context, Key};
use crate::extension::EXTENSION;

/// Handling of a key in the translation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Support {
    Obeyed,
    Harmless,
    Warned(&'static str),
    Refused(&'static str),
}

/// Support of all keys by their patterns, such as `services.*.ports.mode`.
pub(crate) static TABLE: LazyLock<BTreeMap<String, Support>> = LazyLock::new(|| {
    let mut table = BTreeMap::new();
    let mut section = "";
    for line in include_str!("keys.txt")
        .lines()
        .filter(|line| !line.starts_with('#'))
    {
        let Some((key, rest)) = line.split_once(' ') else {
            section = line.trim_matches(['[', ']']);
            continue;
        };
        let support = match rest.split_once(": ").unwrap_or((rest, "")) {
            ("obeyed", _) => Support::Obeyed,
            ("harmless", _) => Support::Harmless,
            ("warn", message) => Support::Warned(message),
            (_, message) => Support::Refused(message),
        };
        table.insert(format!("{section}.*.{key}"), support);
    }
    table
});

/// Checks the keys of all services, and of what they use.
pub(crate) fn check(cx: &mut Context<'_>) {
    let project = cx.project;
    let services = project
        .services
        .iter()
        .map(|(name, service)| ("services", name, &service.source));
    let networks = project
        .networks
        .iter()
        .map(|(name, network)| ("networks", name, &network.source));
    let volumes = project
        .volumes
        .iter()
        .map(|(name, volume)| ("volumes", name, &volume.source));
    let secrets = project
        .secrets
        .iter()
        .map(|(name, secret)| ("secrets", name, &secret.source));
    let configs = project
        .configs
        .iter()
        .map(|(name, config)| ("configs", name, &config.source));

    for (section, name, node) in services
        .chain(networks)
        .chain(volumes)
        .chain(secrets)
        .chain(configs)
    {
        check_below(
            cx,
            &Key::new(node, format!("{section}.{name}")),
            &format!("{section}.*"),
        );
    }
}

fn check_below(cx: &mut Context<'_>, parent: &Key<'_>, pattern: &str) {
    let prefix = format!("{pattern}.");
    if !TABLE
        .range(prefix.clone()..)
        .next()
        .is_some_and(|(key, _)| key.starts_with(&prefix))
    {
        return;
    }

    for item in parent.items() {
        check_below(cx, &item, pattern);
    }

    // The loader keeps what is not part of Compose under names that start with `#`.
    for (name, key) in parent
        .entries()
        .into_iter()
        .filter(|(name, key)| key.is_set() && !name.starts_with('#'))
    {
        let row = [name, "*"]
            .into_iter()
            .find_map(|name| TABLE.get_key_value(&format!("{prefix}{name}")));
        match row {
            Some((pattern, Support::Obeyed)) => check_below(cx, &key, pattern),
            Some((_, Support::Harmless)) => {}
            Some((_, Support::Warned(message))) => cx.warn(&key, format!("is ignored: {message}")),
            Some((_, Support::Refused(message))) => cx.refuse(&key, message),
            None if name == EXTENSION => {
                cx.refuse(
                    &key,
                    "has no meaning here; move it to a service, a volume or the top level",
                );
            }
            None if name.starts_with("x-") => {}
            None => cx.refuse(&key, "is not supported; remove the key"),
        }
    }
}
