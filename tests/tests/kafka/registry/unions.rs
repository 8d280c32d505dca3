//! Tests that the branch of an Avro union is part of an event's content.

use einmal::format::{self, Event, Format};
use einmal::{FingerprintPolicy, MemoryStore, Run};
use einmal_app::testing::{Harness, Outcome};
use einmal_app::{Router, Unknown, handler};

use super::round_trips::event;
use super::stub::{CAPTURED, Stub, record};

fn consumer(store: MemoryStore, format: impl Format) -> Harness<MemoryStore, impl Run> {
    Harness::with_store(store, handler(ignore)).settings(|settings| settings.format(format))
}

async fn ignore() {}

#[tokio::test]
async fn another_branch_with_equal_fields_is_a_conflict() {
    let registry = Stub::start([]).await.0;
    for case in ["root", "nested", "items", "values", "enums", "default", "wide", "referenced"] {
        let test = consumer(MemoryStore::default(), registry.clone());
        for (branch, expected) in [
            ("placed", Outcome::Handled),
            ("placed", Outcome::Duplicate),
            ("cancelled", Outcome::DeadLettered),
        ] {
            assert_eq!(test.process(&record(&format!("avro_{case}_{branch}"))).await, expected, "{case}");
        }
        assert_eq!(test.dead_letters()[0].reason.code(), "conflict", "{case}");
    }
}

#[tokio::test]
async fn branch_of_a_root_union_is_the_event_type() {
    let registry = Stub::start([]).await.0;
    for (name, expected) in [
        ("avro_root_placed", "shop.Placed"),
        ("avro_referenced_cancelled", "shop.Cancelled"),
        ("avro_nested_placed", "shop.Order"),
        ("avro_invalid_names", "db-1.2024.Order-Line"),
    ] {
        assert_eq!(event(&registry, &record(name)).await.unwrap().event_type(), Some(expected));
    }
    let router = Router::by_event_type().route("shop.Placed", handler(ignore)).unknown(Unknown::DeadLetter);
    let test = Harness::new(router).settings(|settings| settings.format(registry));
    assert_eq!(test.process(&record("avro_root_placed")).await, Outcome::Handled);
}

#[tokio::test]
async fn added_reordered_and_left_out_branches_cause_no_conflict() {
    let registry = Stub::start([]).await.0;
    let without_union = FingerprintPolicy::CanonicalJson { leave_out: vec!["/a".into()] };
    for (first, second, policy) in [
        ("avro_root_placed", "avro_root_evolved", FingerprintPolicy::Message),
        ("avro_nested_placed", "avro_nested_evolved", FingerprintPolicy::Message),
        ("avro_nested_placed", "avro_nested_cancelled", without_union),
    ] {
        let test = consumer(MemoryStore::default(), registry.clone());
        let test = test.settings(|settings| settings.fingerprint(policy));
        assert_eq!(test.process(&record(first)).await, Outcome::Handled);
        assert_eq!(test.process(&record(second)).await, Outcome::Duplicate, "{second}");
    }
}

#[tokio::test]
async fn outcomes_with_and_without_branches_match_each_other() {
    let registry = Stub::start([]).await.0;
    for (name, root, changed) in [
        ("avro_root_placed", None, "avro_root_changed"),
        ("avro_wide_placed", None, "avro_wide_changed"),
        ("avro_nested_placed", Some("shop.Order"), "avro_items_placed"),
    ] {
        // This is the event of release 0.1.3.
        let released = || {
            let event = Event::new(CAPTURED["records"][name]["value"].to_string());
            let event = root.into_iter().fold(event, Event::with_type);
            format::from_fn(move |_| Ok(event.clone()))
        };
        for is_upgrade in [true, false] {
            let store = MemoryStore::default();
            let (old, new) = (consumer(store.clone(), released()), consumer(store, registry.clone()));
            // That release did not compare topics.
            let old = old.settings(|settings| settings.fingerprint(FingerprintPolicy::RawPayload));
            let outcomes = match is_upgrade {
                true => [old.process(&record(name)).await, new.process(&record(name)).await],
                false => [new.process(&record(name)).await, old.process(&record(name)).await],
            };
            assert_eq!(outcomes, [Outcome::Handled, Outcome::Duplicate], "{name}");
            assert_eq!(new.process(&record(changed)).await, Outcome::DeadLettered, "{changed}");
        }
    }
}
