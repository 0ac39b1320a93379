//! Waits until the name servers of a zone have the records of an order.
//!
//! The records are never looked up through a resolver, which would cache their absence.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use acme_core::dns::{DnsSettings, PORT, TxtRecord};
use hickory_server::proto::op::{Message, ResponseCode};
use hickory_server::proto::rr::{Name, RData, RecordType};

use super::exchange::{absolute, exchange, question};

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
    let all = async {
        for record in records {
            while is_served(&resolvers, record).await.is_none() {
                tokio::time::sleep(INTERVAL).await;
            }
        }
    };
    // A firewall or a split horizon can hide from this server what the issuer sees.
    let _ = tokio::time::timeout(settings.propagation, all).await;
}

async fn host_resolvers() -> Vec<SocketAddr> {
    // Error ignored: without resolvers, the whole time is waited.
    let text = tokio::fs::read_to_string("/etc/resolv.conf")
        .await
        .unwrap_or_default();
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

/// Returns `None` unless each name server of the zone has the record.
async fn is_served(resolvers: &[SocketAddr], record: &TxtRecord) -> Option<()> {
    let name = absolute(&record.name).ok()?;
    let has_value = |data: &RData| matches!(data, RData::TXT(txt) if txt.txt_data.concat() == record.value.as_bytes());
    for server in name_servers(resolvers, record).await? {
        let response = ask(resolvers, &server, RecordType::A).await?;
        let addresses = response.answers.iter().filter_map(|it| it.data.ip_addr());
        let addresses: Vec<_> = addresses
            .map(|address| SocketAddr::new(address, PORT))
            .collect();
        let response = ask(&addresses, &name, RecordType::TXT).await?;
        response.answers.iter().find(|it| has_value(&it.data))?;
    }
    Some(())
}

async fn name_servers(resolvers: &[SocketAddr], record: &TxtRecord) -> Option<Vec<Name>> {
    for zone in record.zones() {
        let zone = absolute(zone).ok()?;
        let response = ask(resolvers, &zone, RecordType::NS).await?;
        let servers = response.answers.iter().filter_map(|it| match &it.data {
            RData::NS(server) if it.name == zone => Some(server.0.clone()),
            _ => None,
        });
        let servers: Vec<Name> = servers.take(MAX_NAME_SERVERS).collect();
        if !servers.is_empty() {
            return Some(servers);
        }
    }
    None
}

/// Returns the response of the first server that has one without an error.
async fn ask(servers: &[SocketAddr], name: &Name, kind: RecordType) -> Option<Message> {
    let mut message = question(name.clone(), kind);
    message.metadata.recursion_desired = true;
    let request = message.to_vec().ok()?;
    for server in servers {
        if let Ok(response) = exchange(*server, &request).await
            && matches!(
                response.metadata.response_code,
                ResponseCode::NoError | ResponseCode::NXDomain
            )
        {
            return Some(response);
        }
    }
    None
}
