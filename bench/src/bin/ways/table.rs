//! The results, and their Markdown table.

use einmal_bench::format_spread;

use crate::input::Input;
use crate::way::Way;

/// The new messages per second in one round.
#[derive(Debug)]
pub(crate) struct Rates {
    pub(crate) einmal: f64,
    pub(crate) hand_written: f64,
}

pub(crate) struct Row {
    pub(crate) way: Way,
    pub(crate) input: Input,
    pub(crate) rounds: Vec<Rates>,
    pub(crate) has_failed: bool,
}

pub(crate) fn print(rows: &[Row]) {
    println!("| Way in | Input | Einmal ÷ hand-written | Einmal, new messages per second | Hand-written |");
    println!("|---|---|---|---|---|");
    for Row { way, input, rounds, has_failed } in rows {
        let (way, input) = (way.label(), input.label());
        if *has_failed {
            println!("| {way} | {input} | failed | | |");
            continue;
        }
        let ratio = format_spread(rounds.iter().map(|rates| rates.einmal / rates.hand_written), 2);
        let einmal = format_spread(rounds.iter().map(|rates| rates.einmal), 0);
        let hand_written = format_spread(rounds.iter().map(|rates| rates.hand_written), 0);
        println!("| {way} | {input} | {ratio} | {einmal} | {hand_written} |");
    }
}
