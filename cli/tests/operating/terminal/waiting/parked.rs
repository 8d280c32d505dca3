//! Tests the recovery of messages that were parked at a step that must not repeat.

use std::path::Path;
use std::process::{Command, Stdio};

use super::{Kind, Site, until};
use crate::harness::StoreKind;
use crate::terminal::{PROGRAM, assert_contains, expect_exit};

const PAGE: &str = include_str!("../../../../../docs/operations/dead-letters.md");

/// Sends messages whose step fails, waits until they are parked, and then fixes the provider.
fn park(site: &Site, kind: Kind, names: &[&str]) {
    for name in names {
        site.send(kind, name, name);
    }
    until("the dead letters", || site.dead_letters(kind).len() == names.len());
    for name in names {
        site.receiver.fix(name);
    }
}

#[test]
fn parked_message_quotes_no_earlier_error_and_no_preview_promises_that_it_runs() {
    let kinds = [Kind::Broker, Kind::Job, Kind::JobFromOutbox];
    let site = Site::on_sled(&kinds);
    for kind in kinds {
        let name = format!("once-{kind:?}-0");
        park(&site, kind, &[&name]);
        for line in [format!("get {name}"), format!("dead-letters --scope {}", kind.scope())] {
            let printed = site.expect_exit(0, &line);
            assert_contains(&printed, &["parked", "was interrupted or failed, and must not repeat"]);
            assert!(!printed.contains("last error: the provider hung up"), "{printed}");
        }
    }
    let groups = site.expect_exit(0, "dead-letters");
    assert_contains(&groups, &["is parked again"]);
    assert!(!groups.contains("--include-expired"), "{groups}");
    let preview = site.expect_exit(2, "redrive");
    assert_contains(&preview, &[" 0 will run", "3 will be parked again"]);

    site.expect_exit(0, "force mail once-Broker-0 --yes");
    assert_contains(&site.expect_exit(2, "redrive"), &["1 will run", "2 will be parked again"]);
}

#[test]
fn loop_in_the_manual_runs_only_the_listed_ids_once() {
    let (_, section) = PAGE.split_once(" Messages with steps\n").unwrap();
    let (_, script) = section.split_once("```sh\n").unwrap();
    let (script, _) = script.split_once("```").unwrap();

    let site = Site::on_sled(&[Kind::Broker]);
    let listed = ["once-a-0", "--once 'b' $HOME-0", "once-c-0"];
    let unlisted = ["once-a-0-0", "once-d-0"];
    park(&site, Kind::Broker, &[&listed[..], &unlisted].concat());
    site.send(Kind::Broker, "once-completed", "a");
    let folder = tempfile::tempdir().unwrap();
    // The file is from a spreadsheet: it has CRLF, an empty line, IDs that are not parked, and no final line break.
    let lines = [listed[0], "", "once-completed", "unknown", listed[1], listed[0], listed[2]];
    std::fs::write(folder.path().join("not-sent.txt"), lines.join("\r\n")).unwrap();

    let programs = Path::new(PROGRAM).parent().unwrap().display();
    let mut shell = Command::new("sh");
    shell.args(["-c", script]).current_dir(folder.path()).stdin(Stdio::null());
    shell.env("PATH", format!("{programs}:{}", std::env::var("PATH").unwrap()));
    shell.env("EINMAL_STORE", &site.deployment.address);
    for _ in 0..2 {
        let printed = expect_exit(0, &mut shell);
        assert_eq!(site.receiver.effects(""), [&["once-completed"][..], &listed].concat(), "{printed}");
        assert_eq!(site.dead_letters(Kind::Broker), unlisted);
    }
}

#[test]
fn completed_step_continues_its_message_and_its_key_without_another_call() {
    let kinds = [Kind::Broker, Kind::Job];
    for store in [StoreKind::Sled, StoreKind::Postgres, StoreKind::Redis] {
        let Some(site) = Site::start(store, &kinds) else { continue };
        for kind in kinds {
            let (name, follower) = (format!("once-{kind:?}-0"), format!("after-{kind:?}"));
            park(&site, kind, &[&name]);
            site.send(kind, &follower, &name);
            let command = format!("complete-step {} {name} send --result", kind.scope());
            assert_contains(&site.expect_exit(0, &format!("get {name}")), &[&command]);
            assert_contains(&site.expect_exit(1, &format!("{command} sent --yes")), &["not JSON"]);
            assert_contains(&site.expect_exit(0, &format!("{command} null --yes")), &["Started redrive"]);
            until("the follower", || site.receiver.effects(&follower).len() == 1);
            until("the end of the redrive", || site.dead_letters(kind).is_empty());
            assert_eq!(site.json(&format!("get {name}"))[0]["key"]["state"], "completed");
            assert_eq!(site.receiver.attempts(&name), 1);
        }
    }
}
