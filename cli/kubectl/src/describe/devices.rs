//! Describes a ResourceClaim.

use api::json::fields::items;
use serde_json::Value;

use super::text::{PrefixWriter, plain, plain_or};
use crate::client_config::text_at;

/// Writes a claim with its requests, its devices and their users.
pub fn claim(text: &mut PrefixWriter, object: &Value) {
    text.header(object);
    text.field(
        0,
        "Status",
        if object["status"]["allocation"].is_null() {
            "Pending"
        } else {
            "Allocated"
        },
    );
    text.line(0, "Requests:");
    for request in items(&object["spec"]["devices"]["requests"]) {
        text.line(1, format!("{}:", text_at(request, "/name")));
        for choice in request
            .get("exactly")
            .into_iter()
            .chain(items(&request["firstAvailable"]))
        {
            text.optional(2, "Alternative", choice.get("name").map(plain));
            text.field(2, "Device Class", text_at(choice, "/deviceClassName"));
            text.field(
                2,
                "Count",
                plain_or(&choice["count"], text_at(choice, "/allocationMode")),
            );
            for selector in items(&choice["selectors"]) {
                text.field(2, "Selector", text_at(selector, "/cel/expression"));
            }
        }
    }
    let path = |item: &Value, fields: &[&str]| {
        fields
            .iter()
            .map(|field| plain(&item[*field]))
            .collect::<Vec<_>>()
            .join("/")
    };
    let devices = items(&object["status"]["allocation"]["devices"]["results"]).iter();
    let devices: Vec<String> = devices
        .map(|device| {
            format!(
                "{}: {}",
                text_at(device, "/request"),
                path(device, &["driver", "pool", "device"])
            )
        })
        .collect();
    text.lines(0, "Devices", &devices);
    let users: Vec<String> = items(&object["status"]["reservedFor"])
        .iter()
        .map(|user| path(user, &["resource", "name"]))
        .collect();
    text.lines(0, "Reserved For", &users);
}
