//! Tests what the commands and the admin page do and refuse for an outbox destination.

use einmal::jobs::Job;
use einmal::outbox::Message;
use serde_json::{Value, json};

use super::{HOUR, Kind, Site, payload, until};
use crate::admin_ui::browser::Browser;
use crate::admin_ui::server::{Server, TOKEN};
use crate::terminal::{assert_contains, printed};

#[test]
fn commands_that_would_skip_many_messages_of_a_destination_are_refused() {
    let site = Site::on_sled(&[Kind::Outbox]);
    let first = site.send_failing(Kind::Outbox, "a-0", "a");
    site.send(Kind::Outbox, "a-1", "a");
    let group = site.json("queue retries warehouse")[0]["groups"][0]["id"].as_str().unwrap().to_owned();
    let with_id = "einmal queue dead-letter warehouse ID";
    assert_contains(&site.expect_exit(0, "queue retries"), &[with_id]);

    assert_contains(&site.expect_exit(2, "queue release warehouse --yes"), &["keep their order"]);
    for (code, selection) in [(1, "--all"), (1, &format!("--group {group}")), (2, "--all --without-worker")] {
        let printed = site.expect_exit(code, &format!("queue dead-letter warehouse {selection} --yes"));
        assert_contains(&printed, &["othing was changed", with_id]);
    }
    assert_eq!(site.entry(Kind::Outbox, &first).unwrap().failed_attempts, 1);
    assert_eq!(site.dead_letters(Kind::Outbox), [""; 0]);
    assert_eq!(site.receiver.effects(""), [""; 0]);

    site.receiver.fix("a-0");
    let printed = site.expect_exit(0, &format!("queue run-now warehouse --group {group} --yes"));
    assert_contains(&printed, &["Retry-After or 410", "restart"]);
    until("both messages", || site.receiver.effects("") == ["a-0", "a-1"]);
}

#[test]
fn run_now_for_a_whole_queue_leaves_delayed_messages_alone() {
    let kinds = [Kind::Outbox, Kind::JobFromOutbox];
    let site = Site::on_sled(&kinds);
    let message = Message::to("warehouse").payload(payload("later", "")).after(HOUR);
    let message_id = site.send_to_outbox("message", vec![message]).remove(0);
    site.send_job("later", Job::new("later", payload("later", "")).after(HOUR));
    for (kind, delayed) in kinds.into_iter().zip([&*message_id, "later"]) {
        let name = format!("{kind:?}-0");
        site.send_failing(kind, &name, "a");
        site.receiver.fix(&name);
        assert_eq!(site.json(&format!("queue run-now {} --all --yes", kind.queue()))["changed"], 1);
        until("the failed message", || site.receiver.effects(&name).len() == 1);
        assert!(site.is_due_later(&site.entry(kind, delayed).unwrap()));
    }
    assert_eq!(site.receiver.attempts("later"), 0);
}

#[test]
fn erasure_of_several_messages_of_a_key_delivers_none_of_them() {
    let site = Site::on_sled(&[Kind::Outbox]);
    site.send_failing(Kind::Outbox, "ada-0", "a");
    for number in 1..20 {
        site.send(Kind::Outbox, &format!("ada-{number}"), "a");
    }
    site.send(Kind::Outbox, "bob-1", "a");
    assert_contains(&site.expect_exit(3, "erase private-ada --cancel-pending --yes"), &["Erased:"]);
    until("the other message", || !site.receiver.effects("bob").is_empty());
    assert_eq!(site.receiver.effects(""), ["bob-1"]);
}

#[test]
fn stats_does_not_call_a_destination_paused_while_it_delivers() {
    let site = Site::on_sled(&[Kind::Outbox, Kind::Job]);
    site.expect_exit(0, "pause warehouse --without-workers --yes");
    let id = site.send_failing(Kind::Outbox, "a-0", "a");
    let stats = site.expect_exit(0, "stats");
    assert_contains(&stats, &["destinations can't be paused", "einmal resume warehouse"]);
    assert!(!stats.contains("is paused"), "{stats}");

    site.receiver.fix("a-0");
    let printed = site.expect_exit(0, &format!("queue run-now warehouse {id} --yes"));
    assert!(!printed.contains("are paused"), "{printed}");
    until("the delivery", || site.receiver.effects("") == ["a-0"]);
}

#[test]
fn followers_leave_when_a_failing_outbox_message_is_cancelled_in_the_browser() {
    let site = Site::on_sled(&[Kind::Outbox]);
    let first = site.send_failing(Kind::Outbox, "a-0", "a");
    let followers: Vec<_> = (1..=20).map(|number| format!("a-{number}")).collect();
    for name in &followers {
        site.send(Kind::Outbox, name, "a");
    }
    let Some(browser) = site.runtime.block_on(Browser::start("terminal::waiting")) else { return };
    let server = Server::start(&site.deployment, &[], Some(TOKEN));
    site.runtime.block_on(async move {
        browser.log_in(&server.url, TOKEN).await;
        browser.open(&format!("{}queue?queue=warehouse", server.url)).await;
        browser.wait_for_text("#retries a", "out of stock").await;
        browser.check_layout("destination").await;
        browser.click("#entries a.id").await;
        browser.wait_for_element("#stored").await;
        browser.check_layout("outbox-message").await;
        browser.click("#stored [href^=cancel]").await;
        browser.fill("[name=why]", "the article is discontinued").await;
        browser.click("#confirm").await;
        browser.wait_for_element("#notice").await;
    });
    until("the followers", || site.receiver.effects("").len() == followers.len());
    assert_eq!(site.receiver.effects(""), followers);
    assert_eq!(site.dead_letters(Kind::Outbox), [first]);
}

#[test]
fn address_is_shown_with_a_payload_and_selects_the_dead_letters_of_one_customer() {
    let kind = Kind::Endpoint;
    let site = Site::on_sled(&[kind]);
    let send = |name: &str, address: &str| {
        let message = Message::to(kind.queue()).address(address).payload(payload(name, ""));
        let id = site.send_to_outbox(name, vec![message]).remove(0);
        site.until_failed(kind, &id, 1);
        id
    };
    let first = send("a-0", "merchant-ann");
    let second = send("b-0", "merchant-bob");
    let show = |line: &str| printed(&site.run(0, line));
    let header = "einmal-address=merchant-ann";
    assert_contains(&show(&format!("get --payload {first}")), &[header]);
    assert!(!show(&format!("get {first}")).contains("merchant"));

    for id in [&first, &second] {
        site.expect_exit(0, &format!("queue dead-letter {} {id} --yes", kind.queue()));
    }
    until("both dead letters", || site.dead_letters(kind).len() == 2);
    assert_contains(&show("dead-letters --payload"), &[header, "einmal-address=merchant-bob"]);
    let exported = site.run(0, &format!("dead-letters --payload --json --header {header}"));
    let exported: Vec<Value> = serde_json::from_slice(&exported.stdout).unwrap();
    let headers = Vec::from_iter(exported.iter().map(|dead_letter| &dead_letter["headers"]));
    assert_eq!(headers, [&json!([["einmal-address", { "text": "merchant-ann" }]])]);

    // The archive has the same header, and a dead letter that returns from it has gained no second one.
    assert_eq!(site.json(&format!("archive --header {header} --yes"))["count"], 1);
    assert_eq!(site.json(&format!("unarchive --header {header} --yes"))["count"], 1);
    assert_eq!(show("dead-letters --payload").matches(header).count(), 1);

    site.receiver.fix("a-0");
    site.receiver.fix("b-0");
    site.expect_exit(0, &format!("redrive --header {header} --yes"));
    until("the delivery", || site.receiver.effects("") == ["a-0"]);
    assert_eq!(site.dead_letters(kind), [second]);
    for line in ["dead-letters --list", "dead-letters --list --json", "audit"] {
        assert!(!show(line).contains("merchant"), "{line}");
    }
}
