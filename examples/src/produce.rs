//! What `produce` can be told whatever the broker, and what it says at the end.

use std::time::Duration;

use anyhow::Result;
use serde::Serialize;
use tokio::time::Instant;

use crate::handler::Payment;
use crate::stream::PaymentGenerator;

#[derive(Debug, clap::Args)]
pub struct PaymentArgs {
    /// Messages to produce, repeats included.
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    count: u64,
    /// How many in a hundred messages repeat an earlier id.
    #[arg(long, value_name = "PCT", default_value_t = 30, value_parser = clap::value_parser!(u8).range(0..=90))]
    repeats: u8,
    /// How many in a hundred ids have an amount that is refused, and become dead letters.
    #[arg(long, value_name = "PCT", default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=100))]
    bad: u8,
    /// What payments are drawn from. With the same seed a second run repeats all ids of the first.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Messages a second at the most; 0 for as fast as the broker takes them.
    #[arg(long, value_name = "N", default_value_t = 0)]
    rate: u32,
    /// Print one JSON object instead of a sentence.
    #[arg(long)]
    json: bool,
}

/// What was produced. Bookings and their sum are what a worker must come to.
#[derive(Debug, Default, Serialize)]
pub struct Produced {
    pub messages: u64,
    repeats: u64,
    /// Different ids whose amount is not refused.
    bookings: u64,
    /// The sum of these, each counted once.
    cents: i64,
}

impl PaymentArgs {
    /// Hands payment after payment to `send`, no faster than it is wanted.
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

    /// Says it as it is wanted.
    pub fn print(&self, produced: &Produced) -> Result<()> {
        if self.json {
            println!("{}", serde_json::to_string(produced)?);
            return Ok(());
        }
        let Produced { messages, repeats, bookings, cents } = produced;
        println!(
            "{messages} messages, {repeats} of them repeats; {bookings} payments to book, {cents} cents in all"
        );
        Ok(())
    }
}
