//! The handlers that book a payment, either as a line in a file or in the outcome's transaction.

use std::time::Duration;

use async_trait::async_trait;
use einmal::{Context, Failure, Handler, Reply, SledStore, SledTx, TxHandler};
use rand::RngExt;
use serde::{Deserialize, Serialize};

use crate::accounts::{ACCOUNTS, Account};
use crate::ledger::Ledger;

/// A message's payload. The ID is also sent in a header, where it can be read without parsing the payload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Payment {
    pub id: String,
    pub account: u64,
    pub cents: i64,
}

/// Parses a payment. An invalid payment is rejected and dead-lettered, because a retry would not help.
fn parse_payment(context: &Context) -> Result<Payment, Failure> {
    let payment: Payment = context.json()?;
    if payment.cents <= 0 {
        return Err(Failure::reject("an amount must be above zero"));
    }
    Ok(payment)
}

/// A line of the ledger.
#[derive(Debug, Serialize)]
struct Booking<'a> {
    /// The message ID by which Einmal deduplicated the payment.
    id: &'a str,
    /// A key that is the same on every attempt. A downstream service would deduplicate the call by it.
    key: String,
    account: u64,
    cents: i64,
    attempt: u32,
    /// The worker's process ID.
    worker: u32,
}

/// Books payments in a file, at the guarantee level *dedup*. If the process is killed after writing a line but before
/// storing the outcome, the line is written again with the same key.
#[derive(Debug)]
pub struct Book {
    pub ledger: Option<Ledger>,
    pub faults: FaultInjection,
}

#[async_trait]
impl Handler for Book {
    async fn handle(&self, context: Context) -> Result<Reply, Failure> {
        let payment = parse_payment(&context)?;
        self.faults.inject().await?;
        if let Some(ledger) = &self.ledger {
            let booking = Booking {
                id: context.key().id().as_str(),
                key: context.downstream_key("booking", 64)?,
                account: payment.account,
                cents: payment.cents,
                attempt: context.attempt(),
                worker: std::process::id(),
            };
            // Return only when the line is on disk. Once the outcome is stored, the payment is never booked again.
            ledger.append(&booking).await?;
        }
        Ok(Reply::none())
    }
}

/// Books payments in the store, at the guarantee level *inbox*. The balance and the outcome are written in one
/// transaction, so even `kill -9` cannot duplicate a booking.
#[derive(Debug)]
pub struct BookInTx {
    pub faults: FaultInjection,
}

#[async_trait]
impl TxHandler<SledStore> for BookInTx {
    async fn handle(&self, context: Context, tx: &mut SledTx) -> Result<Reply, Failure> {
        let payment = parse_payment(&context)?;
        self.faults.inject().await?;
        let key = payment.account.to_be_bytes();
        let mut account = match tx.get(ACCOUNTS, &key)? {
            Some(stored) => Account::decode(&stored)?,
            None => Account::default(),
        };
        account.book(payment.cents)?;
        tx.put(ACCOUNTS, &key, account.encode())?;
        Ok(Reply::none())
    }
}

/// Artificial delays and failures, which are injected before the effect.
#[derive(Clone, Copy, Debug)]
pub struct FaultInjection {
    pub slow: Duration,
    /// The percentage of attempts that fail.
    pub fail_rate: u8,
}

impl FaultInjection {
    async fn inject(self) -> Result<(), Failure> {
        if !self.slow.is_zero() {
            tokio::time::sleep(self.slow).await;
        }
        if rand::rng().random_range(0..100) < self.fail_rate {
            return Err(Failure::retry("injected failure (--fail-rate)"));
        }
        Ok(())
    }
}
