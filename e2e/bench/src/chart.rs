//! SVG bar chart of the ratios to Kubernetes. Its colours are legible on light and dark backgrounds.

use std::path::Path;

use anyhow::{Context, Result, ensure};

use crate::report::Row;

const WIDTH: usize = 680;
/// Position of the bars' start. The labels are left of it.
const LEFT: f64 = 280.0;
/// Length of the longest bar.
const LONGEST: f64 = 340.0;
const TOP: usize = 36;
const ROW_HEIGHT: usize = 28;

/// Writes the chart of all rows that have a bar.
pub fn write(rows: &[Row], file: &Path) -> Result<()> {
    let bars: Vec<_> = rows
        .iter()
        .filter_map(|row| Some((row.bar.as_deref()?, row.value)))
        .collect();
    ensure!(
        !bars.is_empty(),
        "cannot draw a chart without results of Kubernetes; run `compare --kubernetes DIR`"
    );
    std::fs::write(file, svg(&bars)).with_context(|| format!("cannot write {}", file.display()))
}

fn svg(bars: &[(&str, f64)]) -> String {
    let scale = LONGEST / bars.iter().map(|(_, ratio)| *ratio).fold(1.0, f64::max);
    let bottom = TOP + bars.len() * ROW_HEIGHT;
    let title = "Orlop compared with Kubernetes: times as fast, or times less memory";
    let mut lines = vec![
        format!(
            r##"<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{0}" viewBox="0 0 {WIDTH} {0}" role="img" font-family="sans-serif" font-size="14" fill="#7a7a7a">"##,
            bottom + 24
        ),
        format!("<title>{title}</title>"),
        format!(
            r#"<text x="{}" y="18" text-anchor="middle" font-weight="bold">{title}</text>"#,
            WIDTH / 2
        ),
    ];
    for (index, (label, ratio)) in bars.iter().enumerate() {
        let top = TOP + index * ROW_HEIGHT;
        let length = ratio * scale;
        let text = top + 15;
        let label = label.replace('&', "&amp;").replace('<', "&lt;");
        lines.extend([
            format!(
                r#"<text x="{}" y="{text}" text-anchor="end">{label}</text>"#,
                LEFT - 8.0
            ),
            format!(
                r##"<rect x="{LEFT}" y="{top}" width="{length:.1}" height="20" fill="#2f81d6"/>"##
            ),
            format!(
                r#"<text x="{:.1}" y="{text}" font-weight="bold">{ratio:.1}×</text>"#,
                LEFT + length + 6.0
            ),
        ]);
    }
    let one = LEFT + scale;
    lines.extend([
        format!(
            r##"<path d="M{one:.1} {}V{bottom}" stroke="#d9730d" stroke-width="2"/>"##,
            TOP - 6
        ),
        format!(
            r#"<text x="{one:.1}" y="{}" text-anchor="middle">Kubernetes = 1</text>"#,
            bottom + 16
        ),
        "</svg>\n".to_owned(),
    ]);
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bars_are_proportional_and_begin_at_zero() {
        let chart = svg(&[("a < b", 20.0), ("c", 5.0)]);
        for part in [
            r#"width="340.0""#,
            r#"width="85.0""#,
            "M297.0 ",
            "a &lt; b",
            "5.0×",
        ] {
            assert!(chart.contains(part), "{part} is not in {chart}");
        }
        assert!(write(&[Row::plain("rate", 1.0, "")], Path::new("/dev/null")).is_err());
    }
}
