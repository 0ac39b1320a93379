//! Decides which requests the proxy passes to the API server.

use clap::Args;
use regex::Regex;

/// Flags that restrict the requests. Each is a list of regular expressions, separated by commas.
#[derive(Args, Clone, Debug)]
pub struct FilterArgs {
    /// Regular expressions for the hosts that requests may name, and whose web pages may send requests
    #[arg(
        long,
        value_name = "REGEX",
        value_delimiter = ',',
        default_value = r"^localhost$,^127\.0\.0\.1$,^\[::1\]$"
    )]
    accept_hosts: Vec<Regex>,
    /// Regular expressions for the paths to accept
    #[arg(
        long,
        value_name = "REGEX",
        value_delimiter = ',',
        default_value = "^.*"
    )]
    accept_paths: Vec<Regex>,
    /// Regular expressions for the paths to reject, even if --accept-paths matches
    #[arg(
        long,
        value_name = "REGEX",
        value_delimiter = ',',
        default_value = "^/api/.*/pods/.*/exec,^/api/.*/pods/.*/attach"
    )]
    reject_paths: Vec<Regex>,
    /// Regular expressions for the HTTP methods to reject, such as POST,PUT,PATCH
    #[arg(
        long,
        value_name = "REGEX",
        value_delimiter = ',',
        default_value = "^$"
    )]
    reject_methods: Vec<Regex>,
    /// Accept all requests. On a port, every web page that you open can then use your credentials
    #[arg(long)]
    pub disable_filter: bool,
}

// === impl FilterArgs ===

impl FilterArgs {
    /// Whether a request is accepted. `host` is its Host header, and `path` is still percent-encoded.
    pub fn accepts(&self, method: &str, host: &str, path: &str) -> bool {
        if self.disable_filter {
            return true;
        }
        let Some(path) = canonical_path(path) else {
            return false;
        };
        let host = match host.rsplit_once(':') {
            Some((name, _port)) if !host.ends_with(']') => name,
            _ => host,
        };
        let matches =
            |patterns: &[Regex], text: &str| patterns.iter().any(|pattern| pattern.is_match(text));
        matches(&self.accept_hosts, host)
            && matches(&self.accept_paths, &path)
            && !matches(&self.reject_paths, &path)
            && !matches(&self.reject_methods, method)
    }

    /// Whether a web page with this Origin header may send a request. Browsers let every page send a POST to a local
    /// port, and read from a WebSocket, such as a watch of Secrets (RFC 6455, section 10.2).
    pub fn accepts_origin(&self, origin: &[u8]) -> bool {
        let uri = http::Uri::try_from(origin)
            .ok()
            .filter(|uri| uri.scheme().is_some());
        let host = uri.as_ref().and_then(http::Uri::host);
        self.disable_filter
            || host.is_some_and(|host| {
                self.accept_hosts
                    .iter()
                    .any(|pattern| pattern.is_match(host))
            })
    }
}

/// Decodes a path. Returns `None` if a server could resolve it to another one than the patterns see.
pub fn canonical_path(path: &str) -> Option<String> {
    let segments: Vec<String> = path
        .split('/')
        .map(api::url_encoding::decode_segment)
        .collect::<Option<_>>()?;
    let path = segments.join("/");
    let is_ambiguous = path.contains("//")
        || path.contains(char::is_control)
        || path
            .split('/')
            .any(|segment| segment == "." || segment == "..");
    (!is_ambiguous).then_some(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(flags: &str, request: &str, expected: bool) {
        let words: Vec<&str> = request.split(' ').collect();
        let filter: FilterArgs = crate::test_arguments::parse(flags);
        assert_eq!(
            filter.accepts(words[0], words[1], words[2]),
            expected,
            "{request}"
        );
    }

    #[test]
    fn only_local_hosts_are_accepted_by_default() {
        for host in [
            "localhost",
            "localhost:8001",
            "127.0.0.1:1",
            "[::1]",
            "[::1]:8001",
        ] {
            check("", &format!("GET {host} /api/"), true);
        }
        for host in ["", "localhost.example.com", "example.com:8001"] {
            check("", &format!("GET {host} /api"), false);
        }
        check("--accept-hosts=^a$,^b$", "GET b /api", true);
    }

    #[test]
    fn pages_of_other_hosts_are_refused() {
        for (flags, origin, expected) in [
            ("", "http://localhost:3000", true),
            ("", "http://[::1]:8001", true),
            ("", "https://evil.example", false),
            ("", "http://localhost.example", false),
            ("", "null", false),
            ("--accept-hosts=^ui$", "https://ui", true),
            ("--disable-filter", "null", true),
        ] {
            let filter: FilterArgs = crate::test_arguments::parse(flags);
            assert_eq!(
                filter.accepts_origin(origin.as_bytes()),
                expected,
                "{origin}"
            );
        }
    }

    #[test]
    fn rejected_paths_cannot_be_disguised() {
        for path in [
            "/api/v1/pods/a/exec",
            "/api/v1/pods/a/%65xec",
            "//api/v1/pods/a/exec",
            "/x/../api/v1/pods/a/attach",
        ] {
            check("", &format!("POST localhost {path}"), false);
            check("--disable-filter", &format!("POST other {path}"), true);
        }
        check(
            "--accept-paths=^/version",
            "GET localhost /version/%2e%2e/api",
            false,
        );
        check("--accept-paths=^/version", "GET localhost /api", false);
        check(
            "--reject-paths=secrets",
            "GET localhost /api/v1/secrets",
            false,
        );
        check("--reject-methods=POST,PUT", "PUT localhost /api", false);
    }
}
