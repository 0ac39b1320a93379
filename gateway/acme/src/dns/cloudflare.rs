//! DNS records at Cloudflare
//! (<https://developers.cloudflare.com/api/resources/dns/subresources/records/>).

use acme_core::dns::TxtRecord;
use acme_core::record::Failure;
use http::Method;
use serde_json::{Value, json};

use super::{Change, TTL, http_api};

/// Client of the API.
struct Api<'a> {
    url: &'a str,
    token: &'a str,
}

/// Adds or removes a record.
pub(super) async fn apply(
    url: &str,
    token: &str,
    change: Change,
    record: &TxtRecord,
) -> Result<(), Failure> {
    let api = Api { url, token };
    let records_path = format!("zones/{}/dns_records", api.find_zone_id(record).await?);

    // Look for the record first, so that repeating a change has no effect.
    let query = format!("{records_path}?type=TXT&name={}&per_page=500", record.name);
    let listed = api.call(Method::GET, &query, None).await?;
    let existing_id = find_record_id(&listed, &record.value);

    match (change, existing_id) {
        (Change::Add, None) => {
            let content = format!("\"{}\"", record.value);
            let body = json!({"type": "TXT", "name": record.name, "content": content, "ttl": TTL});
            api.call(Method::POST, &records_path, Some(body)).await?;
        }
        (Change::Remove, Some(id)) => {
            api.call(Method::DELETE, &format!("{records_path}/{id}"), None)
                .await?;
        }
        (Change::Add, Some(_)) | (Change::Remove, None) => {}
    }
    Ok(())
}

/// Returns the ID of the listed TXT record that has this value.
fn find_record_id<'a>(records: &'a Value, value: &str) -> Option<&'a str> {
    for record in records.as_array()? {
        // Cloudflare may add quotation marks.
        if let Some(content) = record["content"].as_str()
            && content.trim_matches('"') == value
        {
            return record["id"].as_str();
        }
    }
    None
}

// === impl Api ===

impl Api<'_> {
    /// Returns the ID of the zone of a record. The API is asked, because the host's resolver may
    /// see another zone.
    async fn find_zone_id(&self, record: &TxtRecord) -> Result<String, Failure> {
        for zone in record.zones() {
            // Skip top-level domains and names such as `_acme-challenge.example.com`.
            if !zone.contains('.') || zone.contains('_') {
                continue;
            }

            let zones = self
                .call(Method::GET, &format!("zones?name={zone}"), None)
                .await?;
            if let Some(id) = zones[0]["id"].as_str() {
                return Ok(id.to_owned());
            }
        }

        Err(Failure::interrupted(
            "Cloudflare has no zone for this name; the token needs Zone:Read and DNS:Edit for it",
        ))
    }

    /// Returns the field `result` of the response.
    async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<Value>,
    ) -> Result<Value, Failure> {
        let url = format!("{}/{path}", self.url);
        let (status, response) = http_api::send(method, &url, Some(self.token), body).await?;
        if status.is_success() && response["success"] == true {
            return Ok(response["result"].clone());
        }

        let reason = response["errors"][0]["message"]
            .as_str()
            .unwrap_or("no reason given");
        Err(Failure::interrupted(format!(
            "Cloudflare answers {status}: {reason}"
        )))
    }
}
