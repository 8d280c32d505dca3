//! Collects the measurements, and prints them as Markdown tables.

use clap::ValueEnum;
use einmal_bench::{Spread, format_spread};

use crate::cell::{Cell, Column, Row};
use crate::run::Measurement;

/// All measurements, in the order of their rounds.
#[derive(Default)]
pub(crate) struct Table(Vec<(Cell, Measurement)>);

impl Table {
    pub(crate) fn push(&mut self, cell: Cell, measurement: Measurement) {
        self.0.push((cell, measurement));
    }

    pub(crate) fn print_rates(&self) {
        println!(
            "| messages per second | `ClaimFirst` | single write | by hand | prototype \
             | single write ÷ prototype | target |\n|---|---|---|---|---|---|---|"
        );
        for &row in
            Row::value_variants().iter().filter(|row| self.0.iter().any(|(cell, _)| cell.row == **row))
        {
            let rates = [Column::ClaimFirst, Column::SingleWrite, Column::Hand, Column::Prototype]
                .map(|column| or_dash(format_spread(self.rates(Cell { row, column }), 0)));
            let ratio = self.ratio(Cell { row, column: Column::SingleWrite });
            println!("| {} | {} | {ratio} | ≥ {} |", row.title(), rates.join(" | "), row.target());
        }
    }

    pub(crate) fn print_costs(&self, cells: &[Cell]) {
        println!(
            "| | ÷ prototype | worker, µs of CPU per message | server, µs of CPU per message | bytes per ID \
             | single writes, % of IDs | allocations per message |\n|---|---|---|---|---|---|---|"
        );
        for &cell in cells {
            let median = |figure: fn(&Measurement) -> Option<f64>, digits: usize| {
                let spread = Spread::new(self.rounds(cell).filter_map(figure));
                or_dash(spread.map(|spread| format!("{:.digits$}", spread.median)).unwrap_or_default())
            };
            println!(
                "| {cell} | {} | {} | {} | {} | {} | {} |",
                self.ratio(cell),
                format_spread(self.rounds(cell).map(|round| round.usage.worker), 1),
                format_spread(self.rounds(cell).map(|round| round.usage.server), 1),
                median(|round| Some(round.bytes_per_id), 0),
                median(|round| round.single_write_percent, 1),
                median(|round| round.usage.allocations, 1),
            );
        }
    }

    fn rounds(&self, cell: Cell) -> impl Iterator<Item = &Measurement> {
        self.0.iter().filter(move |(other, _)| *other == cell).map(|(_, measurement)| measurement)
    }

    fn rates(&self, cell: Cell) -> impl Iterator<Item = f64> {
        self.rounds(cell).map(|round| round.usage.rate)
    }

    /// Formats the ratio to the prototype. It is taken within each round, because a machine's speed drifts.
    fn ratio(&self, cell: Cell) -> String {
        let pairs = self.rates(cell).zip(self.rates(Cell { column: Column::Prototype, ..cell }));
        or_dash(format_spread(pairs.map(|(own, prototype)| own / prototype), 2))
    }
}

fn or_dash(text: String) -> String {
    if text.is_empty() { "–".to_owned() } else { text }
}
