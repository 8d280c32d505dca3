//! Turns samples into progress lines and the final table.

use crate::child::Sample;
use crate::{Subject, latency};

const MIB: f64 = 1024.0 * 1024.0;

pub(crate) const HEADING: &str =
    "     s    new/s expired/s     stored  unexpired  p99 ms  CPU µs written B  disk MiB B/stored memory MiB";
pub(crate) const LEGEND: &str = "\
Growing is the first retention. Steady is the second half of the run, without the first retention.
Figures are steady unless they say otherwise. Latency runs from receipt to acknowledgement.
CPU time includes the server's. PostgreSQL's disk is its tables and indexes, without its write-ahead log.
Reopening runs from the kill of worker and server to the first acknowledgement, with a warm page cache.";

pub(crate) struct Reopened {
    pub(crate) seconds: f64,
    pub(crate) peak_kib: u64,
}

pub(crate) struct Run {
    subject: Subject,
    retention: u32,
    steps_per_retention: usize,
    samples: Vec<Sample>,
    pub(crate) reopened: Option<Reopened>,
}

/// A part of a run: the sample at its start, and the later ones.
pub(crate) struct Window<'a> {
    first: &'a Sample,
    later: &'a [Sample],
}

impl Window<'_> {
    fn last(&self) -> &Sample {
        self.later.last().unwrap_or(self.first)
    }

    fn change(&self, figure: fn(&Sample) -> f64) -> f64 {
        figure(self.last()) - figure(self.first)
    }

    fn mean(&self, figure: fn(&Sample) -> u64) -> f64 {
        self.later.iter().map(figure).sum::<u64>() as f64 / self.later.len() as f64
    }

    fn max(&self, figure: fn(&Sample) -> u64) -> f64 {
        self.later.iter().map(figure).max().unwrap_or(0) as f64
    }

    pub(crate) fn rate(&self) -> f64 {
        self.change(|s| s.settled as f64) / self.change(|s| s.seconds)
    }

    /// Messages in flight can be stored before they are settled, so this is off by up to their number.
    fn expiry_rate(&self) -> f64 {
        (self.rate() - self.change(|s| s.stored as f64) / self.change(|s| s.seconds)).max(0.0)
    }

    fn cpu_micros(&self) -> f64 {
        self.change(|s| s.cpu_seconds) * 1e6 / self.change(|s| s.settled as f64)
    }

    fn written_bytes(&self) -> f64 {
        self.change(|s| s.written_bytes as f64) / self.change(|s| s.settled as f64)
    }

    fn latency(&self, share: f64) -> f64 {
        latency::quantile(&self.first.latencies, &self.last().latencies, share)
    }
}

impl Run {
    pub(crate) const fn new(subject: Subject, retention: u32, steps_per_retention: usize) -> Self {
        Self { subject, retention, steps_per_retention, samples: Vec::new(), reopened: None }
    }

    /// Adds a sample, and prints the step that it ends.
    pub(crate) fn push(&mut self, mut sample: Sample) {
        let retention_ago = self.samples.iter().nth_back(self.steps_per_retention - 1);
        sample.unexpired = sample.settled - retention_ago.map_or(0, |earlier| earlier.settled);
        if let Some(first) = self.samples.last() {
            let step = Window { first, later: std::slice::from_ref(&sample) };
            println!(
                "{:6.0} {:8.0} {:9.0} {:10} {:10} {:7.1} {:7.1} {:9.0} {:9} {:8} {:10}",
                sample.seconds,
                step.rate(),
                step.expiry_rate(),
                sample.stored,
                sample.unexpired,
                step.latency(0.99),
                step.cpu_micros(),
                step.written_bytes(),
                sample.disk_bytes >> 20,
                sample.disk_bytes / sample.stored.max(1),
                sample.resident_kib >> 10,
            );
        }
        self.samples.push(sample);
    }

    fn window(&self, start: usize, steps: usize) -> Option<Window<'_>> {
        let (first, later) = self.samples.get(start..)?.split_first()?;
        (!later.is_empty()).then(|| Window { first, later: later.get(..steps).unwrap_or(later) })
    }

    fn growing(&self) -> Option<Window<'_>> {
        self.window(0, self.steps_per_retention)
    }

    pub(crate) fn steady(&self) -> Option<Window<'_>> {
        self.window(self.steps_per_retention.max(self.samples.len() / 2), usize::MAX)
    }

    fn whole(&self) -> Option<Window<'_>> {
        self.window(0, usize::MAX)
    }

    fn has_server(&self) -> bool {
        matches!(self.subject, Subject::Postgres | Subject::Redis)
    }
}

pub(crate) fn print_table(runs: &[Run]) {
    let names: Vec<String> = runs.iter().map(|run| format!("{:?}", run.subject)).collect();
    println!("\n| | {} |\n|---|{}", names.join(" | "), "---:|".repeat(runs.len()));
    let row = |label: &str, digits: usize, figure: fn(&Run) -> Option<f64>| {
        let cells: Vec<String> = runs
            .iter()
            .map(|run| figure(run).map_or_else(String::new, |value| format!("{value:.digits$}")))
            .collect();
        if cells.iter().any(|cell| !cell.is_empty()) {
            println!("| {label} | {} |", cells.join(" | "));
        }
    };
    row("retention, s", 0, |run| Some(f64::from(run.retention)));
    row("length of the run, s", 0, |run| Some(run.whole()?.change(|s| s.seconds)));
    row("new IDs per second, growing", 0, |run| Some(run.growing()?.rate()));
    row("new IDs per second, steady", 0, |run| Some(run.steady()?.rate()));
    row("steady / growing", 2, |run| Some(run.steady()?.rate() / run.growing()?.rate()));
    row("IDs expired per second", 0, |run| Some(run.steady()?.expiry_rate()));
    row("stored IDs, peak of the run", 0, |run| Some(run.whole()?.max(|s| s.stored)));
    row("stored IDs, mean", 0, |run| Some(run.steady()?.mean(|s| s.stored)));
    row("unexpired IDs, mean", 0, |run| Some(run.steady()?.mean(|s| s.unexpired)));
    row("p99 latency, growing, ms", 1, |run| Some(run.growing()?.latency(0.99)));
    row("p99 latency, ms", 1, |run| Some(run.steady()?.latency(0.99)));
    row("longest latency, ms", 0, |run| Some(run.steady()?.latency(1.0)));
    row("CPU per message, growing, µs", 1, |run| Some(run.growing()?.cpu_micros()));
    row("CPU per message, µs", 1, |run| Some(run.steady()?.cpu_micros()));
    row("bytes written per message", 0, |run| {
        Some(run.steady().filter(|_| !run.has_server())?.written_bytes())
    });
    row("memory, peak of the run, MiB", 0, |run| Some(run.whole()?.max(|s| s.peak_kib) / 1024.0));
    row("server's memory, peak of the run, MiB", 0, |run| {
        Some(run.whole().filter(|_| run.has_server())?.max(|s| s.server_kib) / 1024.0)
    });
    row("server's memory per unexpired ID, bytes", 0, |run| {
        let steady = run.steady().filter(|_| run.subject == Subject::Redis)?;
        Some(steady.mean(|s| s.server_kib) * 1024.0 / steady.mean(|s| s.unexpired))
    });
    row("disk, peak of the run, MiB", 0, |run| Some(run.whole()?.max(|s| s.disk_bytes) / MIB));
    row("disk per stored ID, bytes", 0, |run| {
        Some(run.steady()?.mean(|s| s.disk_bytes) / run.steady()?.mean(|s| s.stored))
    });
    row("disk per unexpired ID, bytes", 0, |run| {
        Some(run.steady()?.mean(|s| s.disk_bytes) / run.steady()?.mean(|s| s.unexpired))
    });
    row("reopening after a kill, s", 2, |run| Some(run.reopened.as_ref()?.seconds));
    row("memory for reopening, MiB", 0, |run| Some(run.reopened.as_ref()?.peak_kib as f64 / 1024.0));
}
