//! Kubernetes' IntOrString: a port number or port name, or a count or percentage.

use serde_json::Value;

/// An int32 or a string.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IntOrString {
    /// A number.
    Int(i32),
    /// A string, such as a port name or a percentage.
    String(String),
}

// === impl IntOrString ===

impl IntOrString {
    /// Converts a JSON value. Returns `None` if it is neither an int32 nor a string.
    pub fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Number(number) => number
                .as_i64()
                .and_then(|n| i32::try_from(n).ok())
                .map(Self::Int),
            Value::String(text) => Some(Self::String(text.clone())),
            _ => None,
        }
    }

    /// Returns the number, or the percentage of `total`, rounded up or down. `None` if the string is no percentage.
    pub fn scaled(&self, total: i64, round_up: bool) -> Option<i64> {
        let percent: i64 = match self {
            Self::Int(number) => return Some(i64::from(*number)),
            Self::String(text) => text.strip_suffix('%')?.parse().ok()?,
        };
        let product = i128::from(percent) * i128::from(total);
        let scaled = product.div_euclid(100) + i128::from(round_up && product.rem_euclid(100) != 0);
        Some(i64::try_from(scaled).unwrap_or(if scaled < 0 { i64::MIN } else { i64::MAX }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scales_percentages_of_total() {
        let quarter = IntOrString::String("25%".to_owned());
        assert_eq!(quarter.scaled(10, true), Some(3));
        assert_eq!(quarter.scaled(10, false), Some(2));
        assert_eq!(IntOrString::Int(4).scaled(10, true), Some(4));
        assert_eq!(
            IntOrString::String("http".to_owned()).scaled(10, true),
            None
        );
        assert!(
            IntOrString::String("x%".to_owned())
                .scaled(10, true)
                .is_none()
        );
    }
}
