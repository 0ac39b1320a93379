//! Recognizes snippets of nginx configuration that cannot restrict access. No snippet is ever
//! executed.

/// Directives that only add headers to responses, or tune buffers, logs, compression and timeouts.
const HARMLESS_DIRECTIVES: &str = "access_log add_header charset chunked_transfer_encoding \
    client_body_buffer_size client_body_timeout expires gzip gzip_comp_level gzip_min_length \
    gzip_proxied gzip_types gzip_vary keepalive_timeout large_client_header_buffers \
    more_set_headers proxy_buffer_size proxy_buffering proxy_buffers proxy_connect_timeout \
    proxy_http_version proxy_read_timeout proxy_request_buffering proxy_send_timeout send_timeout \
    server_tokens";
/// Headers that an authentication server gets anyway. The documentation of Authelia and Authentik
/// sets them in snippets.
const AUTH_HEADERS: [(&str, &str); 7] = [
    ("X-Forwarded-For", "$remote_addr;"),
    ("X-Forwarded-Host", "$http_host;"),
    ("X-Forwarded-Method", "$request_method;"),
    ("X-Forwarded-Proto", "$scheme;"),
    ("X-Original-Method", "$request_method;"),
    ("X-Original-URL", "$scheme://$http_host$request_uri;"),
    ("X-Real-IP", "$remote_addr;"),
];

/// Returns whether each line is empty, or sets one of [`AUTH_HEADERS`].
pub(super) fn sets_usual_auth_headers(snippet: &str) -> bool {
    snippet.lines().all(|line| {
        let words: Vec<_> = line.split_whitespace().collect();
        match words[..] {
            [] => true,
            ["proxy_set_header", name, value] => is_usual_auth_header(name, value),
            _ => false,
        }
    })
}

fn is_usual_auth_header(name: &str, value: &str) -> bool {
    AUTH_HEADERS.iter().any(|&(usual_name, usual_value)| {
        usual_name.eq_ignore_ascii_case(name) && usual_value == value
    })
}

/// Returns whether each line is a comment, or exactly one of [`HARMLESS_DIRECTIVES`].
pub(super) fn restricts_nothing(snippet: &str) -> bool {
    snippet
        .lines()
        .map(str::trim)
        .all(|line| line.is_empty() || line.starts_with('#') || is_harmless_directive(line))
}

/// Returns whether a line consists of a single directive from [`HARMLESS_DIRECTIVES`].
fn is_harmless_directive(line: &str) -> bool {
    let Some(directive) = line.strip_suffix(';') else {
        return false;
    };
    let Some((name, arguments)) = directive.split_once([' ', '\t']) else {
        return false;
    };

    // Reject arguments that could hide a second directive. As in nginx, a quote only opens a string
    // at the start of an argument.
    let mut open_quote = None;
    let mut previous = ' ';
    for character in arguments.chars() {
        match (open_quote, character) {
            (_, '\\') | (None, ';' | '{' | '}' | '#') => return false,
            (None, '"' | '\'') if previous == ' ' => open_quote = Some(character),
            (None, '"' | '\'') => return false,
            (Some(open), _) if open == character => open_quote = None,
            _ => {}
        }
        previous = character;
    }

    open_quote.is_none()
        && HARMLESS_DIRECTIVES
            .split_whitespace()
            .any(|known| known == name)
}
