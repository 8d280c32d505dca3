//! Tests that the overview shows the store's projected size.

use std::time::Duration;

use einmal::operator::Operator;
use einmal::{DedupKey, Idempotent, MemoryConfig, MemoryStore, MessageId, Scope, Settings};
use einmal_admin::Admin;
use einmal_testkit::ManualClock;

use crate::fixture::{NAME, TOKEN, get, send};

#[tokio::test(start_paused = true)]
async fn overview_warns_of_a_store_that_will_not_hold_its_retention() {
    let (clock, scope) = (ManualClock::new(), Scope::new("a").unwrap());
    let store = MemoryStore::new(MemoryConfig { max_keys: 1_000, ..MemoryConfig::default() }, clock.shared());
    let settings = Settings::new(scope.clone()).clock(clock.shared());
    let service = Idempotent::without_handler(store.clone(), settings).unwrap();
    for minute in 0..40 {
        let key = DedupKey::new(scope.clone(), MessageId::new(minute.to_string()).unwrap());
        let _ = service.run(&key, None, async || Ok::<_, ()>(())).await.unwrap();
        clock.advance(Duration::from_secs(60));
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let router =
        Admin::new(Operator::new(store).with_clock(clock.shared()), NAME).token(TOKEN).router().unwrap();
    let page = send(&router, get("/overview"), "").await.text;
    assert!(page.contains("heading for 11520 message IDs") && page.contains("at most 13 hours"), "{page}");
}
