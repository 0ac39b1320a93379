//! Resolves fields like `maxSurge`: a number or a percentage.

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

/// Rounding of percentages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Round {
    /// Round down.
    Down,
    /// Round up.
    Up,
}

/// Resolves `value` relative to `total`. Invalid values return 0: API validation rejects them
/// anyway.
pub fn scaled_value(value: &IntOrString, total: i32, round: Round) -> i32 {
    let value = match value {
        IntOrString::Int(number) => api::int_or_string::IntOrString::Int(*number),
        IntOrString::String(text) => api::int_or_string::IntOrString::String(text.clone()),
    };
    let scaled = value.scaled(total.into(), round == Round::Up).unwrap_or(0);
    i32::try_from(scaled).unwrap_or(i32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentages_are_rounded() {
        let quarter = IntOrString::String("25%".into());
        assert_eq!(scaled_value(&quarter, 10, Round::Up), 3);
        assert_eq!(scaled_value(&quarter, 10, Round::Down), 2);
        assert_eq!(scaled_value(&quarter, 0, Round::Up), 0);
        assert_eq!(scaled_value(&IntOrString::Int(7), 3, Round::Up), 7);
        assert_eq!(
            scaled_value(&IntOrString::String("x".into()), 3, Round::Up),
            0
        );
    }
}
