//! `HEALTHCHECK`.

use std::time::Duration;

use dockerfile_core::{Command, Instruction};
use oci::HealthConfig;

use super::Operation;
use crate::error::{PlanError, refuse};
use crate::flags::Flags;
use crate::stage_builder::ELEMENT_SIZE;

pub(super) const FLAGS: &[&str] = &[
    "interval",
    "retries",
    "start-interval",
    "start-period",
    "timeout",
];

const MILLISECOND: i64 = 1_000_000;

pub(super) fn parse(instruction: &Instruction, flags: &Flags<'_>) -> Result<Operation, PlanError> {
    let (kind, command) = instruction.health_check()?;
    let config = match (kind.as_str(), command) {
        ("NONE", Command::Shell(text)) if text.is_empty() => HealthConfig {
            test: vec![kind],
            ..HealthConfig::default()
        },
        ("CMD", Command::Shell(text)) if !text.is_empty() => {
            with_flags(vec!["CMD-SHELL".to_owned(), text], flags)?
        }
        ("CMD", Command::Exec(args)) if !args.is_empty() => {
            with_flags([vec![kind], args].concat(), flags)?
        }
        _ => refuse!("HEALTHCHECK needs either CMD and a command, or NONE"),
    };
    let created_by = format!(
        "HEALTHCHECK {{Test:[{}] Interval:{} Timeout:{} StartPeriod:{} StartInterval:{} Retries:{}}}",
        config.test.join(" "),
        format_nanoseconds(config.interval),
        format_nanoseconds(config.timeout),
        format_nanoseconds(config.start_period),
        format_nanoseconds(config.start_interval),
        config.retries,
    );
    Ok(Operation::new(move |stage| {
        stage.expect_once("HEALTHCHECK");
        stage.grow(config.test.len() * ELEMENT_SIZE)?;
        stage.state.image.config.healthcheck = Some(config.clone());
        stage.record(created_by.clone())
    }))
}

fn with_flags(test: Vec<String>, flags: &Flags<'_>) -> Result<HealthConfig, PlanError> {
    let retries = flags.value("retries")?;
    let retries = match retries.parse::<i32>() {
        Ok(retries @ 0..) => retries.into(),
        _ if retries.is_empty() => 0,
        _ => refuse!("invalid --retries={retries}: expected a number that is not negative"),
    };
    Ok(HealthConfig {
        test,
        interval: duration(flags, "interval")?,
        timeout: duration(flags, "timeout")?,
        start_period: duration(flags, "start-period")?,
        start_interval: duration(flags, "start-interval")?,
        retries,
    })
}

/// Returns the value of a flag in nanoseconds.
fn duration(flags: &Flags<'_>, name: &str) -> Result<i64, PlanError> {
    let text = flags.value(name)?;
    match formats::units::parse_duration(&text)
        .and_then(|duration| i64::try_from(duration.as_nanos()).ok())
    {
        Some(nanoseconds @ (0 | MILLISECOND..)) => Ok(nanoseconds),
        _ if text.is_empty() => Ok(0),
        _ => refuse!(
            "invalid --{name}={text}: expected a duration of at least 1ms, such as 30s or 1m30s"
        ),
    }
}

fn format_nanoseconds(nanoseconds: i64) -> String {
    formats::units::format_duration(Duration::from_nanos(nanoseconds.unsigned_abs()))
}
