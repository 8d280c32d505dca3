//! The broker-independent part of the `produce` command: its options, its pacing and its summary.

use std::time::Duration;

use anyhow::Result;
use serde::Serialize;
use tokio::time::Instant;

use crate::handler::Payment;
use crate::stream::PaymentGenerator;

#[derive(Debug, clap::Args)]
pub struct PaymentArgs {
    /// The number of messages to produce, including duplicates.
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    count: u64,
    /// The percentage of messages that are duplicates of an earlier message.
    #[arg(long, value_name = "PCT", default_value_t = 30, value_parser = clap::value_parser!(u8).range(0..=90))]
    repeats: u8,
    /// The percentage of payments that have an invalid amount, and will be dead-lettered.
    #[arg(long, value_name = "PCT", default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=100))]
    bad: u8,
    /// The random seed. A second run with the same seed produces only duplicates of the first run.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The maximum number of messages per second, or 0 for no limit.
    #[arg(long, value_name = "N", default_value_t = 0)]
    rate: u32,
    /// Print one JSON object instead of a sentence.
    #[arg(long)]
    json: bool,
}

/// A summary of the produced messages. A worker's bookings and their sum must match it.
#[derive(Debug, Default, Serialize)]
pub struct Produced {
    pub messages: u64,
    repeats: u64,
    /// The number of distinct payments with a valid amount.
    bookings: u64,
    /// The sum of those payments.
    cents: i64,
}

impl PaymentArgs {
    /// Calls `send` for each payment, at no more than the configured rate.
    pub async fn each(&self, mut send: impl AsyncFnMut(Payment) -> Result<()>) -> Result<Produced> {
        let mut produced = Produced::default();
        let begun = Instant::now();
        for (payment, is_duplicate) in PaymentGenerator::new(self.count, self.repeats, self.bad, self.seed) {
            if self.rate > 0 {
                let due = Duration::from_secs(produced.messages) / self.rate;
                tokio::time::sleep_until(begun + due).await;
            }
            produced.messages += 1;
            if is_duplicate {
                produced.repeats += 1;
            } else if payment.cents > 0 {
                produced.bookings += 1;
                produced.cents += payment.cents;
            }
            send(payment).await?;
        }
        Ok(produced)
    }

    /// Prints the summary as text or as JSON.
    pub fn print(&self, produced: &Produced) -> Result<()> {
        if self.json {
            println!("{}", serde_json::to_string(produced)?);
            return Ok(());
        }
        let Produced { messages, repeats, bookings, cents } = produced;
        println!(
            "{messages} messages, {repeats} of them duplicates; {bookings} payments to book, {cents} cents in all"
        );
        Ok(())
    }
}
