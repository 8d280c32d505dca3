//! Tests that a command with a key or a text hits what it has shown.

use einmal::worker::DurableRetries;
use serde_json::{Value, json};

use super::retries::deploy_with_order;
use super::{TestWorker, assert_contains};
use crate::harness::{Deployment, StoreKind};

fn ids(dead_letters: &Value) -> Vec<&str> {
    dead_letters.as_array().unwrap().iter().map(|found| found["key"]["id"].as_str().unwrap()).collect()
}

#[test]
fn every_command_means_the_same_key() {
    for field in [None, Some("/customer")] {
        let deployment = Deployment::new(StoreKind::Sled).unwrap();
        let mut test = TestWorker::empty();
        deploy_with_order(
            &mut test,
            &deployment,
            DurableRetries::default().dead_letter_holds_key(false),
            field,
        );
        for (id, customer) in [("invalid-1", "aB3"), ("invalid-2", "Ab3")] {
            let record_key = if field.is_some() { "shop" } else { customer };
            test.deliver_record(id, record_key, json!({ "customer": customer }).to_string());
        }
        for key in ["aB3", "0x614233"] {
            assert_eq!(ids(&test.json(0, &format!("dead-letters --list --record-key {key}"))), ["invalid-1"]);
            assert_eq!(test.json(0, &format!("redrive --dry-run --record-key {key}"))["run"], 1);
            assert_eq!(test.json(0, &format!("erase --dry-run --record-key {key}"))["dead_letters"], 1);
        }
        assert_eq!(test.json(0, "archive --yes --ordering-key aB3")["count"], 1);

        let erased = test.expect_exit(3, "erase --yes --record-key aB3");
        let near_match = "dead letter \"invalid-2\" of \"orders\", whose key differs only in case";
        assert_eq!(erased.contains(near_match), field.is_none(), "{erased}");
        assert_eq!(ids(&test.json(0, "dead-letters --list")), ["invalid-2"]);
        assert_eq!(test.json(0, "dead-letters --list --archived"), json!([]));
    }
}

#[test]
fn erasure_first_shows_what_only_mentions_its_text_and_counts_identical_lines() {
    let mut test = TestWorker::with_dead_letters(&[]);
    for number in 0..25 {
        test.deliver_record(&format!("acme/{number}"), "", "{}");
        test.deliver_record(&format!("order-{number}"), "acme", "{}");
    }
    test.deliver_record("globex/1", "globex", r#"{"note":"as agreed with Acme"}"#);
    let preview = test.expect_exit(0, "erase acme --dry-run");
    let (_, matches) = preview.split_once("The matches include:\n").unwrap();
    let lines: Vec<_> = matches.lines().map(str::trim).take(2).collect();
    assert_eq!(lines, ["dead letter \"globex/1\" of \"orders\"", "25 × dead letter [erased] of \"orders\""]);
}

#[test]
fn record_key_is_shown_only_with_the_payload_and_after_an_audit_entry() {
    let mut test = TestWorker::with_dead_letters(&[]);
    test.deliver_record("a", "customer-7", "the content");
    for command in ["dead-letters --list", "get a"] {
        let printed = test.expect_exit(0, command);
        assert!(!printed.contains("customer-7"), "{printed}");
        assert_contains(
            &test.expect_exit(0, &format!("{command} --payload")),
            &["customer-7", "the content"],
        );
    }
    let audit = test.json(0, "audit");
    assert_eq!(audit.as_array().unwrap().iter().filter(|entry| entry["action"] == "view").count(), 2);
}
