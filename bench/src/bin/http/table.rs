//! What was measured, as Markdown.

use std::collections::BTreeMap;
use std::fmt::Write;

use einmal_bench::Spread;

use crate::Kind;
use crate::server::Subject;

/// What a cell came to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Line {
    pub(crate) per_second: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    /// Of the server, a request.
    pub(crate) cpu_us: f64,
}

type What = (usize, Kind, Subject);

/// Each cell by its round; void ones are `None`.
#[derive(Default)]
pub(crate) struct Table(BTreeMap<What, BTreeMap<usize, Option<Line>>>);

impl Table {
    pub(crate) fn add(&mut self, round: usize, what: What, line: Option<Line>) {
        self.0.entry(what).or_default().insert(round, line);
    }

    fn spread(&self, what: What, of: impl Fn(&Line) -> f64) -> Option<Spread> {
        Spread::of(self.0.get(&what)?.values().flatten().map(of))
    }

    /// To the handler bare, or on Redis with the bare client; each round by itself.
    fn ratio(&self, (connections, kind, subject): What) -> Option<Spread> {
        let bare = if subject.is_on_redis() { Subject::RedisByHand } else { Subject::Bare };
        let (these, bare) =
            (self.0.get(&(connections, kind, subject))?, self.0.get(&(connections, kind, bare))?);
        let ratio = |(round, line): (&usize, &Option<Line>)| {
            Some(line.as_ref()?.per_second / bare.get(round)?.as_ref()?.per_second)
        };
        Spread::of(these.iter().filter_map(ratio))
    }

    pub(crate) fn text(&self) -> String {
        let mut text = "| keys | connections | what | requests/s: median [lowest to highest] | ÷ bare | p50, µs | p99, µs | server's CPU µs a request | void |\n\
                        |---|---|---|---|---|---|---|---|---|\n"
            .to_owned();
        let shown =
            |spread: Option<Spread>, digits| spread.map_or_else(String::new, |spread| spread.text(digits));
        for (what, rounds) in &self.0 {
            let (connections, kind, subject) = what;
            let rate = shown(self.spread(*what, |line| line.per_second), 0);
            let (p50, p99) = (
                shown(self.spread(*what, |line| line.p50_us), 0),
                shown(self.spread(*what, |line| line.p99_us), 0),
            );
            let (ratio, cpu) =
                (shown(self.ratio(*what), 2), shown(self.spread(*what, |line| line.cpu_us), 1));
            let void = rounds.values().filter(|line| line.is_none()).count();
            let void = if void > 0 { format!("{void} VOID") } else { String::new() };
            let kind = format!("{kind:?}").to_lowercase();
            let _ = writeln!(
                text,
                "| {kind} | {connections} | {} | {rate} | {ratio} | {p50} | {p99} | {cpu} | {void} |",
                subject.what()
            );
        }
        text
    }
}
