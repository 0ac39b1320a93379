//! Dynamic updates of a zone (RFC 2136), signed with TSIG (RFC 8945).
//!
//! The signatures of responses are not verified: a forged response can only make the issuer's
//! validation fail.

use std::io;

use acme_core::dns::{TsigAlgorithm, TsigKey, TxtRecord};
use acme_core::record::Failure;
use hickory_server::proto::op::{Message, OpCode, ResponseCode};
use hickory_server::proto::rr::rdata::TXT;
use hickory_server::proto::rr::rdata::tsig::{self, TSIG};
use hickory_server::proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_server::proto::serialize::binary::BinEncoder;
use jiff::Timestamp;
use ring::hmac;

use super::exchange::{exchange, fully_qualified, query_message};
use super::{Change, TTL};
use crate::failure::to_interruption;

/// Permitted difference between the clocks, in seconds (RFC 8945, section 10).
const FUDGE: u16 = 300;

/// Adds or removes a record.
pub(super) async fn apply(
    server: &str,
    key: &TsigKey,
    change: Change,
    record: &TxtRecord,
) -> Result<(), Failure> {
    // An update names its zone in the question section, and its changes in the authority section.
    let mut update = query_message(find_zone(server, key, record).await?, RecordType::SOA);
    update.metadata.op_code = OpCode::Update;
    let name = fully_qualified(&record.name).map_err(to_interruption("the name is invalid"))?;
    let mut txt = Record::from_rdata(name, TTL, RData::TXT(TXT::new(vec![record.value.clone()])));
    if change == Change::Remove {
        // The class NONE deletes exactly this record (RFC 2136, section 2.5.4).
        txt.dns_class = DNSClass::NONE;
        txt.ttl = 0;
    }
    update.authorities.push(txt);

    match send_signed(server, key, update)
        .await?
        .metadata
        .response_code
    {
        ResponseCode::NoError => Ok(()),
        code => Err(Failure::interrupted(format!(
            "the DNS server answers \"{code}\"; check that its update policy lets the key change \
             this record"
        ))),
    }
}

/// Returns the zone of a record. The questions are signed too, because a server with split-horizon
/// DNS can show different zones to different keys.
async fn find_zone(server: &str, key: &TsigKey, record: &TxtRecord) -> Result<Name, Failure> {
    for zone in record.zones() {
        let zone = fully_qualified(zone).map_err(to_interruption("the name is invalid"))?;
        let response =
            send_signed(server, key, query_message(zone.clone(), RecordType::SOA)).await?;
        // After a CNAME, the response has the SOA record of another name.
        if response
            .answers
            .iter()
            .any(|answer| answer.name == zone && answer.record_type() == RecordType::SOA)
        {
            return Ok(zone);
        }
    }
    Err(Failure::interrupted(
        "the DNS server has no zone for this name",
    ))
}

async fn send_signed(server: &str, key: &TsigKey, message: Message) -> Result<Message, Failure> {
    let request =
        sign(message, key, Timestamp::now()).map_err(to_interruption("cannot sign the message"))?;
    let response = exchange(server, &request)
        .await
        .map_err(to_interruption("no response from the DNS server"))?;

    if response.metadata.response_code == ResponseCode::NotAuth {
        return Err(Failure::interrupted(
            "the DNS server does not accept the TSIG key; check its name, algorithm and secret, \
             and the clocks",
        ));
    }
    Ok(response)
}

/// Encodes a message with its signature.
pub(super) fn sign(mut message: Message, key: &TsigKey, now: Timestamp) -> io::Result<Vec<u8>> {
    let (algorithm, hash) = match key.algorithm {
        TsigAlgorithm::Sha256 => (tsig::TsigAlgorithm::HmacSha256, hmac::HMAC_SHA256),
        TsigAlgorithm::Sha384 => (tsig::TsigAlgorithm::HmacSha384, hmac::HMAC_SHA384),
        TsigAlgorithm::Sha512 => (tsig::TsigAlgorithm::HmacSha512, hmac::HMAC_SHA512),
    };
    let name = fully_qualified(&key.name)?;
    let time = now.as_second().unsigned_abs();
    let mut signature = TSIG::new(
        algorithm,
        time,
        FUDGE,
        Vec::new(),
        message.metadata.id,
        None,
        Vec::new(),
    );

    // The MAC covers the unsigned message, followed by the fields of the TSIG record.
    let mut mac_input = message.to_vec().map_err(io::Error::other)?;
    let mut variables = Vec::new();
    signature
        .emit_tsig_for_mac(&mut BinEncoder::new(&mut variables), &name)
        .map_err(io::Error::other)?;
    mac_input.append(&mut variables);
    signature.mac = hmac::sign(&hmac::Key::new(hash, &key.secret), &mac_input)
        .as_ref()
        .to_vec();

    message.signature = Some(Box::new(tsig::make_tsig_record(name, signature)));
    message.to_vec().map_err(io::Error::other)
}
