//! Tests that the commands find a message by what a log line shows, and wherever it waits.

use std::process::Command;

use einmal::jobs::Job;
use einmal::operator::{Actor, Filter, RedriveOptions};
use einmal::outbox::Message;
use einmal::store::State;
use einmal::{DedupKey, MessageId, Scope};
use einmal_services::proxy::{Direction, Proxy};

use super::{HOUR, Kind, Site, jobs, payload, until};
use crate::harness::StoreKind;
use crate::terminal::{assert_contains, run};

/// Waits for a log line with all of `parts`, and returns its last field of this name, as `NAME=VALUE`.
fn logged_field(site: &Site, parts: &[&str], name: &str) -> String {
    until(&format!("a log line with {parts:?}"), || site.logs.count(parts) > 0);
    let line = site.logs.lines(parts).remove(0);
    let field = line.split([' ', '{', '}']).rfind(|field| field.starts_with(&format!("{name}=")));
    field.unwrap_or_else(|| panic!("{name} is not in: {line}")).to_owned()
}

#[test]
fn get_finds_an_outbox_message_and_its_dead_letter_by_the_id_in_the_log() {
    let site = Site::on_sled(&[Kind::Outbox]);
    site.send_failing(Kind::Outbox, "a-0", "a");
    site.send(Kind::Outbox, "rejected", "b");
    until("the dead letter", || site.dead_letters(Kind::Outbox).len() == 1);
    for (error, state) in [("out of stock", "next attempt"), ("no such article", "dead letter")] {
        let id = logged_field(&site, &[error], "id").replace("id=", "");
        for line in [format!("get {id}"), format!("get id={id}"), format!("get warehouse {id}")] {
            let printed = site.expect_exit(0, &line);
            assert_contains(&printed, &[&id, "warehouse", error, state]);
            assert!(!printed.contains("never delivered") && !printed.contains("no record"), "{printed}");
        }
    }

    let id = logged_field(&site, &["out of stock"], "id").replace("id=", "");
    site.run(0, &format!("get --payload {id} --why inspected"));
    site.expect_exit(0, &format!("queue dead-letter warehouse {id} --yes --why skipped"));
    assert_contains(&site.expect_exit(0, &format!("get {id}")), &["Audit log", "inspected", "skipped"]);
    assert_contains(&site.expect_exit(0, "dead-letters --list"), &[&id]);
}

#[test]
fn get_accepts_the_key_of_a_log_line_after_trying_the_literal_id() {
    let site = Site::on_sled(&[Kind::Broker, Kind::Webhook]);
    for kind in [Kind::Broker, Kind::Webhook] {
        let id = site.send(kind, &format!("rejected/{kind:?}"), "a");
        until("the dead letter", || site.dead_letters(kind) == [&*id]);
        let field = logged_field(&site, &["dead letter", "key=", &id], "key");
        for form in [&field, &field.replace("key=", ""), &field.replace("key=", "").replace('"', "")] {
            assert_contains(&site.expect_exit(0, &format!("get {form}")), &[&id, "no such article"]);
        }
    }

    site.send(Kind::Broker, "a-1", "b");
    site.send(Kind::Broker, "mail/a-1", "b");
    let found = site.json("get mail/a-1");
    assert_eq!(found.as_array().unwrap().len(), 1);
    assert_eq!(found[0]["id"], "mail/a-1", "{found}");
    assert_contains(&site.expect_exit(1, "get mail/unknown"), &["no record"]);
}

#[test]
fn delayed_job_from_the_outbox_is_found_and_runs_now() {
    let site = Site::on_sled(&[Kind::JobFromOutbox]);
    site.send_job("later", Job::new("later", payload("later", "")).after(HOUR));
    for line in ["get later", "get jobs:invoices later"] {
        assert_contains(
            &site.expect_exit(0, line),
            &["scheduled", "the queue jobs:invoices", "next attempt"],
        );
    }
    site.expect_exit(0, "queue run-now jobs:invoices later --yes");
    until("the job", || site.receiver.effects("") == ["later"]);
}

#[test]
fn redriven_message_that_fails_again_runs_now() {
    let kinds = [Kind::Broker, Kind::Job];
    let site = Site::on_sled(&kinds);
    let operator = &site.operator;
    let actor = Actor::new("ada", "");
    for kind in kinds {
        for is_stopped in [false, true] {
            let name = format!("{kind:?}-{is_stopped}-0");
            site.send_failing(kind, &name, &name);
            site.expect_exit(0, &format!("queue dead-letter {} {name} --yes", kind.queue()));
            until("the dead letter", || site.dead_letters(kind).contains(&name));
            site.runtime.block_on(async {
                let filter = Filter { ids: vec![name.clone()], ..Filter::default() };
                let selection = operator.select(&filter).await.unwrap();
                operator.redrive(&selection, &RedriveOptions::default(), &actor).await.unwrap();
            });
            until("the redriven attempt", || site.receiver.attempts(&name) == 2);
            // The backoff of a redriven message is at most five minutes.
            let soon = Some(operator.now().after(HOUR / 30));
            until("the backoff", || site.entry(kind, &name).is_some_and(|entry| entry.due_at > soon));
            if is_stopped {
                site.runtime.block_on(async {
                    for redrive in operator.redrives().await.unwrap() {
                        operator.stop_redrive(&redrive, &actor).await.unwrap();
                    }
                });
            }
            site.receiver.fix(&name);
            let printed = site.expect_exit(0, &format!("queue run-now {} {name} --yes", kind.queue()));
            assert_contains(&printed, &["is due now"]);
            until("the redriven message", || site.receiver.effects(&name) == [&*name]);
        }
    }
}

#[test]
fn get_names_a_queue_that_is_too_long_and_the_command_that_reads_it() {
    // No relay reads the destination.
    let site = Site::on_sled(&[Kind::Job]);
    let mut ids = Vec::new();
    for batch in 0..101 {
        let messages = (0..100).map(|_| Message::to("warehouse").payload("1")).collect();
        ids.extend(site.send_to_outbox(&batch.to_string(), messages));
    }
    assert_contains(&site.expect_exit(0, &format!("get {}", ids[0])), &["the queue warehouse"]);

    let last = ids.last().unwrap();
    let line = format!("get --all-scopes {last}");
    let printed = site.expect_exit(1, &format!("get {last}"));
    assert_contains(&printed, &["too long to search: warehouse", &format!("einmal {line}")]);
    assert!(!printed.contains("never delivered"), "{printed}");
    assert_contains(&site.expect_exit(0, &line), &["the queue warehouse"]);
}

/// Runs a command through a proxy, and returns the number of bytes that the store has sent to it.
fn bytes_read(site: &Site, code: i32, line: &str) -> u64 {
    let address = &site.deployment.address;
    let server = address.split(['/', '@']).find(|part| part.starts_with("127.0.0.1:")).unwrap();
    let proxy = site.runtime.block_on(Proxy::start(server)).unwrap();
    let address = address.replace(server, &proxy.address().to_string());
    run(code, Command::new(env!("CARGO_BIN_EXE_einmal")).args(["--store", &address]).args(line.split(' ')));
    proxy.forwarded(Direction::ToClient)
}

fn check_bytes_read(store: StoreKind) {
    const JOB_COUNT: u64 = 32;
    const JOB_SIZE: u64 = 64 << 10;
    let Some(site) = Site::start(store, &[Kind::Broker]) else { return };
    site.send(Kind::Broker, "done", "a");
    let key = DedupKey::new(Scope::new("mail").unwrap(), MessageId::new("done").unwrap());
    let state = site.runtime.block_on(site.operator.key(&key)).unwrap().unwrap().state;
    assert_eq!(state, State::Completed);
    site.send_failing(Kind::Broker, "b-0", "b");
    site.send(Kind::Broker, "b-1", "b");

    let jobs = jobs(&site.store, Kind::Job);
    let enqueue = |id: &str, payload: String| {
        let _ = site.runtime.block_on(jobs.enqueue(Job::new(id, payload).after(HOUR))).unwrap();
    };
    enqueue("small", String::new());
    // The last number is how often the command may read the job queue.
    let cases = [
        ("get mail done", 0, 0),
        ("get consumer:mail done", 0, 0),
        ("get mail b-0", 0, 0),
        ("get mail b-1", 0, 0),
        ("get mail unknown", 1, 1),
        ("get jobs:reports small", 0, 1),
        ("get small", 0, 1),
        ("get --all-scopes small", 0, 1),
        ("get done", 0, 1),
    ];
    let without_jobs = cases.map(|(line, code, _)| bytes_read(&site, code, line));
    for number in 0..JOB_COUNT {
        enqueue(&number.to_string(), "x".repeat(JOB_SIZE.try_into().unwrap()));
    }
    let mut excessive = Vec::new();
    for ((line, code, searches), before) in cases.into_iter().zip(without_jobs) {
        let after = bytes_read(&site, code, line);
        eprintln!("{store:?}: `{line}` read {before} bytes without the large jobs, and {after} with them");
        if after >= before + (searches * JOB_COUNT + 1) * JOB_SIZE {
            excessive.push(line);
        }
    }
    assert_eq!(excessive, [""; 0]);
}

#[test]
fn get_reads_other_jobs_at_most_once_and_not_if_the_record_suffices_on_postgres() {
    check_bytes_read(StoreKind::Postgres);
}

#[test]
fn get_reads_other_jobs_at_most_once_and_not_if_the_record_suffices_on_redis() {
    check_bytes_read(StoreKind::Redis);
}

#[test]
fn get_finds_the_jobs_of_all_scopes_that_share_an_id_and_a_queue() {
    let site = Site::on_sled(&[Kind::Job]);
    for tenant in ["acme", "globex"] {
        let jobs = jobs(&site.store, Kind::Job).in_scope(Scope::new(tenant).unwrap());
        let _ = site.runtime.block_on(jobs.enqueue(Job::new("report", "").after(HOUR))).unwrap();
    }
    let found = site.json("get report");
    for (index, tenant) in ["acme", "globex"].into_iter().enumerate() {
        assert_eq!(found[index]["queue_entry"]["key"]["scope"], tenant, "{found}");
    }
}
