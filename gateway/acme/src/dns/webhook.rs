//! Webhook for other DNS providers, with the requests of the provider `httpreq` of lego.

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
    let path = if change == Change::Add {
        "present"
    } else {
        "cleanup"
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
