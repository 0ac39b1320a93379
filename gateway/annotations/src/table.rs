//! Types of the table that says how each annotation is handled.
//!
//! A [`Family`] contains the annotations of one Ingress controller, and an [`Entry`] describes one
//! or more of its annotations. Entries are written with these functions:
//!
//! - [`obey`] applies the annotation, and reports an invalid value.
//! - [`enforce`] applies the annotation, and blocks the Ingress if the value is invalid.
//! - [`harmless`] ignores the annotation silently.
//! - [`report`] ignores the annotation, and tells the user.
//! - [`block`] makes all requests of the Ingress fail with status 503, because ignoring the
//!   annotation could expose a backend.
//!
//! The arguments are the names, a text for messages and the reference page, and for `obey` and
//! `enforce` a parser that stores the value in the [`Settings`].

use crate::settings::Settings;
use crate::value::Parsed;

/// Prefix of the annotations of Traefik.
pub(crate) const TRAEFIK_PREFIX: &str = "traefik.ingress.kubernetes.io";
/// Parts of names that suggest a restriction of access.
const RESTRICTIVE_WORDS: &str = "access acl allow api-key apikey auth blacklist block cidr \
    client-ca client-cert csrf deny entry-points firewall geo internal jwt ldap login middleware \
    mtls oidc passw plugin polic private protect restrict saml secur snippet source-range sso \
    verify waf white";
/// Parts of names that cancel a match of [`RESTRICTIVE_WORDS`], as in `cors-allow-origin`.
const UNRESTRICTIVE_WORDS: &str = "access-log cors secure-backends";

/// Annotations of one controller.
pub(crate) struct Family {
    /// Name of the controller.
    #[cfg_attr(
        not(test),
        expect(dead_code, reason = "only the generated reference page uses it")
    )]
    pub title: &'static str,
    /// Prefixes of the keys, without the slash, separated by spaces. `*` at the start stands for
    /// any text.
    pub prefixes: &'static str,
    /// Entries. The first entry that matches a name is used.
    pub entries: &'static [Entry],
}

/// Annotations with the same handling.
#[derive(Clone, Copy)]
pub(crate) struct Entry {
    /// Names without the prefix, separated by spaces. `*` at the end stands for any rest.
    pub names: &'static str,
    pub handling: Handling,
    /// Effect of an annotation that is obeyed, or else the reason why it has none.
    pub note: &'static str,
    /// Returns whether a value needs no handling, because it only asks for what Orlop does anyway.
    pub is_harmless_value: fn(&str) -> bool,
    /// Whether the annotation concerns all paths of the Ingress's hostnames, including the paths of
    /// other Ingresses.
    pub is_host_wide: bool,
    /// Whether the annotation is reported instead of applied if the Ingress has another
    /// controller's class. For example, Traefik ignores nginx's `rewrite-target`, so Orlop ignores
    /// it in the class `traefik`.
    pub is_skipped_in_foreign_class: bool,
}

/// Stores the value of an annotation.
pub(crate) type Parser = fn(&mut Settings, &str) -> Parsed;

/// What Orlop does with an annotation.
#[derive(Clone, Copy)]
pub(crate) enum Handling {
    /// Obeys it. An invalid value is reported, and an empty one counts as missing.
    Obey(Parser),
    /// Obeys it. An invalid value blocks the Ingress.
    Enforce(Parser),
    /// Nothing: clients and backends notice no difference.
    Harmless,
    /// Reports that it has no effect.
    Report,
    /// Blocks the Ingress.
    Block,
    /// Blocks the Ingress, unless the function proves that the value restricts nothing. Then it is
    /// only reported.
    BlockUnless(fn(&str) -> bool),
}

pub(crate) const fn obey(names: &'static str, effect: &'static str, parser: Parser) -> Entry {
    Entry::new(names, Handling::Obey(parser), effect)
}

pub(crate) const fn enforce(names: &'static str, effect: &'static str, parser: Parser) -> Entry {
    Entry::new(names, Handling::Enforce(parser), effect)
}

pub(crate) const fn harmless(names: &'static str, reason: &'static str) -> Entry {
    Entry::new(names, Handling::Harmless, reason)
}

pub(crate) const fn report(names: &'static str, reason: &'static str) -> Entry {
    Entry::new(names, Handling::Report, reason)
}

pub(crate) const fn block(names: &'static str, reason: &'static str) -> Entry {
    Entry::new(names, Handling::Block, reason)
}

/// Returns the entry for a name that its family does not list.
pub(crate) fn entry_for_unknown_name(name: &str) -> Entry {
    let name = name.to_ascii_lowercase();
    let has_any = |words: &str| words.split_whitespace().any(|word| name.contains(word));
    if has_any(RESTRICTIVE_WORDS) && !has_any(UNRESTRICTIVE_WORDS) {
        block(
            "",
            "Orlop does not support it, and its name suggests that it restricts access",
        )
    } else {
        report("", "Orlop does not support it")
    }
}

// === impl Family ===

impl Family {
    pub fn has_prefix(&self, prefix: &str) -> bool {
        let matches = |pattern: &str| match pattern.strip_prefix('*') {
            Some(end) => prefix.ends_with(end),
            None => pattern == prefix,
        };
        self.prefixes.split_whitespace().any(matches)
    }

    pub fn entry(&self, name: &str) -> Option<Entry> {
        // Traefik ignores the case of names.
        let name = if self.prefixes == TRAEFIK_PREFIX {
            name.to_ascii_lowercase()
        } else {
            name.to_owned()
        };

        let matches = |pattern: &str| match pattern.strip_suffix('*') {
            Some(start) => name.starts_with(start),
            None => pattern == name,
        };
        self.entries
            .iter()
            .find(|entry| entry.names.split_whitespace().any(matches))
            .copied()
    }
}

// === impl Entry ===

impl Entry {
    pub const fn new(names: &'static str, handling: Handling, note: &'static str) -> Entry {
        Entry {
            names,
            handling,
            note,
            is_harmless_value: |_| false,
            is_host_wide: false,
            is_skipped_in_foreign_class: false,
        }
    }

    /// Makes the annotation harmless with the values that `is_harmless_value` accepts.
    pub const fn harmless_if(self, is_harmless_value: fn(&str) -> bool) -> Entry {
        Entry {
            is_harmless_value,
            ..self
        }
    }

    pub const fn skip_in_foreign_class(self) -> Entry {
        Entry {
            is_skipped_in_foreign_class: true,
            ..self
        }
    }

    pub const fn host_wide(self) -> Entry {
        Entry {
            is_host_wide: true,
            ..self
        }
    }
}
