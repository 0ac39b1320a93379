//! Translates the filter `ExternalAuth` (GEP-1494).

use api_typed::gateway_api::ExternalAuthFilter;
use gateway_core::model::{AuthDialect, Filter, ForwardAuth, Template};

use super::{Problem, RuleTranslator};

/// Reason why the filter cannot be enforced.
#[derive(Debug, thiserror::Error)]
enum ExternalAuthError {
    #[error("the protocol {0} is not supported; use HTTP")]
    Protocol(String),
    #[error("forwardBody is not supported")]
    ForwardBody,
    #[error("its backendRef cannot be used")]
    Backend,
    #[error(transparent)]
    Filter(#[from] super::RouteError),
}

impl RuleTranslator<'_, '_> {
    /// Returns the filter, or one that responds with status 503 if it cannot be enforced.
    pub(super) fn external_auth(&mut self, spec: &ExternalAuthFilter) -> Filter {
        self.forward_auth(spec).unwrap_or_else(|error| {
            let message = format!("cannot enforce the filter ExternalAuth: {error}");
            self.report(Problem::new(
                "UnsupportedValue",
                format!("{message}; requests get status 503"),
            ));
            Filter::Unavailable(message)
        })
    }

    fn forward_auth(&mut self, spec: &ExternalAuthFilter) -> Result<Filter, ExternalAuthError> {
        if spec.protocol != "HTTP" {
            return Err(ExternalAuthError::Protocol(spec.protocol.clone()));
        }
        if spec.forward_body.max_size > 0 {
            return Err(ExternalAuthError::ForwardBody);
        }

        let prefix = match spec.http.path.trim_matches('/') {
            "" => String::new(),
            path => format!("/{path}"),
        };
        let Template(prefix) = Template::literal(&prefix);
        let copied = &spec.http.allowed_response_headers;
        let filter = Filter::ForwardAuth(Box::new(ForwardAuth {
            dialect: AuthDialect::GatewayApi,
            service: Some(
                self.service(&spec.backend_ref)
                    .ok_or(ExternalAuthError::Backend)?,
            ),
            url: Template(format!("http://${{http_host}}{prefix}$request_uri")),
            request_headers: Some(spec.http.allowed_headers.clone()),
            response_headers: if copied.is_empty() {
                vec!["*".to_owned()]
            } else {
                copied.clone()
            },
            ..ForwardAuth::default()
        }));
        filter.validate()?;
        Ok(filter)
    }
}
