//! Bar charts over time, rendered as inline SVG. The labels are HTML, so they keep their size when the bars stretch,
//! and the colours come from the stylesheet, because the content security policy forbids inline styles.

use std::time::Duration;

use einmal::Timestamp;
use einmal::operator::Period;
use maud::{Html, html};

use crate::text::{date, number};

/// The height of a chart and the width of one step, in SVG units.
const HEIGHT: u64 = 40;
const STEP_WIDTH: usize = 5;
/// Keeps a single event visible beside a peak of thousands.
const MIN_BAR_HEIGHT: u64 = 2;

/// The time axis that all charts of a page share. Its last step is the current one.
#[derive(Clone, Copy)]
pub(crate) struct TimeAxis {
    pub(crate) period: Period,
    pub(crate) start: Timestamp,
    pub(crate) steps: usize,
}

impl TimeAxis {
    pub(crate) fn new(period: Period, now: Timestamp) -> Self {
        let length = if period == Period::Day { 86_400 } else { 3_600 };
        let step = period.step().as_secs();
        let end = (now.since(Timestamp::MIN).as_secs() / step + 1) * step;
        let start = Timestamp::MIN.after(Duration::from_secs(end.saturating_sub(length)));
        Self { period, start, steps: usize::try_from(length / step).unwrap_or_default() }
    }

    /// Adds up counts by step, ignoring those outside the axis.
    pub(crate) fn sums(self, counts: impl IntoIterator<Item = (Timestamp, u64)>) -> Vec<u64> {
        let mut sums = vec![0; self.steps];
        for (at, count) in counts.into_iter().filter(|(at, _)| *at >= self.start) {
            let index = usize::try_from(at.since(self.start).as_secs() / self.period.step().as_secs());
            if let Some(sum) = index.ok().and_then(|index| sums.get_mut(index)) {
                *sum = count.saturating_add(*sum);
            }
        }
        sums
    }

    pub(crate) fn step_name(self) -> String {
        match self.period.step().as_secs() / 60 {
            1 => "minute".to_owned(),
            minutes => format!("{minutes} minutes"),
        }
    }

    /// Formats the start of a step as `03:00`.
    fn label(self, index: usize) -> String {
        let at = self.start.after(self.period.step() * u32::try_from(index).unwrap_or_default());
        date(at).chars().skip("2026-01-31 ".len()).take("03:00".len()).collect()
    }

    /// Renders one bar for each step. `tone` is `busy`, `warn`, `bad` or empty. Charts that are compared
    /// share a `min_scale`.
    pub(crate) fn chart(self, name: &str, tone: &str, counts: &[u64], min_scale: u64) -> Html {
        let bars: Vec<_> = counts.iter().copied().enumerate().filter(|(_, count)| *count > 0).collect();
        let (peak_index, peak) = bars.iter().copied().max_by_key(|(_, count)| *count).unwrap_or_default();
        let scale = peak.max(min_scale);
        let description = match bars.first().zip(bars.last()) {
            Some(((first, _), (last, _))) => format!(
                "{name} from {} to {} UTC, with a peak of {} per {} at {}",
                self.label(*first),
                self.label(*last),
                number(peak),
                self.step_name(),
                self.label(peak_index),
            ),
            None => format!("{name}: none in this period"),
        };
        html! {
            div class={ "chart " (tone) } {
                span.scale aria-hidden="true" { (number(scale)) }
                svg role="img" aria-label=(description) preserveAspectRatio="none"
                    viewBox={ "0 0 " (self.steps * STEP_WIDTH) " " (HEIGHT) } {
                    @for (index, count) in bars {
                        @let height = (count.saturating_mul(HEIGHT) / scale).max(MIN_BAR_HEIGHT);
                        rect.partial[index + 1 == self.steps]
                            x=(index * STEP_WIDTH) y=(HEIGHT - height) width=(STEP_WIDTH - 1) height=(height) {
                            title { (self.label(index)) " UTC: " (number(count)) }
                        }
                    }
                }
                .axis aria-hidden="true" {
                    @for quarter in 0..4 { span { (self.label(self.steps * quarter / 4)) } }
                    span.now { "now" }
                }
            }
        }
    }
}
