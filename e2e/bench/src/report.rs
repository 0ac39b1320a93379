//! Prints results as a table or as JSON.

use serde::Serialize;

/// One result.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    /// Description of the measured value.
    pub what: String,
    /// Rounded value with unit.
    pub figure: String,
    /// Exact value; not a number, and `null` in JSON, for a note.
    pub value: f64,
    /// Target for the value, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<Target>,
    /// Values of all rounds, if the value is their median.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rounds: Vec<f64>,
    /// Label of the value's bar, if the chart shows it.
    #[serde(skip)]
    pub bar: Option<String>,
}

/// Target for a measured value.
#[derive(Clone, Debug, Serialize)]
pub struct Target {
    /// Limit with unit, for example `≤ 100 ms`.
    pub text: String,
    /// Whether the target was reached.
    pub reached: bool,
}

impl Row {
    /// Result without a target.
    pub fn plain(what: impl Into<String>, value: f64, unit: &str) -> Row {
        Row {
            value,
            ..Row::note(what, format_value(value, unit))
        }
    }

    /// Text instead of a value, such as "not measured".
    pub fn note(what: impl Into<String>, text: impl Into<String>) -> Row {
        let what = what.into();
        let figure = text.into();
        Row {
            what,
            figure,
            value: f64::NAN,
            target: None,
            rounds: Vec::new(),
            bar: None,
        }
    }

    /// Result that should be at least `least`.
    pub fn at_least(what: impl Into<String>, value: f64, least: f64, unit: &str) -> Row {
        let target = Target {
            text: format!("≥ {}", format_value(least, unit)),
            reached: value >= least,
        };
        Row {
            target: Some(target),
            ..Row::plain(what, value, unit)
        }
    }

    /// Result that should be at most `most`.
    pub fn at_most(what: impl Into<String>, value: f64, most: f64, unit: &str) -> Row {
        let target = Target {
            text: format!("≤ {}", format_value(most, unit)),
            reached: value <= most,
        };
        Row {
            target: Some(target),
            ..Row::plain(what, value, unit)
        }
    }
}

fn format_value(value: f64, unit: &str) -> String {
    let is_whole = value.abs() >= 100.0 || value.fract() == 0.0;
    let number = if is_whole {
        format!("{value:.0}")
    } else {
        format!("{value:.2}")
    };
    if unit.is_empty() {
        number
    } else {
        format!("{number} {unit}")
    }
}

/// Rows of a long benchmark. They are printed even if a later step fails.
#[derive(Default)]
pub struct Report {
    /// Results so far.
    pub rows: Vec<Row>,
}

impl Report {
    /// Adds a row, and shows it on standard error.
    pub fn add(&mut self, row: Row) {
        eprintln!("{}: {}", row.what, row.figure);
        self.rows.push(row);
    }
}

/// Prints rows as one JSON array or as a table.
pub fn print(rows: &[Row], json: bool) -> anyhow::Result<()> {
    if json {
        println!("{}", serde_json::to_string_pretty(rows)?);
        return Ok(());
    }
    let width = |length: fn(&Row) -> usize| rows.iter().map(length).max().unwrap_or(0);
    let what = width(|row| row.what.chars().count());
    let figure = width(|row| {
        if row.value.is_nan() {
            0
        } else {
            row.figure.chars().count()
        }
    });
    for row in rows {
        let target = row.target.as_ref().map_or(String::new(), |target| {
            format!(
                "{} {}",
                target.text,
                if target.reached {
                    "✓ met"
                } else {
                    "✗ missed"
                }
            )
        });
        let rounds: Vec<String> = row
            .rounds
            .iter()
            .map(|value| format_value(*value, ""))
            .collect();
        let rounds = if rounds.len() > 1 {
            format!("({})", rounds.join(", "))
        } else {
            String::new()
        };
        let line = format!(
            "{:<what$}  {:>figure$}  {target:<18}  {rounds}",
            row.what, row.figure
        );
        println!("{}", line.trim_end());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_compares_value_with_target() {
        let reached = |row: Row| row.target.map(|target| target.reached);
        assert_eq!(reached(Row::at_least("share", 0.61, 0.6, "")), Some(true));
        assert_eq!(
            reached(Row::at_most("idle", 120.0, 100.0, "MB")),
            Some(false)
        );
        assert_eq!(
            reached(Row::at_most("unknown", f64::NAN, 100.0, "MB")),
            Some(false)
        );
        assert_eq!(Row::plain("rate", 15000.4, "/s").figure, "15000 /s");
    }
}
