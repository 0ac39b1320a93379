//! Waits until the name servers of a zone have the records of an order.
//!
//! The records are never looked up through a resolver, which would cache their absence.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use acme_core::dns::{DnsSettings, PORT, TxtRecord};
use hickory_server::proto::op::{Message, ResponseCode};
use hickory_server::proto::rr::{Name, RData, RecordType};
use tracing::{debug, warn};

use super::exchange::{exchange, fully_qualified, query_message};

/// Time between two checks of a record.
const INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of name servers of a zone that are asked.
const MAX_NAME_SERVERS: usize = 13;

/// Waits until all name servers have the records, or for the time in the settings.
pub(crate) async fn wait_until_served(settings: &DnsSettings, records: &BTreeSet<TxtRecord>) {
    let resolvers = if settings.resolvers.is_empty() {
        host_resolvers().await
    } else {
        settings.resolvers.clone()
    };

    let all_served = async {
        for record in records {
            while !is_served(&resolvers, record).await {
                tokio::time::sleep(INTERVAL).await;
            }
        }
    };
    // A firewall or split-horizon DNS can hide records from this server that the issuer sees.
    if tokio::time::timeout(settings.propagation, all_served)
        .await
        .is_err()
    {
        debug!("cannot confirm that all name servers have the TXT records; continuing anyway");
    }
}

/// Returns the resolvers in `/etc/resolv.conf`.
async fn host_resolvers() -> Vec<SocketAddr> {
    let text = match tokio::fs::read_to_string("/etc/resolv.conf").await {
        Ok(text) => text,
        Err(error) => {
            warn!(%error, "cannot read /etc/resolv.conf; waiting for the full propagation time");
            return Vec::new();
        }
    };

    let addresses = text.lines().filter_map(|line| {
        line.strip_prefix("nameserver")?
            .trim()
            .parse::<IpAddr>()
            .ok()
    });
    addresses
        .map(|address| SocketAddr::new(address, PORT))
        .collect()
}

/// Returns whether each name server of the zone has the record. A failed lookup counts as `false`.
async fn is_served(resolvers: &[SocketAddr], record: &TxtRecord) -> bool {
    let Ok(name) = fully_qualified(&record.name) else {
        debug!(
            name = record.name,
            "cannot look up a TXT record with an invalid name"
        );
        return false;
    };
    let Some(servers) = name_servers(resolvers, record).await else {
        return false;
    };

    for server in servers {
        if !server_has_record(resolvers, &server, &name, &record.value).await {
            return false;
        }
    }
    true
}

/// Resolves the address of a name server, and asks that server directly for a TXT record.
async fn server_has_record(
    resolvers: &[SocketAddr],
    server: &Name,
    name: &Name,
    value: &str,
) -> bool {
    let Some(response) = query_any(resolvers, server, RecordType::A).await else {
        return false;
    };
    let addresses: Vec<_> = response
        .answers
        .iter()
        .filter_map(|answer| answer.data.ip_addr())
        .map(|address| SocketAddr::new(address, PORT))
        .collect();

    let Some(response) = query_any(&addresses, name, RecordType::TXT).await else {
        return false;
    };
    response.answers.iter().any(|answer| match &answer.data {
        RData::TXT(txt) => txt.txt_data.concat() == value.as_bytes(),
        _ => false,
    })
}

/// Returns the name servers of the most specific zone that contains the record.
async fn name_servers(resolvers: &[SocketAddr], record: &TxtRecord) -> Option<Vec<Name>> {
    for zone in record.zones() {
        let zone = fully_qualified(zone).ok()?;
        let response = query_any(resolvers, &zone, RecordType::NS).await?;
        let servers = response
            .answers
            .iter()
            .filter_map(|answer| match &answer.data {
                RData::NS(server) if answer.name == zone => Some(server.0.clone()),
                _ => None,
            });
        let servers: Vec<Name> = servers.take(MAX_NAME_SERVERS).collect();
        if !servers.is_empty() {
            return Some(servers);
        }
    }
    None
}

/// Asks the servers in order, and returns the first usable response. NXDOMAIN counts as usable.
async fn query_any(servers: &[SocketAddr], name: &Name, kind: RecordType) -> Option<Message> {
    let mut message = query_message(name.clone(), kind);
    message.metadata.recursion_desired = true;
    let request = message.to_vec().ok()?;

    for server in servers {
        match exchange(*server, &request).await {
            Ok(response) => match response.metadata.response_code {
                ResponseCode::NoError | ResponseCode::NXDomain => return Some(response),
                code => debug!(%code, %server, %name, "a DNS server sent an error; skipping it"),
            },
            Err(error) => debug!(%error, %server, %name, "cannot ask a DNS server; skipping it"),
        }
    }
    None
}
