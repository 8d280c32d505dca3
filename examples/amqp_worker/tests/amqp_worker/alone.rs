//! Without a broker.

use rustix::process::Signal;

use crate::support::program;
use crate::worker::Worker;

/// Nobody listens there. So it is not ready, but alive: the client tries again.
#[test]
fn secrets_are_shown_nowhere_and_a_missing_broker_is_no_reason_to_restart() {
    let folder = tempfile::tempdir().unwrap();
    let url = folder.path().join("url");
    std::fs::write(&url, "amqp://bob:hunter2@127.0.0.1:1/%2f\n").unwrap();
    let mut command = program();
    command.args(["consume", "--json", "--metrics", "127.0.0.1:0", "--report-every", "1s"]);
    command.arg("--store").arg(folder.path().join("store")).arg("--url-file").arg(&url);
    let mut worker = Worker::spawn(command.env("RUST_LOG", "debug"));
    worker.until("the settings in the log", |worker| worker.says("amqp://127.0.0.1:1"));
    let mut last = String::new();
    worker.until("the broker to be missed", |worker| {
        last = format!("{:?}", worker.get("/health"));
        last.contains("Connection refused")
    });
    assert!(last.starts_with("Some((503"), "{last}");
    assert_eq!(worker.get("/live").unwrap().0, 200);
    worker.until("a line that says so", |worker| worker.says("not consuming \"payments\""));
    let log = worker.log.clone();
    worker.signal(Signal::TERM);
    let (code, out) = worker.end();
    assert!(!log.lock().unwrap().contains("hunter2") && !out.contains("hunter2"));
    assert_eq!(code, Some(0), "{out}");
}

#[test]
fn settings_that_can_not_be_used_are_another_exit_code_than_failures() {
    let folder = tempfile::tempdir().unwrap();
    let consume = |more: &[&str]| {
        let mut command = program();
        command.args(["consume", "--store"]).arg(folder.path().join("store"));
        let output = command.env("EINMAL_AMQP_URL", "amqp://bob:hunter2@127.0.0.1:1").args(more).output();
        let output = output.unwrap();
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(!said.contains("hunter2"), "{said}");
        (output.status.code(), said)
    };
    for (more, words) in [
        (["--url", "http://bob:hunter2@host"], "address"),
        (["--queue", ""], "queue"),
        (["--prefetch", "0"], "prefetch"),
        (["--dead-letters", "payments"], "which is consumed"),
        (["--lease", "0s"], "lease"),
        (["--declare", "mirrored"], "quorum, classic"),
    ] {
        let (code, told) = consume(&more);
        assert!(code == Some(2) && told.contains(words), "{more:?}: {told}");
    }
    let (code, told) = consume(&["--ledger", "/nowhere/ledger"]);
    assert!(code == Some(1) && told.contains("the ledger /nowhere/ledger"), "{told}");
    let (code, told) = consume(&["--url-file", "/nowhere/url"]);
    assert!(code == Some(1) && told.contains("the address in /nowhere/url"), "{told}");
    assert_eq!(consume(&["--help"]).0, Some(0));
}
