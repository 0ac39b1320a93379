//! Requests for the explanations of a server (docs/adr/045-explanations.md).

use client::{Client, ClientError};
use explain_types::review::{Answer, PATH, Question};
use futures::future::BoxFuture;
use http::Method;
use serde_json::{Value, json};

/// Returns the server's answer to a question.
pub fn ask<'a>(
    client: &'a Client,
    question: &'a Question,
) -> BoxFuture<'a, Result<Answer, ClientError>> {
    Box::pin(async move {
        let body = json!({"apiVersion": "orlop.dev/v1", "kind": "Explanation", "spec": question})
            .to_string();
        let request = Client::new_request_with_body(Method::POST, PATH, "application/json", body)?;
        let mut review: Value = client.request(request).await?;
        serde_json::from_value(
            review
                .get_mut("status")
                .map(Value::take)
                .unwrap_or_default(),
        )
        .map_err(ClientError::Decode)
    })
}
