//! `EXPOSE`.

use std::ops::RangeInclusive;

use dockerfile_core::{Expander, Instruction};
use serde_json::json;

use super::{Operation, arguments};
use crate::error::{PlanError, refuse};
use crate::flags::Flags;
use crate::stage_builder::ELEMENT_SIZE;

pub(super) fn parse(instruction: &Instruction, _: &Flags<'_>) -> Result<Operation, PlanError> {
    arguments(instruction)?;
    let mut fields = instruction.fields();
    fields.sort();
    Ok(Operation::new(move |stage| {
        let mut ports = Vec::new();
        for field in &fields {
            for word in stage.expand_with(field, Expander::words)? {
                let Some((range, protocol)) = parse_ports(&word) else {
                    refuse!(
                        "invalid port {word:?}: expected PORT or FIRST-LAST, and optionally /tcp, /udp or /sctp"
                    );
                };
                if word.contains(':') {
                    stage.warn(&format!(
                        "EXPOSE {word}: an image cannot choose an address or port of the host"
                    ));
                }
                stage.grow(range.len() * ELEMENT_SIZE)?;
                ports.extend(range.map(|port| format!("{port}/{protocol}")));
            }
        }
        stage.record(format!("EXPOSE [{}]", ports.join(" ")))?;
        stage
            .state
            .image
            .config
            .exposed_ports
            .extend(ports.into_iter().map(|port| (port, json!({}))));
        Ok(())
    }))
}

/// Parses `[[ADDRESS:]HOST_PORTS:]PORTS[/PROTOCOL]`, and returns the ports and the protocol.
fn parse_ports(text: &str) -> Option<(RangeInclusive<u16>, &'static str)> {
    let mut parts = text.rsplit(':');
    let container = parts.next()?;
    if let Some(host) = parts.next().filter(|host| !host.is_empty()) {
        parse_range(host)?;
    }
    let (ports, protocol) = container.split_once('/').unwrap_or((container, ""));
    let protocol = ["tcp", "udp", "sctp"]
        .into_iter()
        .find(|known| protocol.is_empty() || known.eq_ignore_ascii_case(protocol))?;
    Some((parse_range(ports)?, protocol))
}

fn parse_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?).filter(|range| !range.is_empty())
}
