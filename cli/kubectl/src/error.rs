//! Errors of client commands, printed with kubectl's wording.

use client::core::error::plain_text;
use hosthttp::with_causes;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Status;

/// Error of a client command.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Printed with the prefix `error: `.
    #[error("{0}")]
    Message(String),
    /// Printed without a prefix.
    #[error("{0}")]
    Plain(String),
    /// The API server returned an error or could not be reached.
    #[error(transparent)]
    Server(#[from] client::ClientError),
    /// Like `Server`, for an object from a manifest.
    #[error("error when {action} {source_name:?}")]
    Sourced {
        /// Failed action, such as `creating`.
        action: &'static str,
        /// Path of the manifest.
        source_name: String,
        /// Error of the client.
        source: client::ClientError,
    },
    /// The client could not be created, for example because the kubeconfig is invalid.
    #[error(transparent)]
    Connect(#[from] client::ConnectError),
    /// A stream (exec, attach or port-forward) could not be opened.
    #[error("{}", stream_text(.0))]
    Stream(kube::Error),
    /// Stdout or a file could not be written or read.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// Several errors, each printed on its own line.
    #[error("{} errors", .0.len())]
    Many(Vec<Error>),
    /// Exit status of a command that has already printed everything.
    #[error("exit status {0}")]
    Exit(u8),
}

/// Result of a client command.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Returns an [`Error::Message`].
pub fn message<T>(text: impl Into<String>) -> Result<T> {
    Err(Error::Message(text.into()))
}

// === impl Error ===

impl From<api::json_path::JsonPathError> for Error {
    fn from(error: api::json_path::JsonPathError) -> Self {
        Self::Message(error.to_string())
    }
}

// Not `#[from]`: as a source, the error of kube would be printed with its debug dump.
impl From<kube::Error> for Error {
    fn from(error: kube::Error) -> Self {
        Self::Stream(error)
    }
}

impl Error {
    /// Returns the exit status of the process.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Exit(code) => *code,
            _ => 1,
        }
    }

    /// Whether the reader of stdout has closed it, which is not reported as an error.
    pub fn is_broken_pipe(&self) -> bool {
        matches!(self, Self::Io(error) if error.kind() == std::io::ErrorKind::BrokenPipe)
    }

    /// Whether the object does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Server(error) if error.is_not_found())
    }

    /// Combines the errors of several resources into one result.
    pub fn all(mut errors: Vec<Error>) -> Result<()> {
        match errors.len() {
            0 => Ok(()),
            1 => Err(errors.remove(0)),
            _ => Err(Self::Many(errors)),
        }
    }

    /// Prints the error to stderr.
    pub fn print(&self) {
        for line in self.lines() {
            report!("{line}");
        }
    }

    /// Returns the lines to print, with kubectl's wording.
    pub fn lines(&self) -> Vec<String> {
        match self {
            Self::Message(text) => vec![format!("error: {text}")],
            Self::Plain(text) => vec![text.clone()],
            Self::Server(client::ClientError::Status(status)) => vec![status_line(status, None)],
            Self::Sourced {
                action,
                source_name,
                source: client::ClientError::Status(status),
            } => {
                vec![status_line(
                    status,
                    Some(&format!("error when {action} \"{source_name}\": ")),
                )]
            }
            Self::Server(error) | Self::Sourced { source: error, .. } => {
                let cause = with_causes(error);
                vec![format!(
                    "Unable to connect to the server: {cause}{}",
                    certificate_advice(&cause)
                )]
            }
            Self::Stream(kube::Error::Api(status)) => {
                let reason = if status.reason.is_empty() {
                    "Unknown"
                } else {
                    &status.reason
                };
                vec![format!("Error from server ({reason}): {self}")]
            }
            Self::Stream(_) => vec![format!("error: {self}")],
            Self::Connect(error) => vec![format!("error: {}", with_causes(error))],
            Self::Io(error) => vec![format!("error: {error}")],
            Self::Many(errors) => errors.iter().flat_map(Self::lines).collect(),
            Self::Exit(_) => Vec::new(),
        }
    }
}

/// Describes an error of kube without the names of its types.
fn stream_text(error: &kube::Error) -> String {
    plain_text(&match error {
        kube::Error::Api(status) => status.message.clone(),
        kube::Error::HyperError(cause) => with_causes(cause),
        kube::Error::Service(cause) => {
            let cause: &(dyn std::error::Error + Send + Sync) = cause.as_ref();
            with_causes(cause)
        }
        other => with_causes(other),
    })
}

/// Formats an error status like kubectl: field errors as a list, everything else in one line.
fn status_line(status: &Status, prefix: Option<&str>) -> String {
    let prefix = prefix.unwrap_or_default();
    let text = plain_text(status.message.as_deref().unwrap_or("unknown"));
    match status.reason.as_deref() {
        Some("Invalid") => invalid(status, &text),
        Some("Unauthorized") if prefix.is_empty() => {
            format!("error: You must be logged in to the server ({text})")
        }
        Some(reason) if !reason.is_empty() => {
            format!("Error from server ({reason}): {prefix}{text}")
        }
        _ => format!("Error from server: {prefix}{text}"),
    }
}

fn invalid(status: &Status, text: &str) -> String {
    let Some(details) = &status.details else {
        return format!("The request is invalid: {text}");
    };
    let kind = details.kind.as_deref().unwrap_or_default();
    let name = details.name.as_deref().unwrap_or_default();
    let causes: Vec<String> = details
        .causes
        .iter()
        .flatten()
        .map(|cause| {
            let text = cause.message.as_deref().unwrap_or_default();
            match cause.field.as_deref().filter(|field| !field.is_empty()) {
                Some(field) => format!("{field}: {text}"),
                None => text.to_owned(),
            }
        })
        .collect();
    let head = match (kind.is_empty() && name.is_empty(), causes.is_empty()) {
        (false, _) => format!("The {kind} \"{name}\" is invalid"),
        (true, true) => format!("The request is invalid: {text}"),
        (true, false) => "The request is invalid".to_owned(),
    };
    match causes.as_slice() {
        [] => head,
        [one] => format!("{head}: {one}"),
        many => many.iter().fold(format!("{head}: "), |text, cause| {
            format!("{text}\n* {cause}")
        }),
    }
}

/// Returns advice for an error of rustls about the validity period or the issuer of a certificate; otherwise nothing.
fn certificate_advice(cause: &str) -> &'static str {
    if cause.contains("alert: CertificateExpired") {
        "; by the server's clock, the client certificate has expired or is not valid yet. Check that clock, or get a new kubeconfig with `orlop login USER@SERVER`"
    } else if cause.contains("certificate expired") || cause.contains("certificate not valid yet") {
        "; check the clocks of this host and the server"
    } else if cause.contains("UnknownIssuer") || cause.contains("alert: UnknownCA") {
        "; the kubeconfig is for another CA. If the cluster's CA was rotated, get a new one with `orlop login USER@SERVER`"
    } else {
        ""
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn check(status: serde_json::Value, prefix: Option<&str>, expected: &str) {
        let status: Status = serde_json::from_value(status).expect("a status");
        assert_eq!(status_line(&status, prefix), expected);
    }

    #[test]
    fn errors_about_the_validity_of_certificates_name_the_clock() {
        for (cause, names_clock) in [
            ("received fatal alert: CertificateExpired", true),
            ("timed out", false),
        ] {
            let lines = Error::Server(client::ClientError::transport(cause)).lines();
            assert_eq!(lines[0].contains("clock"), names_clock, "{lines:?}");
        }
    }

    #[test]
    fn errors_about_a_pruned_ca_name_the_login_command() {
        for cause in [
            "invalid peer certificate: UnknownIssuer",
            "received fatal alert: UnknownCA",
        ] {
            let lines = Error::Server(client::ClientError::transport(cause)).lines();
            assert!(lines[0].contains("`orlop login "), "{lines:?}");
        }
    }

    #[test]
    fn status_errors_have_the_wording_of_kubectl() {
        check(
            json!({"reason": "NotFound", "message": "pods \"x\" not found", "code": 404}),
            None,
            "Error from server (NotFound): pods \"x\" not found",
        );
        check(
            json!({"reason": "AlreadyExists", "message": "pods \"x\" already exists", "code": 409}),
            Some("error when creating \"f\": "),
            "Error from server (AlreadyExists): error when creating \"f\": pods \"x\" already exists",
        );
        check(
            json!({"reason": "Invalid", "message": "long", "details": {"kind": "Pod", "name": "x",
                "causes": [{"field": "spec.a", "message": "Required value"}]}}),
            None,
            "The Pod \"x\" is invalid: spec.a: Required value",
        );
        check(
            json!({"reason": "Invalid", "message": "long", "details": {"kind": "Pod", "name": "x", "causes": [
                {"field": "spec.a", "message": "one"}, {"field": "spec.b", "message": "two"}]}}),
            None,
            "The Pod \"x\" is invalid: \n* spec.a: one\n* spec.b: two",
        );
    }

    #[test]
    fn errors_of_libraries_have_no_dumps_or_links() {
        let status = json!({"status": "Failure", "reason": "BadRequest", "message": "not running", "code": 400});
        let error = Error::from(kube::Error::Api(
            serde_json::from_value(status).expect("a status"),
        ));
        assert_eq!(with_causes(&error), "not running");
        let lost =
            "peer closed connection without sending TLS close_notify: https://docs.rs/rustls/#eof";
        let error = Error::Server(client::ClientError::transport(lost));
        assert_eq!(
            error.to_string(),
            "request failed: the connection was closed unexpectedly"
        );
    }
}
