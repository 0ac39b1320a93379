//! Validation of names, with the error messages of Kubernetes, and generated names.
//!
//! Validation functions return an empty list if the name is valid.

use rand::Rng;

/// Maximum length of a DNS label.
pub const LABEL_MAX: usize = 63;
/// Maximum length of a DNS subdomain.
pub const SUBDOMAIN_MAX: usize = 253;

const LABEL_MESSAGE: &str = "a lowercase RFC 1123 label must consist of lower case alphanumeric characters or '-', and must start and end with an alphanumeric character (e.g. 'my-name',  or '123-abc', regex used for validation is '[a-z0-9]([-a-z0-9]*[a-z0-9])?')";
const SUBDOMAIN_MESSAGE: &str = "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' or '.', and must start and end with an alphanumeric character (e.g. 'example.com', regex used for validation is '[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')";
const LABEL_1035_MESSAGE: &str = "a DNS-1035 label must consist of lower case alphanumeric characters or '-', start with an alphabetic character, and end with an alphanumeric character (e.g. 'my-name',  or 'abc-123', regex used for validation is '[a-z]([-a-z0-9]*[a-z0-9])?')";
const QUALIFIED_NAME_MESSAGE: &str = "must consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character (e.g. 'MyName',  or 'my.name',  or '123-abc', regex used for validation is '([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]')";
const LABEL_VALUE_MESSAGE: &str = "a valid label must be an empty string or consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character (e.g. 'MyValue',  or 'my_value',  or '12345', regex used for validation is '(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?')";
const SEARCH_DOMAIN_MESSAGE: &str = "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '_', '-' or '.', and must start and end with an alphanumeric character (e.g. 'example.com', regex used for validation is '_?[a-z0-9]([-_a-z0-9]*[a-z0-9])?(\\._?[a-z0-9]([-_a-z0-9]*[a-z0-9])?)*')";
const SYSCTL_MESSAGE: &str = "must have at most 253 characters and match regex ^([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\\./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?$";
const ENV_VAR_MESSAGE: &str = "a valid environment variable name must consist only of printable ASCII characters other than '='";
const CONFIG_KEY_MESSAGE: &str = "a valid config key must consist of alphanumeric characters, '-', '_' or '.' (e.g. 'key.name',  or 'KEY_NAME',  or 'key-name', regex used for validation is '[-._a-zA-Z0-9]+')";

/// Returns the message for a name that is too long.
pub fn too_long(max: usize) -> String {
    format!("must be no more than {max} bytes")
}

fn check_name(text: &str, max: usize, is_valid: bool, message: &str) -> Vec<String> {
    let mut reasons = Vec::new();
    if text.len() > max {
        reasons.push(too_long(max));
    }
    if !is_valid {
        reasons.push(message.to_owned());
    }
    reasons
}

/// Same as [`check_name`]. Kubernetes gives the maximum length of DNS names in characters.
fn check_dns_name(text: &str, max: usize, is_valid: bool, message: &str) -> Vec<String> {
    let length = (text.len() > max).then(|| format!("must be no more than {max} characters"));
    length
        .into_iter()
        .chain((!is_valid).then(|| message.to_owned()))
        .collect()
}

/// Whether a text has the format of a DNS label, except for underscores inside of it.
fn is_label_with_underscores(text: &str) -> bool {
    is_label_format(&text.replace('_', "-"))
}

fn is_lower_alphanumeric(byte: u8) -> bool {
    byte.is_ascii_lowercase() || byte.is_ascii_digit()
}

fn is_label_format(text: &str) -> bool {
    let bytes = text.as_bytes();
    bytes
        .iter()
        .all(|&byte| is_lower_alphanumeric(byte) || byte == b'-')
        && bytes
            .first()
            .is_some_and(|&byte| is_lower_alphanumeric(byte))
        && bytes
            .last()
            .is_some_and(|&byte| is_lower_alphanumeric(byte))
}

fn is_qualified_format(text: &str) -> bool {
    let bytes = text.as_bytes();
    bytes
        .iter()
        .all(|&byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.'))
        && bytes.first().is_some_and(u8::is_ascii_alphanumeric)
        && bytes.last().is_some_and(u8::is_ascii_alphanumeric)
}

/// Validates a DNS label (RFC 1123), such as the name of a namespace, container or volume.
pub fn dns1123_label(text: &str) -> Vec<String> {
    let message = if text.split('.').all(is_label_format) {
        "must not contain dots"
    } else {
        LABEL_MESSAGE
    };
    check_dns_name(text, LABEL_MAX, is_label_format(text), message)
}

/// Validates a DNS subdomain (RFC 1123): the name of most objects.
pub fn dns1123_subdomain(text: &str) -> Vec<String> {
    check_dns_name(
        text,
        SUBDOMAIN_MAX,
        text.split('.').all(is_label_format),
        SUBDOMAIN_MESSAGE,
    )
}

/// Validates a DNS label that starts with a letter (RFC 1035), such as the plural name of a CRD.
pub fn dns1035_label(text: &str) -> Vec<String> {
    let is_valid =
        is_label_format(text) && text.as_bytes().first().is_some_and(u8::is_ascii_lowercase);
    check_dns_name(text, LABEL_MAX, is_valid, LABEL_1035_MESSAGE)
}

/// Validates a qualified name, `[subdomain/]name`: a key of labels, annotations or taints, or an extended resource.
pub fn qualified_name(text: &str) -> Vec<String> {
    let mut reasons = Vec::new();
    let name = match text.split_once('/') {
        None => text,
        Some((_, name)) if name.contains('/') => {
            let message =
                "with an optional DNS subdomain prefix and '/' (e.g. 'example.com/MyName')";
            return vec![format!(
                "a valid label key {QUALIFIED_NAME_MESSAGE} {message}"
            )];
        }
        Some(("", name)) => {
            reasons.push("prefix part must be non-empty".to_owned());
            name
        }
        Some((prefix, name)) => {
            reasons.extend(
                dns1123_subdomain(prefix)
                    .into_iter()
                    .map(|reason| format!("prefix part {reason}")),
            );
            name
        }
    };
    if name.is_empty() {
        reasons.push("name part must be non-empty".to_owned());
    } else if name.len() > LABEL_MAX {
        reasons.push(format!("name part {}", too_long(LABEL_MAX)));
    }
    if !is_qualified_format(name) {
        reasons.push(format!("name part {QUALIFIED_NAME_MESSAGE}"));
    }
    reasons
}

/// Validates the value of a label.
pub fn label_value(text: &str) -> Vec<String> {
    check_name(
        text,
        LABEL_MAX,
        text.is_empty() || is_qualified_format(text),
        LABEL_VALUE_MESSAGE,
    )
}

/// Validates the name of an environment variable.
pub fn env_var_name(text: &str) -> Vec<String> {
    if text.is_empty() {
        return vec!["environment variable name must not be empty".to_owned()];
    }
    let is_valid = text
        .bytes()
        .all(|byte| (b' '..=b'~').contains(&byte) && byte != b'=');
    check_name(text, usize::MAX, is_valid, ENV_VAR_MESSAGE)
}

/// Validates a key of a ConfigMap or Secret.
pub fn config_map_key(text: &str) -> Vec<String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    let mut reasons = check_name(
        text,
        SUBDOMAIN_MAX,
        !text.is_empty() && text.bytes().all(is_allowed),
        CONFIG_KEY_MESSAGE,
    );
    match text {
        "." => reasons.push("must not be '.'".to_owned()),
        ".." => reasons.push("must not be '..'".to_owned()),
        text if text.starts_with("..") => reasons.push("must not start with '..'".to_owned()),
        _ => {}
    }
    reasons
}

/// Validates the name of a port.
pub fn port_name(text: &str) -> Vec<String> {
    let mut reasons = Vec::new();
    let mut add = |invalid: bool, message: &str| {
        if invalid {
            reasons.push(message.to_owned());
        }
    };
    add(text.len() > 15, "must be no more than 15 characters");
    let has_allowed_characters = text
        .bytes()
        .all(|byte| is_lower_alphanumeric(byte) || byte == b'-')
        && !text.is_empty();
    add(
        !has_allowed_characters,
        "must contain only alpha-numeric characters (a-z, 0-9), and hyphens (-)",
    );
    add(
        !text.bytes().any(|byte| byte.is_ascii_lowercase()),
        "must contain at least one letter (a-z)",
    );
    add(text.contains("--"), "must not contain consecutive hyphens");
    add(
        text.starts_with('-') || text.ends_with('-'),
        "must not begin or end with a hyphen",
    );
    reasons
}

/// Validates a name that is one segment of a URL path: the name of an RBAC object.
pub fn path_segment(text: &str) -> Vec<String> {
    match text {
        "." => return vec!["may not be '.'".to_owned()],
        ".." => return vec!["may not be '..'".to_owned()],
        _ => {}
    }
    ['/', '%']
        .iter()
        .filter(|letter| text.contains(**letter))
        .map(|letter| format!("may not contain '{letter}'"))
        .collect()
}

/// Validates a DNS search domain: a subdomain that can have underscores (KEP-4427).
pub(crate) fn dns_search_domain(text: &str) -> Vec<String> {
    let is_valid = text
        .split('.')
        .all(|label| is_label_with_underscores(label.strip_prefix('_').unwrap_or(label)));
    check_dns_name(text, SUBDOMAIN_MAX, is_valid, SEARCH_DOMAIN_MESSAGE)
}

/// Validates the name of a sysctl, with dots or slashes.
pub(crate) fn sysctl_name(text: &str) -> Vec<String> {
    let is_valid =
        text.len() <= SUBDOMAIN_MAX && text.split(['.', '/']).all(is_label_with_underscores);
    check_name(text, usize::MAX, is_valid, SYSCTL_MESSAGE)
}

/// Validates a file path without `..`.
pub(crate) fn path_without_backsteps(text: &str) -> Vec<String> {
    check_name(
        text,
        usize::MAX,
        text.split('/').all(|part| part != ".."),
        "must not contain '..'",
    )
}

/// Validates a relative file path without `..`.
pub(crate) fn relative_path(text: &str) -> Vec<String> {
    [
        check_name(
            text,
            usize::MAX,
            !text.starts_with('/'),
            "must be a relative path",
        ),
        path_without_backsteps(text),
    ]
    .concat()
}

/// Whether the part of a name before its first slash is the domain or one of its subdomains.
pub(crate) fn is_in_domain(name: &str, domain: &str) -> bool {
    let host = name
        .split('/')
        .next()
        .and_then(|host| host.strip_suffix(domain));
    host.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

/// Whether a name is a DNS label.
pub fn is_dns1123_label(text: &str) -> bool {
    text.len() <= LABEL_MAX && is_label_format(text)
}

/// Whether a name is a DNS subdomain.
pub fn is_dns1123_subdomain(text: &str) -> bool {
    text.len() <= SUBDOMAIN_MAX && text.split('.').all(is_label_format)
}

/// Whether a name is a DNS label that starts with a letter.
pub fn is_dns1035_label(text: &str) -> bool {
    dns1035_label(text).is_empty()
}

/// Whether a key is a qualified name.
pub fn is_qualified_name(text: &str) -> bool {
    qualified_name(text).is_empty()
}

/// Whether a value is a valid label value.
pub fn is_label_value(text: &str) -> bool {
    text.len() <= LABEL_MAX && (text.is_empty() || is_qualified_format(text))
}

/// Characters of generated names, as in Kubernetes: without vowels, 0, 1 and 3, so that they do not form words.
const SAFE_CHARACTERS: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
const SUFFIX_LENGTH: usize = 5;

/// Returns `base` with five random characters. Truncates `base` so that the name is not longer than a DNS label.
pub fn generate_name(base: &str, rng: &mut (impl Rng + ?Sized)) -> String {
    let mut end = base.len().min(LABEL_MAX - SUFFIX_LENGTH);
    while !base.is_char_boundary(end) {
        end -= 1;
    }
    let mut name = String::with_capacity(end + SUFFIX_LENGTH);
    name.push_str(&base[..end]);
    name.extend(
        (0..SUFFIX_LENGTH)
            .map(|_| char::from(SAFE_CHARACTERS[rng.random_range(0..SAFE_CHARACTERS.len())])),
    );
    name
}

/// Replaces each byte by a safe character, as in the label `pod-template-hash`.
pub fn safe_encode(text: &str) -> String {
    text.bytes()
        .map(|byte| char::from(SAFE_CHARACTERS[usize::from(byte) % SAFE_CHARACTERS.len()]))
        .collect()
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    #[test]
    fn validates_names() {
        assert!(dns1123_subdomain("web.example-1").is_empty());
        assert_eq!(dns1123_subdomain("Web").len(), 1);
        assert_eq!(
            dns1123_label(&"a".repeat(64)),
            ["must be no more than 63 characters"]
        );
        assert!(!is_dns1035_label("1abc"));
        assert!(qualified_name("example.com/My_name").is_empty());
        assert_eq!(qualified_name("/x"), ["prefix part must be non-empty"]);
        assert!(qualified_name("a/b/c")[0].starts_with("a valid label key must"));
        assert!(label_value("").is_empty());
        assert_eq!(label_value("-x").len(), 1);
        assert!(config_map_key("a.b_c").is_empty());
        assert_eq!(config_map_key("../x").len(), 2);
        assert_eq!(port_name("-").len(), 2);
        assert_eq!(
            path_segment("a/b%"),
            ["may not contain '/'", "may not contain '%'"]
        );
    }

    #[test]
    fn generated_names_are_valid_labels() {
        let mut rng = rand_chacha::ChaCha8Rng::seed_from_u64(1);
        let name = generate_name(&format!("{}-", "x".repeat(80)), &mut rng);
        assert_eq!(name.len(), LABEL_MAX);
        assert!(is_dns1123_label(&name));
        assert_eq!(generate_name("web-", &mut rng).len(), 9);
    }
}
