//! The manual's wrapper for a device. The manual shows it without the clock, which only the test needs.

use std::time::Duration;

use einmal_app::{Idempotent, Policy, Scope, Settings, SledConfig, SledStore};

pub(crate) async fn open(path: &str, clock: &super::ManualClock) -> anyhow::Result<Idempotent<SledStore>> {
    // IDs then age only while the program runs, so neither a weekend off nor a wrong date expires them.
    let config = SledConfig::builder(path).clock(clock.shared()).count_downtime(false);
    // By default, the store refuses new IDs once it holds a million.
    let config = config.max_keys(usize::MAX).max_keys_per_scope(usize::MAX);
    let store = SledStore::open(config.cache_bytes(2 << 20).build()?).await?;
    // The retention must outlast the latest resend, such as that of a sender that was offline for a week.
    let policy = Policy::builder().retention(Duration::from_hours(8 * 24)).build()?;
    Ok(Idempotent::without_handler(store, Settings::new(Scope::new("charges")?).policy(policy))?)
}
