//! Tests the redrive of dead letters that a wrong ID setting has caused.

use std::time::Duration;

use einmal::operator::{Actor, Filter, Operator, Reading, RedriveCounts, RedriveOptions};
use einmal::store::queue::{Entry, History, ListKind, Listed, NoteRequest, QueueName};
use einmal::{DedupStore, Delivery, IdSource, Identify, MemoryStore, Position, Scope, Tombstones};
use serde_json::{Value, json};

use super::TestWorker;
use crate::harness::until;

#[test]
fn dead_letters_without_an_id_run_once_after_the_id_setting_is_fixed() {
    let id_at = |pointer| Identify::new([IdSource::json_pointer(pointer)]).per_topic();
    let mut worker = TestWorker::empty();
    worker.identify = id_at("/customer");
    worker.fix();
    worker.start();
    // Each message has an adjacent duplicate and a distant one.
    for number in (0..80).map(|number| number / 2).chain(0..40) {
        worker.deliver_record("", "", json!({ "id": format!("m-{number}") }).to_string());
    }
    // With the wrong setting, the second of these is a conflict.
    let same_customer = [r#"{"id":"a","customer":"c"}"#, r#"{"id":"b","customer":"c"}"#];
    let remaining = [r#"{"id":"m-39","differs":true}"#, "{}"];
    same_customer.iter().chain(&remaining).for_each(|payload| worker.deliver_record("", "", payload));
    assert_eq!(worker.json(3, "redrive --yes")["redrives"][0]["refused"], 123);
    for (reason, is_conflict) in [("conflict", true), ("bad_id", false)] {
        let shown = worker.expect_exit(3, &format!("redrive --reason {reason} --yes"));
        assert_eq!(shown.contains("different content"), is_conflict, "{shown}");
        assert_eq!(shown.contains("ID setting"), !is_conflict, "{shown}");
        for options in ["", " --list"] {
            let shown = worker.expect_exit(0, &format!("dead-letters --reason {reason}{options}"));
            assert_eq!(shown.contains("`fingerprint` setting"), is_conflict, "{shown}");
            assert_eq!(shown.contains("Run them again"), !is_conflict && options.is_empty(), "{shown}");
        }
    }

    worker.stop();
    worker.identify = id_at("/id");
    worker.start();
    worker.deliver_record("", "", r#"{"id":"m-7"}"#);
    let redrive = worker.json(3, "redrive --yes")["redrives"][0].take();
    assert_eq!([&redrive["done"], &redrive["answered"], &redrive["refused"]], [40, 81, 2], "{redrive}");
    worker.deliver_record("", "", r#"{"id":"m-8"}"#);
    let effects = worker.effects();
    assert!(effects.len() == 42 && effects.is_sorted_by(|one, next| one < next), "{effects:?}");
    let left = worker.json(0, "dead-letters --payload");
    assert_eq!(Vec::from_iter(left.as_array().unwrap().iter().map(|one| &one["payload"]["text"])), remaining);
}

#[test]
fn truncated_payload_gets_no_advice_about_ids() {
    let mut worker = TestWorker::empty();
    worker.identify = Identify::new([IdSource::json_pointer("/id")]);
    worker.fix();
    worker.start();
    worker.deliver_record("", "", r#"{"id":"m-1","#);
    let shown = worker.expect_exit(3, "redrive --yes");
    assert!(shown.contains("its JSON is truncated") && shown.contains("--replace-payload"), "{shown}");
    assert!(["ID setting", "ID sources", "--as"].iter().all(|advice| !shown.contains(advice)), "{shown}");
}

#[test]
fn tombstone_runs_once_after_its_policy_is_changed() {
    let deliver = |worker: &mut TestWorker| {
        let tombstone = Delivery::new(Position::in_log("orders", 0, 7), None);
        let handle = worker.running.as_mut().unwrap().0.push(tombstone);
        worker.runtime.block_on(handle.wait());
    };
    let mut worker = TestWorker::empty();
    worker.tombstones = Tombstones::DeadLetter;
    worker.fix();
    worker.start();
    deliver(&mut worker);
    assert_eq!(worker.json(3, "redrive --reason tombstone --yes")["redrives"][0]["refused"], 1);

    worker.stop();
    worker.tombstones = Tombstones::Run;
    worker.start();
    assert_eq!(worker.json(0, "redrive --reason tombstone --yes")["redrives"][0]["done"], 1);
    deliver(&mut worker);
    assert_eq!(worker.effects().len(), 1);
}

/// Returns a stopped worker with one dead letter of `reason` that has no ID, and the stored plan of its redrive.
fn planned_redrive(reason: &'static str) -> (TestWorker, MemoryStore, Listed) {
    let (worker, store) = (TestWorker::empty(), MemoryStore::default());
    let plan = worker.runtime.block_on(async {
        let (operator, scope) = (Operator::new(store.clone()), Scope::new("orders").unwrap());
        let dead_letter = Delivery::new(Position::in_queue("dead"), Some("{}".into()))
            .with_headers(vec![("einmal-reason".into(), Some(reason.into()))]);
        operator.collect(&[dead_letter], Some(&scope), Reading::Moves).await.unwrap();
        let selection = operator.select(&Filter::default()).await.unwrap();
        operator.redrive(&selection, &RedriveOptions::default(), &Actor::new("ada", "")).await.unwrap();
        let plans = QueueName::new("einmal:redrives:consumer:orders").unwrap();
        store.queue().unwrap().list(&plans, ListKind::Waiting, None, 1).await.unwrap().entries.remove(0)
    });
    (worker, store, plan)
}

#[test]
fn dead_letter_stays_if_the_worker_that_takes_over_finds_no_id() {
    for reason in ["foreign", "bad_id"] {
        let (mut worker, store, plan) = planned_redrive(reason);
        // The progress of a worker that found an ID, and died before it had enqueued the message.
        let progress = NoteRequest::Write(vec![1, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0].into());
        worker.runtime.block_on(store.queue().unwrap().note(plan.id, progress)).unwrap();
        worker.start_on(store.clone());
        let operator = Operator::new(store);
        let redrive = || worker.runtime.block_on(operator.redrives()).unwrap().remove(0);
        until("the redrive to end", || redrive().state.has_ended());
        let left = worker.runtime.block_on(operator.select(&Filter::default())).unwrap();
        assert_eq!((left.len(), redrive().counts.refused), (1, 1), "{reason}");
    }
}

#[test]
fn dead_letters_that_the_stored_counts_omit_count_as_refused() {
    let (worker, store, plan) = planned_redrive("bad_id");
    // The history can have a row whose counts cover only this list.
    assert_eq!(serde_json::from_slice::<Value>(&plan.body).unwrap()["numbers"], json!([]));
    let queue = QueueName::new("einmal:redrives:consumer:orders").unwrap();
    let ended = Entry { queue, id: plan.id, order: 0, delay: Duration::ZERO, body: plan.body };
    let history =
        History { last_error: Some(json!(RedriveCounts::default()).to_string()), ..History::default() };
    worker.runtime.block_on(store.queue().unwrap().bury(ended, "done".to_owned(), history)).unwrap();
    let redrive = worker.runtime.block_on(Operator::new(store).redrives()).unwrap().remove(0);
    assert_eq!((redrive.total, redrive.counts.refused), (1, 1));
}
