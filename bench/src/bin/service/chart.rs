//! Draws the comparison with the hand-written loops.

use std::fmt::Write;

use anyhow::{Context, Result};
use einmal_bench::Spread;

use crate::subject::HEADLINES;
use crate::table::Table;

const LONGEST_BAR: f64 = 260.0;
const PAIR_HEIGHT: usize = 56;
const TOP: usize = 60;

pub(crate) fn svg(table: &Table, delay_micros: u64) -> Result<String> {
    let median = |subject| {
        let rates = Spread::new(table.rounds(subject).map(|round| round.usage.rate));
        rates.map(|rates| rates.median).context("the chart needs the table `loops`")
    };
    let mut subjects = HEADLINES.iter().flat_map(|[_, own, other]| [*own, *other]);
    let fastest = subjects.try_fold(0.0, |fastest, subject| median(subject).map(|rate| rate.max(fastest)))?;
    let (height, delay) = (TOP + PAIR_HEIGHT * HEADLINES.len(), delay_micros as f64 / 1000.0);
    let mut svg = format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" width="780" height="{height}" font-family="sans-serif" font-size="14" fill="#1f2328">
<rect width="780" height="{height}" rx="6" fill="#fff"/>
<text x="12" y="24" font-weight="bold">Messages a second, from Kafka into a database {delay} ms away</text>
<text x="12" y="43" font-size="12">Both sides use sqlx's default pool, and a transaction for each message.</text>
"##
    );
    for (top, [title, own, other]) in (TOP..).step_by(PAIR_HEIGHT).zip(HEADLINES) {
        writeln!(svg, r#"<text x="12" y="{}">{title}</text>"#, top + 26)?;
        for (y, name, colour, subject) in
            [(top, "Einmal", "#0969da", own), (top + 22, "hand-written", "#8c959f", other)]
        {
            let rate = median(subject)?;
            let width = LONGEST_BAR * rate / fastest;
            let connections = Spread::new(table.traffic(subject, |traffic| traffic.connections))
                .map_or_else(String::new, |connections| format!(", {} connections", connections.median));
            let text = format!("{} {name}{connections}", label(rate));
            writeln!(svg, r#"<rect x="240" y="{y}" width="{width:.0}" height="19" fill="{colour}"/>"#)?;
            writeln!(svg, r#"<text x="{:.0}" y="{}">{text}</text>"#, 246.0 + width, y + 15)?;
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
