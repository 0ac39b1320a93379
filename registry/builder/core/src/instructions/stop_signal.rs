//! `STOPSIGNAL`.

use dockerfile_core::Instruction;

use super::{Operation, arguments};
use crate::error::{PlanError, refuse};
use crate::flags::Flags;

/// Signals of Linux, without `SIG`.
const SIGNALS: &str = "ABRT ALRM BUS CHLD CLD CONT FPE HUP ILL INT IO IOT KILL PIPE POLL PROF PWR QUIT RTMAX RTMIN SEGV \
    STKFLT STOP SYS TERM TRAP TSTP TTIN TTOU URG USR1 USR2 VTALRM WINCH XCPU XFSZ";

pub(super) fn parse(instruction: &Instruction, _: &Flags<'_>) -> Result<Operation, PlanError> {
    let signal = arguments(instruction)?;
    Ok(Operation::new(move |stage| {
        let signal = stage.expand(&signal)?;
        if !is_signal(&signal) {
            refuse!(
                "invalid signal {signal:?}: expected a name such as SIGTERM, or a number from 1 to 64"
            );
        }
        stage.record(format!("STOPSIGNAL {signal}"))?;
        stage.state.image.config.stop_signal = signal;
        Ok(())
    }))
}

fn is_signal(text: &str) -> bool {
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    let is_up_to = |number: &str, max: u8| {
        number
            .parse()
            .is_ok_and(|number: u8| (1..=max).contains(&number))
    };
    is_up_to(text, 64)
        || SIGNALS.split(' ').any(|signal| signal == name)
        || name
            .strip_prefix("RTMIN+")
            .is_some_and(|offset| is_up_to(offset, 15))
        || name
            .strip_prefix("RTMAX-")
            .is_some_and(|offset| is_up_to(offset, 14))
}
