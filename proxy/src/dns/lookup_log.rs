//! Recent lookups of the node's pods, for `orlop why`.

use std::net::IpAddr;
use std::time::Instant;

use api_typed::observation::FailedLookup;
use hickory_server::proto::op::{Query, ResponseCode};
use hickory_server::proto::rr::RecordType;
use parking_lot::Mutex;
use proxy_core::lookups::{NXDOMAIN, RecentLookups};

/// Recent queries for addresses, with their clock.
#[derive(Debug)]
pub struct LookupLog {
    lookups: Mutex<RecentLookups>,
    started: Instant,
}

impl Default for LookupLog {
    fn default() -> Self {
        Self {
            lookups: Mutex::default(),
            started: Instant::now(),
        }
    }
}

impl LookupLog {
    /// Returns the names that a client with the domains `search` could not resolve, the most recent
    /// first.
    pub fn failed(&self, client: IpAddr, search: &[String]) -> Vec<FailedLookup> {
        self.lookups.lock().failed(self.now(), client, search)
    }

    /// Forgets the queries from an address, which another pod now has.
    pub fn forget(&self, client: IpAddr) {
        self.lookups.lock().forget(client);
    }

    /// Records a query for an IPv4 address. Other types are ignored, because programs try them
    /// without needing an answer.
    pub(super) fn record(&self, client: IpAddr, query: &Query, code: ResponseCode, is_empty: bool) {
        if query.query_type() != RecordType::A {
            return;
        }

        let failure = match code {
            ResponseCode::NoError if is_empty => Some("NODATA"),
            ResponseCode::NoError => None,
            ResponseCode::NXDomain => Some(NXDOMAIN),
            ResponseCode::Refused => Some("REFUSED"),
            _ => Some("SERVFAIL"),
        };
        self.lookups
            .lock()
            .record(self.now(), client, failure, || query.name().to_ascii());
    }

    fn now(&self) -> u64 {
        self.started.elapsed().as_secs()
    }
}
