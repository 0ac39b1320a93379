//! Translates the names of Compose into Kubernetes names. Each result depends only on the name that
//! it stands for.

use api::names::{is_dns1123_subdomain, is_label_value};
use oci::Digest;

/// Maximum length of an object's name. The rest of a DNS label is for suffixes, such as the
/// revision of a Job.
const MAX_LENGTH: usize = 48;
/// Number of hexadecimal digits that tell shortened names apart.
const HASH_LENGTH: usize = 6;

/// Returns the name of the objects and the container of a service, or of the claim of a volume: a
/// DNS label that starts with a letter.
pub fn object_name(name: &str) -> String {
    let replaced = name
        .to_ascii_lowercase()
        .replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    let mut label = replaced.trim_matches('-').to_owned();
    if !label.starts_with(|c: char| c.is_ascii_lowercase()) {
        label.insert(0, 'x');
    }
    if label.len() > MAX_LENGTH {
        with_hash(&label, name)
    } else {
        label
    }
}

/// Returns the value of [`SERVICE_LABEL`](api_typed::app::SERVICE_LABEL) for a service: its name,
/// if a label can have it.
pub fn service_label(name: &str) -> String {
    if is_label_value(name) {
        name.to_owned()
    } else {
        object_name(name)
    }
}

/// Returns a name like [`object_name`] for a path. Different paths get different names.
pub(crate) fn path_name(prefix: &str, path: &str) -> String {
    let words = path
        .split(|c: char| !c.is_ascii_alphanumeric())
        .filter(|word| !word.is_empty());
    let words: Vec<&str> = [prefix].into_iter().chain(words).collect();
    with_hash(&words.join("-").to_ascii_lowercase(), path)
}

fn with_hash(label: &str, original: &str) -> String {
    let start: String = label.chars().take(MAX_LENGTH - HASH_LENGTH - 1).collect();
    format!(
        "{}-{}",
        start.trim_end_matches('-'),
        &Digest::of(original.as_bytes()).hex()[..HASH_LENGTH]
    )
}

/// Returns a hostname of an Ingress in lower case, or `None` if it is invalid.
pub(crate) fn hostname(text: &str) -> Option<String> {
    let host = text.to_ascii_lowercase();
    let is_address = host.parse::<std::net::IpAddr>().is_ok();
    (is_dns1123_subdomain(host.strip_prefix("*.").unwrap_or(&host)) && !is_address).then_some(host)
}

/// Parses the number of a port, which is not 0.
pub(crate) fn port(text: &str) -> Option<u16> {
    text.parse().ok().filter(|port| *port > 0)
}
