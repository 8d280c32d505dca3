//! The messages and the rows that the run and the `service-worker` program exchange.

use serde::{Deserialize, Serialize};

/// The header that carries the ordering key on RabbitMQ.
pub const ACCOUNT_HEADER: &str = "account";
/// The sled tree that has a [`Booking`] for each committed handler call, as JSON.
pub const LEDGER: &str = "ledger";

/// An incoming message.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Payment {
    /// The message ID.
    pub id: String,
    /// The ordering key.
    pub account: i64,
    /// The payment's position among those of its account, starting at 1.
    pub sequence: i64,
    /// The number of attempts that fail.
    pub failures: u32,
    /// How long a bad deploy takes to reject this payment, if it affects the payment.
    pub rejection_millis: Option<u64>,
    /// How long the handler stays in its transaction.
    pub work_millis: u64,
}

impl Payment {
    /// Returns the booking of this payment as the account's payment number `count`.
    #[must_use]
    pub const fn booking(&self, count: i64) -> Booking {
        Booking { account: self.account, sequence: self.sequence, count }
    }
}

/// A row of the ledger, and the payload of a receipt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Booking {
    /// The payment's account.
    pub account: i64,
    /// The payment's position in the order of publishing.
    pub sequence: i64,
    /// The account's counter after this payment. It equals `sequence` unless a payment was lost, doubled or overtaken.
    pub count: i64,
}
