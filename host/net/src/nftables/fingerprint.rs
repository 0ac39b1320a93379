//! Detects that another program has removed a table, or replaced it with a saved copy.

use super::{GET_TABLE, dump_request, rules};
use crate::nfnetlink::{NetlinkError, NlAttributes, Socket, attribute, text};

const TABLE_HANDLE: u16 = 4;

/// Handles of a table and of the rules of one of its chains. The kernel never reuses them, so they change when the
/// table is created again or flushed, and when a saved copy is loaded on top of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fingerprint {
    table: Vec<u8>,
    rules: Vec<u64>,
}

impl Fingerprint {
    /// Reads the fingerprint of `table`, with a `chain` whose rules its owner never changes. `None` without that table.
    pub fn read(
        socket: &Socket,
        family: u8,
        table: &str,
        chain: &str,
    ) -> Result<Option<Fingerprint>, NetlinkError> {
        let request = dump_request(GET_TABLE, family, &NlAttributes::default(), "tables");
        let mut handle = None;
        socket.dump(&request, |found| {
            if text(found, 1).as_deref() == Some(table) {
                handle = Some(attribute(found, TABLE_HANDLE).unwrap_or_default().to_vec());
            }
        })?;
        let Some(handle) = handle else {
            return Ok(None);
        };
        let rules = rules(socket, family, table, chain)?
            .iter()
            .map(|rule| rule.handle)
            .collect();
        Ok(Some(Fingerprint {
            table: handle,
            rules,
        }))
    }
}
