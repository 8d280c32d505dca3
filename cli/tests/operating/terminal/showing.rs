//! The commands that look, in pipes and on a real terminal.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::process::{Command, Stdio};

use serde_json::Value;

use super::{Desk, PROGRAM, ends, has};

#[test]
fn a_users_text_stays_text() {
    let mut desk = Desk::with(&["evil", "<b>\u{202e}x", "\x1b[2J\r"]);
    desk.deliver(b"a\xff");
    desk.deliver(vec![b'x'; 1 << 20]);
    for line in ["dead-letters", "dead-letters --list", "dead-letters --payload", "list failed", "get evil"] {
        let said = desk.ends(0, line);
        has(&said, &[r"<script>\r\u{1b}[2J\u{9b}\u{202e}"]);
        assert!(said.len() < 10_000 && said.contains("PAYLOAD") == line.contains("payload"), "{said}");
        desk.json(0, line);
    }
    assert_eq!(desk.json(0, "get orders evil")[0]["key"]["detail"], "<script>\r\x1b[2J\u{9b}\u{202e}");
    assert_eq!(desk.json(0, "audit")[0]["action"], "view");

    has(&ends(1, desk.command("get").arg(OsStr::from_bytes(b"a\xff"))), &["bad_id", "--header"]);
    let header = OsStr::from_bytes(b"message-id=a\xff");
    has(&ends(0, desk.command("dead-letters --payload --header").arg(header)), &[r"message-id=a\xff"]);
    has(&ends(0, desk.command("dead-letters --payload --json --header").arg(header)), &[r#"{"hex":"61ff"}"#]);
    ends(2, desk.command("list").arg("\x1b[2J\r\u{202e}"));
    has(&desk.ends(1, "get none"), &["Nothing is known"]);
}

#[test]
fn watch_leaves_the_directory_to_workers_and_ends_with_its_reader() {
    let mut desk = Desk::with(&["a-1"]);
    desk.stop();
    has(&desk.ends(0, "stats"), &["dead letters   1", "No worker answers"]);
    let mut watch =
        desk.command("watch --json").stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut remarks = BufReader::new(watch.stderr.take().unwrap()).lines();
    has(&remarks.next().unwrap().unwrap(), &["Waiting for a worker"]);
    desk.start();
    let lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    let mut lines = lines.map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap()).take(60);
    assert!(lines.any(|line| line["workers"][0]["scope"] == "orders"));
    has(&desk.ends(0, "stats"), &["1 rejected", &format!(":{}", std::process::id())]);
    desk.stop();
    assert!(lines.any(|line| line["error"].is_string()));
    drop(lines);
    assert!(watch.wait().unwrap().success());
}

/// What a terminal shows of a shell's `line`. At the question, `answer` gives what is typed.
fn on_terminal(desk: &Desk, line: &str, answer: impl FnOnce() -> &'static str) -> (Option<i32>, String) {
    let mut script = Command::new("script");
    script.args(["-qec", line, "/dev/null"]).env("E", PROGRAM).env("EINMAL_STORE", &desk.address);
    script.env("SHELL", "/bin/sh").env("TERM", "xterm").env_remove("NO_COLOR");
    let mut script = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let (mut shown, mut answer) = (Vec::new(), Some(answer));
    for byte in BufReader::new(script.stdout.take().unwrap()).bytes() {
        shown.push(byte.unwrap());
        if let Some(answer) = answer.take_if(|_| shown.ends_with(b"[y/N] ")) {
            script.stdin.as_mut().unwrap().write_all(answer().as_bytes()).unwrap();
        }
    }
    (script.wait().unwrap().code(), String::from_utf8(shown).unwrap())
}

#[test]
fn a_terminal_is_asked_and_gets_colours_and_its_width() {
    if !Command::new("script").arg("--version").output().is_ok_and(|output| output.status.success()) {
        return einmal_services::skip("operating", "script", "install util-linux");
    }
    let mut desk = Desk::with(&["a-1"]);
    let shown = |line: &str| on_terminal(&desk, line, || "").1;
    has(&shown("stty cols 120 rows 40; $E dead-letters"), &["\x1b[1mGROUP"]);
    for plain in ["NO_COLOR=0 $E dead-letters", "TERM=dumb $E dead-letters", "$E dead-letters | cat"] {
        let shown = shown(plain);
        assert!(shown.contains("GROUP") && !shown.contains('\x1b'), "{shown:?}");
    }
    has(&shown("stty cols 20 rows 40; $E dead-letters"), &["count: 1\r\n", "example: a-1\r\n"]);
    has(&shown("$E archive <&-"), &["say --yes"]);

    desk.stop();
    let (code, shown) = on_terminal(&desk, "$E archive", || "\n");
    assert_eq!(code, Some(1), "{shown}");
    has(&shown, &[&desk.address, "archive 1 letter", "Nothing was changed"]);
    // The directory is free while the question stands.
    let (code, shown) = on_terminal(&desk, "$E archive", || {
        desk.ends(0, &format!("verify {}", desk.address));
        "y\n"
    });
    assert_eq!(code, Some(0), "{shown}");
    has(&shown, &["Archived 1 letter."]);
}
