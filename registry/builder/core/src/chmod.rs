//! `--chmod` of `COPY` and `ADD`: an octal mode, or a symbolic one as POSIX defines it for `chmod`.

use std::str::FromStr;

use serde::Serialize;

use crate::error::PlanError;

const ALL_BITS: u32 = 0o7777;
const OPERATORS: [char; 3] = ['+', '-', '='];

/// Change of permission bits: `755`, or `u=rwX,go=rX`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Chmod(Vec<Change>);

/// One operator of a mode, with its operand.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Change {
    /// Bits of the classes that it applies to.
    mask: u32,
    operator: char,
    bits: u32,
    /// `X`: execute permission for directories, and for files that have it for some class.
    search: bool,
    /// Position of the bits of the class whose permissions are copied, as in `g=u`.
    copy_shift: Option<u32>,
}

// === impl Chmod ===

impl Chmod {
    /// Returns the permission bits (at most `0o7777`) of a file that had `mode`.
    pub fn apply(&self, mode: u32, is_directory: bool) -> u32 {
        self.0.iter().fold(mode & ALL_BITS, |current, change| {
            let mut bits = change.bits;
            if change.search && (is_directory || mode & 0o111 != 0) {
                bits |= 0o111;
            }
            if let Some(shift) = change.copy_shift {
                bits |= ((current >> shift) & 0o7) * 0o111;
            }
            match change.operator {
                '+' => current | (bits & change.mask),
                '-' => current & !(bits & change.mask),
                _ => (current & !change.mask) | (bits & change.mask),
            }
        })
    }
}

impl FromStr for Chmod {
    type Err = PlanError;

    fn from_str(text: &str) -> Result<Self, PlanError> {
        let changes = if text.starts_with(|c: char| c.is_ascii_digit()) {
            parse_octal(text).map(|bits| {
                vec![Change {
                    mask: ALL_BITS,
                    operator: '=',
                    bits,
                    search: false,
                    copy_shift: None,
                }]
            })
        } else if text.len() > 256 {
            None
        } else {
            text.split(',')
                .map(parse_clause)
                .collect::<Option<Vec<_>>>()
                .map(|clauses| clauses.concat())
        };
        changes.map(Self).ok_or_else(|| {
            PlanError::new(format!(
                "invalid --chmod {text:?}: expected an octal mode up to 7777, or one like u=rwX,go=rX"
            ))
        })
    }
}

/// Parses permission bits in octal.
pub(crate) fn parse_octal(text: &str) -> Option<u32> {
    u32::from_str_radix(text, 8)
        .ok()
        .filter(|bits| *bits <= ALL_BITS)
}

fn parse_clause(clause: &str) -> Option<Vec<Change>> {
    let (classes, actions) = clause.split_at(clause.find(OPERATORS)?);
    let mut mask = if classes.is_empty() { ALL_BITS } else { 0 };
    for class in classes.chars() {
        mask |= match class {
            'u' => 0o4700,
            'g' => 0o2070,
            'o' => 0o1007,
            'a' => ALL_BITS,
            _ => return None,
        };
    }
    let operators = actions.chars().filter(|c| OPERATORS.contains(c));
    operators
        .zip(actions.split(OPERATORS).skip(1))
        .map(|(operator, operand)| parse_change(mask, operator, operand))
        .collect()
}

fn parse_change(mask: u32, operator: char, operand: &str) -> Option<Change> {
    let mut change = Change {
        mask,
        operator,
        bits: 0,
        search: false,
        copy_shift: None,
    };
    for permission in operand.chars() {
        match permission {
            'r' => change.bits |= 0o444,
            'w' => change.bits |= 0o222,
            'x' => change.bits |= 0o111,
            's' => change.bits |= 0o6000,
            't' => change.bits |= 0o1000,
            'X' => change.search = true,
            'u' if operand.len() == 1 => change.copy_shift = Some(6),
            'g' if operand.len() == 1 => change.copy_shift = Some(3),
            'o' if operand.len() == 1 => change.copy_shift = Some(0),
            _ => return None,
        }
    }
    Some(change)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_are_applied() {
        for (text, before, is_directory, after) in [
            ("755", 0o100_600, false, 0o755),
            ("04750", 0o644, false, 0o4750),
            ("0", 0o2755, true, 0),
            ("+x", 0o644, false, 0o755),
            ("u=rwX,go=rX", 0o600, false, 0o644),
            ("u=rwX,go=rX", 0o700, false, 0o755),
            ("u=rwX,go=rX", 0o600, true, 0o755),
            ("g=u", 0o640, false, 0o660),
            ("a-w+r,u+s,+t", 0o622, false, 0o5444),
            ("go=", 0o755, false, 0o700),
        ] {
            assert_eq!(
                text.parse::<Chmod>().unwrap().apply(before, is_directory),
                after,
                "{text}"
            );
        }
    }

    #[test]
    fn invalid_modes_are_refused() {
        for text in [
            "", "8", "17777", "rwx", "u", "z+x", "u+q", "u+x,", "g=ur", "é+é",
        ] {
            assert!(text.parse::<Chmod>().is_err(), "{text}");
        }
    }
}
