//! Handles failed bind requests. An assumed pod is only forgotten when it is certain that it was
//! not bound; otherwise its resources could be given to a second pod.

use std::time::Duration;

use api_typed::object::Object as _;
use api_typed::pod::node_name;
use client_core::error::ClientError;
use k8s_openapi::api::core::v1::Pod;

/// Delay before the first retry. Each further delay is three times as long.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
/// Maximum delay between two attempts.
const MAX_BACKOFF: Duration = Duration::from_secs(10);

/// Bind request of one pod, with its retries.
#[derive(Debug)]
pub struct BindProgress<'a> {
    uid: &'a str,
    node: &'a str,
    retries: u32,
    /// Whether an earlier attempt may have succeeded.
    may_be_bound: bool,
}

/// Next step after a failed bind request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BindOutcome {
    /// The request may have succeeded: repeat it after this delay. It is idempotent, because it
    /// binds the pod to the same node.
    RetryAfter(Duration),
    /// Read the pod and pass it to [`BindProgress::on_pod_read`].
    Read,
    /// The pod is bound to the requested node.
    Bound,
    /// The pod was not bound.
    Fail,
}

// === impl BindProgress ===

impl<'a> BindProgress<'a> {
    /// Creates the bind request of the pod with this uid.
    pub fn new(uid: &'a str, node: &'a str) -> Self {
        Self {
            uid,
            node,
            retries: 0,
            may_be_bound: false,
        }
    }

    /// Handles a failed attempt. If an earlier attempt may have succeeded, a rejection does not
    /// prove that the pod is not bound.
    pub fn failed(&mut self, error: &ClientError) -> BindOutcome {
        self.may_be_bound |= error.is_outcome_unknown();

        if error.is_not_found() {
            BindOutcome::Fail
        } else if self.may_be_bound && error.is_transient() {
            BindOutcome::RetryAfter(self.backoff())
        } else if self.may_be_bound || error.is_conflict() {
            BindOutcome::Read
        } else {
            BindOutcome::Fail
        }
    }

    /// Handles the pod as read from the API server, or the error. Never returns
    /// [`BindOutcome::Read`].
    pub fn on_pod_read(&mut self, pod: Result<&Pod, &ClientError>) -> BindOutcome {
        match pod {
            Ok(pod) if is_bound(pod, self.uid, self.node) => BindOutcome::Bound,
            Err(error) if error.is_transient() => BindOutcome::RetryAfter(self.backoff()),
            _ => BindOutcome::Fail,
        }
    }

    fn backoff(&mut self) -> Duration {
        let backoff = INITIAL_BACKOFF
            .saturating_mul(3_u32.saturating_pow(self.retries))
            .min(MAX_BACKOFF);
        self.retries += 1;
        backoff
    }
}

/// Returns whether this is the same pod, bound to the requested node.
fn is_bound(pod: &Pod, uid: &str, node: &str) -> bool {
    pod.uid() == uid && node_name(pod) == Some(node)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Status;
    use serde_json::json;

    use super::*;

    fn error(code: i32) -> ClientError {
        match code {
            0 => ClientError::transport("connection reset"),
            code => ClientError::Status(Box::new(Status {
                code: Some(code),
                ..Status::default()
            })),
        }
    }

    /// Checks the next steps after these errors: a delay in milliseconds, `read` or `fail`.
    fn check(codes: &[i32], expected: &str) {
        let mut binding = BindProgress::new("u", "n");
        let steps = codes
            .iter()
            .map(|code| match binding.failed(&error(*code)) {
                BindOutcome::RetryAfter(backoff) => backoff.as_millis().to_string(),
                BindOutcome::Read => "read".to_owned(),
                BindOutcome::Fail => "fail".to_owned(),
                BindOutcome::Bound => "bound".to_owned(),
            });
        assert_eq!(steps.collect::<Vec<_>>().join(" "), expected, "{codes:?}");
    }

    #[test]
    fn fails_only_if_pod_is_certainly_not_bound() {
        check(&[403], "fail");
        check(&[503], "fail");
        check(&[404], "fail");
        check(&[409], "read");
        check(&[504, 409], "100 read");
        check(&[504, 403], "100 read");
        check(&[0, 503, 404], "100 300 fail");
        check(
            &[0, 0, 0, 0, 0, 504, 0],
            "100 300 900 2700 8100 10000 10000",
        );
    }

    #[test]
    fn read_checks_uid_and_node() {
        let pod = |uid: &str, node: &str| {
            serde_json::from_value::<Pod>(json!({
                "metadata": {"uid": uid},
                "spec": {"containers": [], "nodeName": node},
            }))
            .unwrap()
        };
        let read = |pod: Result<&Pod, &ClientError>| BindProgress::new("u", "n").on_pod_read(pod);
        assert_eq!(read(Ok(&pod("u", "n"))), BindOutcome::Bound);
        assert_eq!(read(Ok(&pod("v", "n"))), BindOutcome::Fail);
        assert_eq!(read(Ok(&pod("u", "other"))), BindOutcome::Fail);
        assert_eq!(read(Err(&error(404))), BindOutcome::Fail);
        assert_eq!(
            read(Err(&error(503))),
            BindOutcome::RetryAfter(INITIAL_BACKOFF)
        );
    }
}
