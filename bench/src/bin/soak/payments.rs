//! The source, handler and destination of the service. A payment's number decides its ID, its amount and its faults.
//!
//! The ledger has one balance per account instead of one entry per payment, so that the user's own data is level too.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail, ensure};
use async_trait::async_trait;
use einmal::relay::{Destination, Outgoing, Undelivered};
use einmal::store::embedded::{EmbeddedTx, EmbeddedView};
use einmal::worker::{Ack, Assignment, Incoming, Source};
use einmal_app::{Attempt, Bytes, Delivery, Json, Message, Position, ResultExt, Sender};
use einmal_bench::{now, uuid};

pub(crate) const LEDGER: &str = "ledger";
/// It is prime, so that every account gets its share of the faults.
const ACCOUNTS: u32 = 997;

static ACKNOWLEDGED: AtomicU64 = AtomicU64::new(0);
static FAILED_ATTEMPTS: AtomicU64 = AtomicU64::new(0);

pub(crate) fn acknowledged() -> u64 {
    ACKNOWLEDGED.load(Relaxed)
}

pub(crate) fn failed_attempts() -> u64 {
    FAILED_ATTEMPTS.load(Relaxed)
}

/// Dead letters stay until an operator removes them, so there are few.
pub(crate) const fn is_invalid(number: u32) -> bool {
    number % 20_000 == 13
}

const fn is_followed_by_duplicate(number: u32) -> bool {
    number % 10 < 3
}

/// Returns the number of deliveries for `count` payments.
pub(crate) fn deliveries(count: u32) -> u64 {
    (0..count).map(|number| 1 + u64::from(is_followed_by_duplicate(number))).sum()
}

/// Returns scattered bits for the ID and the amount, so that a lost and a repeated booking do not cancel out.
fn scatter(number: u32) -> u128 {
    const ODD: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
    let bits = (u128::from(number) + 1).wrapping_mul(ODD);
    (bits ^ (bits >> 64)).wrapping_mul(ODD)
}

#[derive(serde::Serialize, serde::Deserialize)]
pub(crate) struct Payment {
    id: String,
    number: u32,
}

pub(crate) struct Payments {
    count: u32,
    rate: u32,
    began: Instant,
    next: u32,
    duplicate: Option<u32>,
    offset: i64,
    assignment: Assignment,
}

impl Payments {
    pub(crate) fn new(count: u32, rate: u32) -> Self {
        Self {
            count,
            rate,
            began: now(),
            next: 0,
            duplicate: None,
            offset: 0,
            assignment: Assignment::default(),
        }
    }

    async fn next_number(&mut self) -> u32 {
        if let Some(number) = self.duplicate.take() {
            return number;
        }
        let number = self.next;
        if number == self.count {
            // The end of a source would stop the service.
            return std::future::pending().await;
        }
        tokio::time::sleep_until((self.began + Duration::from_secs(number.into()) / self.rate).into()).await;
        self.next += 1;
        if is_followed_by_duplicate(number) {
            // A duplicate either races with its original, or is up to five seconds late.
            let max_distance = if rand::random() { 0 } else { self.rate.saturating_mul(5).min(number) };
            self.duplicate = Some(number - rand::random_range(0..=max_distance));
        }
        number
    }
}

#[async_trait]
impl Source for Payments {
    type Ack = Counted;

    async fn next(&mut self) -> Option<Incoming<Counted>> {
        let number = self.next_number().await;
        let account = number % ACCOUNTS;
        let payload = serde_json::to_vec(&Payment { id: uuid(scatter(number)), number }).ok()?;
        let position = Position::in_log("payments", (account % 6).cast_signed(), self.offset);
        self.offset += 1;
        let delivery =
            Delivery::new(position, Some(payload.into())).with_key(Some(account.to_string().into()));
        Some(Incoming { delivery, assignment: self.assignment.clone(), ack: Counted })
    }
}

pub(crate) struct Counted;

impl Ack for Counted {
    fn settle(self) {
        ACKNOWLEDGED.fetch_add(1, Relaxed);
    }
}

fn balance(stored: Option<Bytes>) -> Result<u128> {
    stored.map_or(Ok(0), |bytes| Ok(u128::from_be_bytes((*bytes).try_into()?)))
}

/// Books a payment. It fails only after its effects, so that they must be rolled back.
pub(crate) async fn book(
    Json(Payment { id, number }): Json<Payment>,
    Attempt(attempt): Attempt,
    out: Sender,
    tx: &mut EmbeddedTx,
) -> Result<()> {
    let account = (number % ACCOUNTS).to_be_bytes();
    let balance = balance(tx.get(LEDGER, &account)?)?.wrapping_add(scatter(number));
    tx.put(LEDGER, &account, balance.to_be_bytes())?;
    out.send(Message::to("receipts").json(&number)?)?;
    if is_invalid(number) {
        Err::<(), _>(anyhow!("payment {id} is invalid")).permanent()?;
    }
    let failures = u32::from(number % 100 == 51) + u32::from(number % 1000 == 951);
    if attempt <= failures {
        FAILED_ATTEMPTS.fetch_add(1, Relaxed);
        bail!("booking {id} timed out");
    }
    Ok(())
}

pub(crate) fn check_ledger(ledger: &EmbeddedView, count: u32) -> Result<()> {
    for account in 0..ACCOUNTS {
        let valid = (account..count).step_by(ACCOUNTS as usize).filter(|number| !is_invalid(*number));
        ensure!(
            balance(ledger.get(&account.to_be_bytes())?)? == valid.map(scatter).fold(0, u128::wrapping_add),
            "a payment to account {account} was lost or booked twice"
        );
    }
    Ok(())
}

/// A destination that counts the attempts for each receipt, and fails the first attempt of some.
#[derive(Clone)]
pub(crate) struct Receipts {
    attempts: Arc<[AtomicU8]>,
    delivered: Arc<AtomicU64>,
}

impl Receipts {
    pub(crate) fn new(count: u32) -> Self {
        Self { attempts: (0..count).map(|_| AtomicU8::new(0)).collect(), delivered: Arc::default() }
    }

    pub(crate) fn delivered(&self) -> u64 {
        self.delivered.load(Relaxed)
    }

    fn failures(number: u32) -> u8 {
        u8::from(number % 100 == 7)
    }

    /// An outbox may repeat a message after a crash or a timeout, but this run has neither.
    pub(crate) fn check(&self) -> Result<()> {
        for (attempts, number) in self.attempts.iter().zip(0..) {
            let arrived = attempts.load(Relaxed).saturating_sub(Self::failures(number));
            ensure!(
                arrived == u8::from(!is_invalid(number)),
                "the receipt for payment {number} arrived {arrived} times"
            );
        }
        Ok(())
    }
}

#[async_trait]
impl Destination for Receipts {
    async fn deliver(&self, message: &Outgoing) -> Result<(), Undelivered> {
        let payload = message.payload().cloned().unwrap_or_default();
        let number: u32 = serde_json::from_slice(&payload).map_err(Undelivered::rejected)?;
        let attempts =
            self.attempts.get(number as usize).ok_or_else(|| Undelivered::rejected("unknown payment"))?;
        if attempts.fetch_add(1, Relaxed) < Self::failures(number) {
            return Err(Undelivered::failed("the receiver timed out"));
        }
        self.delivered.fetch_add(1, Relaxed);
        Ok(())
    }
}
