//! Tests the command's output in pipes and on a pseudo-terminal: escaping, `watch`, colours, table width and prompts.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::process::{Command, Stdio};

use serde_json::Value;

use super::{PROGRAM, TestWorker, assert_contains, expect_exit};

#[test]
fn untrusted_text_is_escaped_in_all_output() {
    let mut worker = TestWorker::with_dead_letters(&["evil", "<b>\u{202e}x", "\x1b[2J\r"]);
    worker.deliver(b"a\xff");
    worker.deliver(vec![b'x'; 1 << 20]);
    for line in [
        "redrive --dry-run",
        "dead-letters",
        "dead-letters --list",
        "dead-letters --payload",
        "list failed",
        "get evil",
    ] {
        let printed = worker.expect_exit(0, line);
        assert_contains(&printed, &[r"<script>\r\u{1b}[2J\u{9b}\u{202e}"]);
        assert!(
            printed.len() < 10_000 && printed.contains("PAYLOAD") == line.contains("payload"),
            "{printed}"
        );
        worker.json(0, line);
    }
    assert_eq!(worker.json(0, "get orders evil")[0]["key"]["detail"], "<script>\r\x1b[2J\u{9b}\u{202e}");
    assert_eq!(worker.json(0, "audit")[0]["action"], "view");

    assert_contains(
        &expect_exit(1, worker.command("get").arg(OsStr::from_bytes(b"a\xff"))),
        &["bad_id", "--header"],
    );
    let header = OsStr::from_bytes(b"message-id=a\xff");
    assert_contains(
        &expect_exit(0, worker.command("dead-letters --payload --header").arg(header)),
        &[r"message-id=a\xff"],
    );
    assert_contains(
        &expect_exit(0, worker.command("dead-letters --payload --json --header").arg(header)),
        &[r#"{"hex":"61ff"}"#],
    );
    expect_exit(2, worker.command("list").arg("\x1b[2J\r\u{202e}"));
    assert_contains(&worker.expect_exit(1, "get none"), &["There is no record"]);
}

#[test]
fn watch_does_not_lock_the_store_and_exits_when_stdout_closes() {
    let mut worker = TestWorker::with_dead_letters(&["a-1"]);
    worker.stop();
    assert_contains(&worker.expect_exit(0, "stats"), &["dead letters   1", "No worker is reporting"]);
    let mut watch =
        worker.command("watch --json").stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut stderr_lines = BufReader::new(watch.stderr.take().unwrap()).lines();
    assert_contains(&stderr_lines.next().unwrap().unwrap(), &["Waiting for a worker"]);
    worker.start();
    let lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    let mut lines = lines.map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap()).take(60);
    assert!(lines.any(|line| line["workers"][0]["scope"] == "orders"));
    assert_contains(&worker.expect_exit(0, "stats"), &["1 rejected", &format!(":{}", std::process::id())]);
    worker.stop();
    assert!(lines.any(|line| line["error"].is_string()));
    drop(lines);
    assert!(watch.wait().unwrap().success());
}

/// Returns whether [`on_terminal`] can run, and otherwise reports the test as skipped.
pub(super) fn has_terminal() -> bool {
    let is_installed =
        Command::new("script").arg("--version").output().is_ok_and(|output| output.status.success());
    if !is_installed {
        einmal_services::skip("operating", "script", ": install util-linux");
    }
    is_installed
}

/// Runs the shell command `line` on a pseudo-terminal, and returns its exit code and output. If the command prompts
/// for confirmation, `reply` provides the input.
pub(super) fn on_terminal(
    worker: &TestWorker,
    line: &str,
    reply: impl FnOnce() -> &'static str,
) -> (Option<i32>, String) {
    let mut script = Command::new("script");
    script.args(["-qec", line, "/dev/null"]).env("E", PROGRAM).env("EINMAL_STORE", &worker.address);
    script.env("SHELL", "/bin/sh").env("TERM", "xterm").env_remove("NO_COLOR");
    let mut script = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let (mut shown, mut reply) = (Vec::new(), Some(reply));
    for byte in BufReader::new(script.stdout.take().unwrap()).bytes() {
        shown.push(byte.unwrap());
        if let Some(reply) = reply.take_if(|_| shown.ends_with(b"[y/N] ")) {
            script.stdin.as_mut().unwrap().write_all(reply().as_bytes()).unwrap();
        }
    }
    (script.wait().unwrap().code(), String::from_utf8(shown).unwrap())
}

#[test]
fn terminal_gets_prompts_colours_and_tables_that_fit() {
    if !has_terminal() {
        return;
    }
    let mut worker = TestWorker::with_dead_letters(&["a-1"]);
    let shown = |line: &str| on_terminal(&worker, line, || "").1;
    assert_contains(&shown("stty cols 120 rows 40; $E dead-letters"), &["\x1b[1mGROUP"]);
    for plain in ["NO_COLOR=0 $E dead-letters", "TERM=dumb $E dead-letters", "$E dead-letters | cat"] {
        let shown = shown(plain);
        assert!(shown.contains("GROUP") && !shown.contains('\x1b'), "{shown:?}");
    }
    assert_contains(
        &shown("stty cols 20 rows 40; $E dead-letters"),
        &["count: 1\r\n", "error: no rate for a-1\r\n"],
    );
    assert_contains(&shown("$E archive <&-"), &["pass --yes"]);

    worker.stop();
    let (code, shown) = on_terminal(&worker, "$E archive", || "\n");
    assert_eq!(code, Some(1), "{shown}");
    assert_contains(&shown, &[&worker.address, "archive 1 dead letter", "Nothing was changed"]);
    // The store must be unlocked while the prompt is waiting.
    let (code, shown) = on_terminal(&worker, "$E archive", || {
        worker.expect_exit(0, &format!("verify {}", worker.address));
        "y\n"
    });
    assert_eq!(code, Some(0), "{shown}");
    assert_contains(&shown, &["Archived 1 dead letter."]);
}

#[test]
fn dead_letter_flag_selects_one_dead_letter() {
    let worker = TestWorker::with_dead_letters(&["a-1", "a-2"]);
    let id = worker.json(0, "dead-letters --list")[1]["id"].take();
    let selected = worker.json(0, &format!("dead-letters --list --dead-letter {}", id.as_str().unwrap()));
    assert_eq!((selected.as_array().unwrap().len(), &selected[0]["id"]), (1, &id));
}

#[test]
fn catch_all_row_comes_last_and_leads_to_its_groups() {
    let mut worker = TestWorker::with_dead_letters(&[]);
    ('a'..='r').for_each(|letter| worker.deliver(letter.to_string()));
    let printed = worker.expect_exit(0, "dead-letters");
    assert_eq!(printed.lines().position(|line| line.starts_with("(others)")), Some(11), "{printed}");
    assert_contains(&printed, &["--max-groups 100"]);
    assert_contains(&worker.expect_exit(2, "dead-letters --group (others)"), &["--max-groups 100"]);
    let printed = worker.expect_exit(0, "dead-letters --max-groups 100");
    assert!(printed.matches("no rate for").count() == 18 && !printed.contains("(others)"), "{printed}");
}
