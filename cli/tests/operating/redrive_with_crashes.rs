//! Redrives many dead letters on each store while the command, the workers and the store's server are killed. Half of
//! the messages are completed before the redrive, and every message must have its effect exactly once.

use std::process::Stdio;

use serde_json::{Value, json};

use crate::harness::{Deployment, StoreKind, dead_letter_count, until};

fn run_json(deployment: &Deployment, arguments: &[&str]) -> Value {
    let output = deployment.einmal(arguments).arg("--json").output().unwrap();
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{arguments:?}: {output:?}"))
}

fn assert_redrive_survives_crashes(kind: StoreKind) {
    let Some(mut deployment) = Deployment::new(kind) else { return };
    let workers = if matches!(kind, StoreKind::Sled | StoreKind::Fjall) { 1 } else { 2 };
    let (total, half, rate) =
        (dead_letter_count(), dead_letter_count() / 2, (dead_letter_count() / 10).to_string());
    deployment.create_dead_letters(total);
    (0..workers).for_each(|_| deployment.start_worker());

    let groups = run_json(&deployment, &["dead-letters"]);
    assert_eq!((groups.as_array().unwrap().len(), &groups[0]["count"]), (1, &json!(total)), "{groups}");
    assert_eq!(groups[0]["error"], "no tax rate for #");
    let preview = run_json(&deployment, &["redrive", "--dry-run"]);
    assert_eq!([&preview["run"], &preview["answered"], &preview["refused"]], [half, half, 0], "{preview}");
    assert_eq!(deployment.runs(), half, "a dry run must not run the handler");

    let arguments = ["redrive", "--group", groups[0]["id"].as_str().unwrap(), "--rate", &rate, "--yes"];
    let mut command =
        deployment.einmal(&arguments).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    until("the first dead letters to run", || deployment.runs() > half + 10);
    command.kill().unwrap();
    command.wait().unwrap();
    for runs in [half + half / 5, half + half / 2] {
        until("more dead letters to run", || deployment.runs() > runs);
        deployment.kill_workers();
        if runs == half + half / 2 {
            deployment.crash_server();
        }
        (0..workers).for_each(|_| deployment.start_worker());
    }

    let status = &run_json(&deployment, &["redrive", "status", "--wait"])[0];
    let counts = ["total", "done", "answered", "failed", "refused", "gone", "left"].map(|name| &status[name]);
    assert_eq!(counts, [total, half, half, 0, 0, 0, 0], "{status}");
    assert_eq!(status["state"], "done");
    assert_eq!(run_json(&deployment, &["dead-letters"]), json!([]));
    deployment.assert_each_once(total);
}

#[test]
fn redrive_survives_crashes_on_sled() {
    assert_redrive_survives_crashes(StoreKind::Sled);
}

#[test]
fn redrive_survives_crashes_on_fjall() {
    assert_redrive_survives_crashes(StoreKind::Fjall);
}

#[test]
fn redrive_survives_crashes_on_postgres() {
    assert_redrive_survives_crashes(StoreKind::Postgres);
}

#[test]
fn redrive_survives_crashes_on_redis() {
    assert_redrive_survives_crashes(StoreKind::Redis);
}
