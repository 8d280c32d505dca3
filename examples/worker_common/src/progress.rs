//! Shows the worker's counters in one line, which is updated in place on a terminal and printed periodically
//! otherwise. Also sets up logging, so that log lines do not garble that line.

use std::convert::Infallible;
use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use einmal::worker::{Health, HealthCell, Summary};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use tokio::time::Instant;
use tracing_subscriber::EnvFilter;

const TERMINAL_INTERVAL: Duration = Duration::from_millis(500);

/// The progress line, which is written to standard error.
#[derive(Clone, Debug)]
pub struct ProgressLine {
    bar: ProgressBar,
    /// Whether standard error is not a terminal.
    plain: bool,
    interval: Duration,
}

impl ProgressLine {
    /// Creates the line. Without a terminal, it is printed at every `interval`, or never if `interval` is zero.
    pub fn new(interval: Duration) -> Self {
        let plain = !io::stderr().is_terminal();
        let target = if plain { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stderr() };
        let bar = ProgressBar::with_draw_target(None, target);
        if let Ok(style) = ProgressStyle::with_template("{spinner} {wide_msg}") {
            bar.set_style(style);
        }
        Self { bar, plain, interval: if plain { interval } else { TERMINAL_INTERVAL } }
    }

    /// Installs a log subscriber that writes to standard error, above the progress line.
    pub fn start_logs(&self) {
        let progress = self.clone();
        // sled logs stored data at its trace level. lapin logs every refusal by the broker as an error, including the
        // refusals that Einmal expects.
        let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| "info,sled=warn,lapin=off".into());
        tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_ansi(!self.plain)
            .with_writer(move || progress.clone())
            .init();
    }

    /// Shows the worker's progress until the future is dropped.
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

/// Writes log output, and hides the progress line meanwhile.
impl Write for ProgressLine {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.bar.suspend(|| io::stderr().write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

/// Returns the deliveries settled per second.
#[allow(clippy::cast_precision_loss, reason = "the rate is only displayed")]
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
    // The most important information comes first, because a narrow terminal truncates the line.
    format!(
        "{state} | {rate:.0}/s | received {} | handled {} | duplicates {} | dead letters {dead_letters} | in flight {} \
         | unsettled {}",
        now.received, now.ran_ok, now.duplicate, now.in_flight, now.unsettled
    )
}
