//! Changes records through a webhook, for DNS providers without built-in support. The requests are
//! compatible with the `httpreq` provider of the ACME client lego.

use acme_core::dns::TxtRecord;
use acme_core::record::Failure;
use http::Method;
use serde_json::json;

use super::{Change, http_api};

/// Adds or removes a record.
pub(super) async fn apply(
    url: &str,
    token: Option<&str>,
    change: Change,
    record: &TxtRecord,
) -> Result<(), Failure> {
    let path = match change {
        Change::Add => "present",
        Change::Remove => "cleanup",
    };
    let body = json!({"fqdn": format!("{}.", record.name), "value": record.value});

    let (status, _) =
        http_api::send(Method::POST, &format!("{url}/{path}"), token, Some(body)).await?;
    if status.is_success() {
        Ok(())
    } else {
        Err(Failure::interrupted(format!(
            "the webhook answers {status}"
        )))
    }
}
