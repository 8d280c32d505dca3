//! Tests of `amqp_worker` that need no broker: health checks, secrets in logs, and exit codes.

use rustix::process::Signal;

use crate::support::program;
use crate::worker::Worker;

/// Nothing listens at the address. The worker is not ready, but it is live, because the client keeps retrying.
#[test]
fn unreachable_broker_fails_only_readiness_and_logs_no_secrets() {
    let folder = tempfile::tempdir().unwrap();
    let url = folder.path().join("url");
    std::fs::write(&url, "amqp://bob:hunter2@127.0.0.1:1/%2f\n").unwrap();
    let mut command = program();
    command.args(["consume", "--json", "--metrics", "127.0.0.1:0", "--report-every", "1s"]);
    command.arg("--store").arg(folder.path().join("store")).arg("--url-file").arg(&url);
    let mut worker = Worker::spawn(command.env("RUST_LOG", "debug"));
    worker.until("the settings in the log", |worker| worker.has_logged("amqp://127.0.0.1:1"));
    let mut last = String::new();
    worker.until("the health check to report the refused connection", |worker| {
        last = format!("{:?}", worker.get("/health"));
        last.contains("Connection refused")
    });
    assert!(last.starts_with("Some((503"), "{last}");
    assert_eq!(worker.get("/live").unwrap().0, 200);
    worker.until("the progress line to report the issue", |worker| {
        worker.has_logged("not consuming \"payments\"")
    });
    let log = worker.log.clone();
    worker.signal(Signal::TERM);
    let (code, out) = worker.wait_for_exit();
    assert!(!log.lock().unwrap().contains("hunter2") && !out.contains("hunter2"));
    assert_eq!(code, Some(0), "{out}");
}

#[test]
fn invalid_settings_exit_with_2_and_other_failures_with_1() {
    let folder = tempfile::tempdir().unwrap();
    let consume = |extra_args: &[&str]| {
        let mut command = program();
        command.args(["consume", "--store"]).arg(folder.path().join("store"));
        let output =
            command.env("EINMAL_AMQP_URL", "amqp://bob:hunter2@127.0.0.1:1").args(extra_args).output();
        let output = output.unwrap();
        let output_text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(!output_text.contains("hunter2"), "{output_text}");
        (output.status.code(), output_text)
    };
    for (extra_args, text) in [
        (["--url", "http://bob:hunter2@host"], "address"),
        (["--queue", ""], "queue"),
        (["--prefetch", "0"], "prefetch"),
        (["--dead-letters", "payments"], "which is consumed"),
        (["--lease", "0s"], "lease"),
        (["--declare", "mirrored"], "quorum, classic"),
    ] {
        let (code, stderr) = consume(&extra_args);
        assert!(code == Some(2) && stderr.contains(text), "{extra_args:?}: {stderr}");
    }
    let (code, stderr) = consume(&["--ledger", "/nowhere/ledger"]);
    assert!(code == Some(1) && stderr.contains("the ledger /nowhere/ledger"), "{stderr}");
    let (code, stderr) = consume(&["--url-file", "/nowhere/url"]);
    assert!(code == Some(1) && stderr.contains("the address in /nowhere/url"), "{stderr}");
    assert_eq!(consume(&["--help"]).0, Some(0));
}
