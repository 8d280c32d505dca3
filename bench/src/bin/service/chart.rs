//! Draws the comparison with the hand-written loops. Each pair of bars has its own scale.

use std::fmt::Write;

use anyhow::{Context, Result};
use einmal_bench::Spread;

use crate::subject::HEADLINES;
use crate::table::Table;

const LONGEST_BAR: f64 = 290.0;
const HEADER: &str = r##"<svg xmlns="http://www.w3.org/2000/svg" width="680" height="210" font-family="sans-serif" font-size="14" fill="#1f2328">
<rect width="680" height="210" rx="6" fill="#fff"/>
<text x="12" y="24" font-weight="bold">Messages a second, from Kafka into PostgreSQL</text>
<text x="668" y="24" font-size="12" text-anchor="end">Each pair has its own scale.</text>
"##;

pub(crate) fn svg(table: &Table) -> Result<String> {
    let median = |subject| {
        let rates = Spread::new(table.rounds(subject).map(|round| round.usage.rate));
        rates.map(|rates| rates.median).context("the chart needs the table `loops`")
    };
    let mut svg = HEADER.to_owned();
    for (top, [title, own, other]) in (42..).step_by(56).zip(HEADLINES) {
        let (own, other) = (median(own)?, median(other)?);
        writeln!(svg, r#"<text x="12" y="{}">{title}</text>"#, top + 26)?;
        for (y, name, colour, rate) in
            [(top, "Einmal", "#0969da", own), (top + 22, "hand-written", "#8c959f", other)]
        {
            let width = LONGEST_BAR * rate / own.max(other);
            writeln!(svg, r#"<rect x="220" y="{y}" width="{width:.0}" height="19" fill="{colour}"/>"#)?;
            writeln!(svg, r#"<text x="{:.0}" y="{}">{} {name}</text>"#, 226.0 + width, y + 15, label(rate))?;
        }
    }
    Ok(svg + "</svg>\n")
}

/// Formats `rate` with two significant digits.
fn label(rate: f64) -> String {
    let unit = 10_f64.powf(rate.log10().floor() - 1.0);
    let mut digits = format!("{:.0}", (rate / unit).round() * unit);
    if digits.len() > 3 {
        digits.insert(digits.len() - 3, ',');
    }
    digits
}
