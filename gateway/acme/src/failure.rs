//! Converts the errors of libraries and of the API server to the failures of an attempt.

use std::error::Error;

use acme_core::record::Failure;
use instant_acme::Problem;

/// Returns the failure for an error of a request to the issuer.
pub(crate) fn from_issuer_error(error: instant_acme::Error) -> Failure {
    match error {
        instant_acme::Error::Api(problem) => {
            let message = format!("the issuer refused the request: {}", describe(&problem));
            Failure::of_problem(
                problem.r#type.as_deref().unwrap_or_default(),
                problem.status,
                message,
            )
        }
        error => to_interruption("the request to the issuer failed")(error),
    }
}

/// Returns a function that converts an error into a temporary failure. The message is `what`,
/// followed by the root cause of the error.
pub(crate) fn to_interruption<E: Error + 'static>(what: &str) -> impl Fn(E) -> Failure {
    move |error| {
        let mut cause: &dyn Error = &error;
        while let Some(source) = cause.source() {
            cause = source;
        }
        Failure::interrupted(format!("{what}: {cause}"))
    }
}

/// Returns the details of a problem and its subproblems.
pub(crate) fn describe(problem: &Problem) -> String {
    let details = problem
        .subproblems
        .iter()
        .filter_map(|problem| problem.detail.as_deref());
    let summary = problem
        .detail
        .as_deref()
        .or(problem.r#type.as_deref())
        .unwrap_or("no reason given");
    std::iter::once(summary)
        .chain(details)
        .collect::<Vec<_>>()
        .join("; ")
}
