//! Adds and removes the TXT records of DNS-01 challenges, with the provider of an issuer.
//!
//! Each operation is idempotent, and affects only one value. Other records with the same name are
//! left alone.

mod cloudflare;
mod exchange;
mod http_api;
mod propagation;
mod rfc2136;
mod webhook;

use acme_core::dns::{Provider, TxtRecord};
use acme_core::record::Failure;

pub(crate) use self::propagation::wait_until_served;

/// Time for which resolvers may cache a record, in seconds. Cloudflare accepts no less.
const TTL: u32 = 60;

/// Change of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Add,
    Remove,
}

/// Adds or removes a record.
pub(crate) async fn apply(
    provider: &Provider,
    change: Change,
    record: &TxtRecord,
) -> Result<(), Failure> {
    let result = match provider {
        Provider::Rfc2136 { server, key } => rfc2136::apply(server, key, change, record).await,
        Provider::Cloudflare { url, token } => cloudflare::apply(url, token, change, record).await,
        Provider::Webhook { url, token } => {
            webhook::apply(url, token.as_deref(), change, record).await
        }
    };

    let verb = match change {
        Change::Add => "add",
        Change::Remove => "remove",
    };
    result.map_err(|failure| {
        Failure::interrupted(format!(
            "cannot {verb} the TXT record {}: {}",
            record.name, failure.message
        ))
    })
}

#[cfg(test)]
mod tests;
