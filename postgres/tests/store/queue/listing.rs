//! Tests of the order in which waiting entries are listed.

use std::time::Duration;

use einmal::store::queue::{Entry, MAX_BYTES, QueueStore};

use super::{entry, name};
use crate::common::Schema;

#[tokio::test]
async fn delayed_entries_of_all_shards_are_listed_by_due_time_before_the_others() {
    let Some(schema) = Schema::create().await else { return };
    let store = schema.store().await;
    let delayed =
        |hours: u64, body: &str| Entry { delay: Duration::from_hours(hours), ..entry(hours * 7, body) };
    let mut entries: Vec<_> = (1..=40).rev().map(|hours| delayed(hours, &hours.to_string())).collect();
    entries.extend([entry(0, "41"), entry(0, "42")]);
    store.push(entries).await.unwrap();

    for limit in [1, 7, 40, 41, 100] {
        let (mut listed, mut after) = (Vec::new(), None);
        loop {
            let (page, delays) = store.list_waiting(&name(), after, limit).await.unwrap();
            assert!(page.entries.len() <= limit && delays.len() == page.entries.len());
            listed.extend(
                page.entries.iter().map(|entry| str::from_utf8(&entry.body).unwrap().parse::<u64>().unwrap()),
            );
            after = page.next;
            if after.is_none() {
                break;
            }
        }
        assert_eq!(listed, Vec::from_iter(1..=42), "{limit}");
    }

    let first = Entry { delay: Duration::from_mins(1), ..entry(3, &"x".repeat(MAX_BYTES)) };
    store.push(vec![first]).await.unwrap();
    let (page, _) = store.list_waiting(&name(), None, 100).await.unwrap();
    assert!(page.entries.len() == 1 && page.next.is_some(), "a page ends at its limit of bytes");
}
