//! Collects the measurements of one build, and prints them as Markdown tables.

use std::collections::BTreeMap;

use einmal_bench::format_spread;

use crate::rig::{Measurement, Traffic};

/// The measurements of each subject, in the order of their rounds.
#[derive(Default)]
pub(crate) struct Table(BTreeMap<String, Vec<Measurement>>);

impl Table {
    pub(crate) fn push(&mut self, subject: &str, measurement: Measurement) {
        self.0.entry(subject.to_owned()).or_default().push(measurement);
    }

    pub(crate) fn rounds(&self, subject: &str) -> impl Iterator<Item = &Measurement> {
        self.0.get(subject).into_iter().flatten()
    }

    /// Returns one of the proxy's counts for each round.
    pub(crate) fn traffic(&self, subject: &str, count: fn(Traffic) -> f64) -> impl Iterator<Item = f64> {
        self.rounds(subject).filter_map(|round| round.traffic).map(count)
    }

    pub(crate) fn print(&self, rows: &[[String; 2]]) {
        println!(
            "| subject | compared with | round trips per message | ratio of rates | open connections \
             | ratio of the workers' CPU |\n|---|---|---|---|---|---|"
        );
        for [own, other] in rows.iter().filter(|[own, other]| own != other) {
            let both = |count: fn(Traffic) -> f64, digits| {
                let counts = [own, other].map(|subject| format_spread(self.traffic(subject, count), digits));
                if counts.iter().all(String::is_empty) { String::new() } else { counts.join(" against ") }
            };
            let round_trips = both(|traffic| traffic.round_trips, 2);
            let connections = both(|traffic| traffic.connections, 0);
            // Ratios are taken within each round, because a machine's speed drifts.
            let pairs =
                || self.rounds(own).zip(self.rounds(other)).map(|(own, other)| (own.usage, other.usage));
            let rates = format_spread(pairs().map(|(own, other)| own.rate / other.rate), 2);
            let cpu = format_spread(pairs().map(|(own, other)| own.worker / other.worker), 2);
            println!("| {own} | {other} | {round_trips} | {rates} | {connections} | {cpu} |");
        }
        println!(
            "\n| subject | messages/s | worker, µs of CPU per message | PostgreSQL, µs of CPU per message \
             | rows per transaction or savepoint | allocations per message | peak memory, MiB |\n\
             |---|---|---|---|---|---|---|"
        );
        for (subject, rounds) in &self.0 {
            let figures = [
                format_spread(rounds.iter().map(|round| round.usage.rate), 0),
                format_spread(rounds.iter().map(|round| round.usage.worker), 1),
                format_spread(rounds.iter().map(|round| round.usage.server), 1),
                format_spread(rounds.iter().filter_map(|round| round.rows_per_commit), 0),
                format_spread(rounds.iter().filter_map(|round| round.usage.allocations), 1),
                format_spread(rounds.iter().filter_map(peak_mib), 1),
            ];
            println!("| {subject} | {} |", figures.join(" | "));
        }
    }

    /// Prints how each subject differs from its measurement with an earlier build in the same round.
    pub(crate) fn print_change_from(&self, earlier: &Self) {
        println!("\n| subject | rate ÷ earlier | CPU ÷ earlier | peak memory ÷ earlier |\n|---|---|---|---|");
        for (subject, rounds) in &self.0 {
            let pairs = || rounds.iter().zip(earlier.rounds(subject));
            let figures = [
                format_spread(pairs().map(|(own, other)| own.usage.rate / other.usage.rate), 2),
                format_spread(pairs().map(|(own, other)| own.usage.worker / other.usage.worker), 2),
                format_spread(pairs().filter_map(|(own, other)| Some(peak_mib(own)? / peak_mib(other)?)), 2),
            ];
            println!("| {subject} | {} |", figures.join(" | "));
        }
    }
}

fn peak_mib(measurement: &Measurement) -> Option<f64> {
    measurement.usage.peak_kib.map(|kib| kib as f64 / 1024.0)
}
