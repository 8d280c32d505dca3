//! The account balances that the inbox handler writes, and the `accounts` command that prints them.

use std::io::{ErrorKind, Write};
use std::path::PathBuf;

use anyhow::{Context, Result};
use einmal::{SledConfig, SledStore};
use serde::Serialize;

/// The name of the store's tree that holds the accounts.
pub const ACCOUNTS: &str = "accounts";
const PAGE_SIZE: usize = 1_000;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The store's directory.
    #[arg(long, env = "EINMAL_STORE", value_name = "DIR", default_value = "payments.sled")]
    store: PathBuf,
}

/// An account, which is stored as 16 bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Account {
    cents: i64,
    bookings: u64,
}

/// The stored bytes are not a valid account, or a booking would overflow the balance.
#[derive(Debug)]
pub struct InvalidAccount(&'static str);

impl std::fmt::Display for InvalidAccount {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.0)
    }
}

impl std::error::Error for InvalidAccount {}

impl Account {
    pub fn decode(bytes: &[u8]) -> Result<Self, InvalidAccount> {
        let halves = bytes.split_first_chunk().and_then(|(cents, rest)| Some((cents, rest.try_into().ok()?)));
        let (cents, bookings) = halves.ok_or(InvalidAccount("a stored account must have 16 bytes"))?;
        Ok(Self { cents: i64::from_be_bytes(*cents), bookings: u64::from_be_bytes(bookings) })
    }

    pub fn encode(self) -> Vec<u8> {
        [self.cents.to_be_bytes(), self.bookings.to_be_bytes()].concat()
    }

    pub fn book(&mut self, cents: i64) -> Result<(), InvalidAccount> {
        self.cents = self.cents.checked_add(cents).ok_or(InvalidAccount("the balance is too large"))?;
        self.bookings += 1;
        Ok(())
    }
}

#[derive(Serialize)]
struct Line {
    account: u64,
    cents: i64,
    bookings: u64,
}

pub fn run(args: &Args) -> Result<()> {
    // Check first, because opening would create an empty store.
    let exists = args.store.is_dir();
    anyhow::ensure!(exists, "there is no store in {}", args.store.display());
    let config = SledConfig::new(&args.store)?;
    let store = SledStore::open_blocking(config)
        .with_context(|| format!("could not open the store in {}", args.store.display()))?;
    let view = store.view(ACCOUNTS)?;
    let mut after = None;
    loop {
        let page = view.scan(after.as_deref(), PAGE_SIZE)?;
        for (key, value) in &page {
            let account =
                u64::from_be_bytes(key.as_ref().try_into().context("an account's key must have 8 bytes")?);
            let Account { cents, bookings } = Account::decode(value)?;
            let line = serde_json::to_string(&Line { account, cents, bookings })?;
            match writeln!(std::io::stdout(), "{line}") {
                // The reader has closed the pipe, as `head` does.
                Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(()),
                written => written?,
            }
        }
        match page.into_iter().next_back() {
            Some((key, _)) => after = Some(key),
            None => return Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn account_round_trips_and_rejects_truncation_and_overflow() {
        let mut account = Account::default();
        account.book(250).unwrap();
        account.book(50).unwrap();
        assert_eq!(account, Account { cents: 300, bookings: 2 });
        assert_eq!(Account::decode(&account.encode()).unwrap(), account);
        assert!(Account::decode(&account.encode()[..15]).is_err());
        assert!(Account { cents: i64::MAX, bookings: 1 }.book(1).is_err());
    }
}
