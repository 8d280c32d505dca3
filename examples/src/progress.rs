//! A line of counters: alive on a terminal, a plain one every few seconds elsewhere.

use std::convert::Infallible;
use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use einmal::worker::{Health, HealthCell, Summary};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use tokio::time::Instant;
use tracing_subscriber::EnvFilter;

const TERMINAL_INTERVAL: Duration = Duration::from_millis(500);

/// Where the line is shown: on the standard error.
#[derive(Clone, Debug)]
pub struct ProgressLine {
    bar: ProgressBar,
    plain: bool,
    interval: Duration,
}

impl ProgressLine {
    /// `interval` is for where there is no terminal; zero means never.
    pub fn new(interval: Duration) -> Self {
        let plain = !io::stderr().is_terminal();
        let target = if plain { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stderr() };
        let bar = ProgressBar::with_draw_target(None, target);
        if let Ok(style) = ProgressStyle::with_template("{spinner} {wide_msg}") {
            bar.set_style(style);
        }
        Self { bar, plain, interval: if plain { interval } else { TERMINAL_INTERVAL } }
    }

    /// Sends logs to the standard error, above the line.
    pub fn start_logs(&self) {
        let progress = self.clone();
        // sled tells contents at its trace level, and lapin calls every refusal of the broker an error, also those that
        // Einmal asks for.
        let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| "info,sled=warn,lapin=off".into());
        tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_ansi(!self.plain)
            .with_writer(move || progress.clone())
            .init();
    }

    /// Shows how far the worker is, until the future is dropped.
    pub async fn show(&self, health: &HealthCell, summary: impl Fn() -> Summary) -> Infallible {
        if self.interval.is_zero() {
            std::future::pending::<()>().await;
        }
        let mut before = (Instant::now(), summary());
        loop {
            tokio::time::sleep(self.interval).await;
            let now = (Instant::now(), summary());
            let seconds = now.0.duration_since(before.0).as_secs_f64();
            let line = line(&now.1, rate(&before.1, &now.1, seconds), &health.read());
            if self.plain {
                eprintln!("{line}");
            } else {
                self.bar.set_message(line);
                self.bar.tick();
            }
            before = now;
        }
    }

    pub fn finish(&self) {
        self.bar.finish_and_clear();
    }
}

/// For logs: the bar must not be where they are written.
impl Write for ProgressLine {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.bar.suspend(|| io::stderr().write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

/// Deliveries answered for good, a second.
#[allow(clippy::cast_precision_loss, reason = "a figure for people")]
fn rate(before: &Summary, now: &Summary, seconds: f64) -> f64 {
    settled(now).saturating_sub(settled(before)) as f64 / seconds.max(f64::MIN_POSITIVE)
}

const fn settled(summary: &Summary) -> u64 {
    summary.received.saturating_sub(summary.in_flight).saturating_sub(summary.unsettled)
}

fn line(now: &Summary, rate: f64, health: &Health) -> String {
    let dead_letters = now.ran_failed
        + now.parked
        + now.conflict
        + now.dead_lettered_without_run
        + now.rejected_before_claim;
    let state = match health.reasons.join("; ") {
        issues if issues.is_empty() => "ready".to_owned(),
        issues if health.ready => format!("degraded: {issues}"),
        issues => issues,
    };
    // What matters most comes first: a narrow terminal cuts the end.
    format!(
        "{state} | {rate:.0}/s | received {} | handled {} | repeats {} | dead letters {dead_letters} | in flight {} \
         | unsettled {}",
        now.received, now.ran_ok, now.duplicate, now.in_flight, now.unsettled
    )
}
