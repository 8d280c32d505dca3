//! From many dead letters to all done and none twice: half are done meanwhile, and the command, the workers and the server
//! are killed on the way.

use std::process::Stdio;

use serde_json::{Value, json};

use crate::harness::{Kind, Scene, many, until};

fn answer(scene: &Scene, arguments: &[&str]) -> Value {
    let output = scene.einmal(arguments).arg("--json").output().unwrap();
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{arguments:?}: {output:?}"))
}

fn redrive(kind: Kind) {
    let Some(mut scene) = Scene::new(kind) else { return };
    let workers = if matches!(kind, Kind::Sled | Kind::Fjall) { 1 } else { 2 };
    let (letters, half, rate) = (many(), many() / 2, (many() / 10).to_string());
    scene.make_letters(letters);
    (0..workers).for_each(|_| scene.start_worker());

    let groups = answer(&scene, &["dead-letters"]);
    assert_eq!((groups.as_array().unwrap().len(), &groups[0]["count"]), (1, &json!(letters)), "{groups}");
    assert_eq!(groups[0]["error"], "no tax rate for #");
    let preview = answer(&scene, &["redrive", "--dry-run"]);
    assert_eq!([&preview["run"], &preview["answered"], &preview["refused"]], [half, half, 0], "{preview}");
    assert_eq!(scene.runs(), half, "a dry run runs nothing");

    let arguments = ["redrive", "--group", groups[0]["id"].as_str().unwrap(), "--rate", &rate, "--yes"];
    let mut command = scene.einmal(&arguments).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    until("the first letters run", || scene.runs() > half + 10);
    command.kill().unwrap();
    command.wait().unwrap();
    for runs in [half + half / 5, half + half / 2] {
        until("more letters run", || scene.runs() > runs);
        scene.kill_workers();
        if runs == half + half / 2 {
            scene.crash_server();
        }
        (0..workers).for_each(|_| scene.start_worker());
    }

    let status = &answer(&scene, &["redrive", "status", "--wait"])[0];
    let counts = ["total", "done", "answered", "failed", "refused", "gone", "left"].map(|name| &status[name]);
    assert_eq!(counts, [letters, half, half, 0, 0, 0, 0], "{status}");
    assert_eq!(status["state"], "done");
    assert_eq!(answer(&scene, &["dead-letters"]), json!([]));
    scene.assert_each_once(letters);
}

#[test]
fn on_sled() {
    redrive(Kind::Sled);
}

#[test]
fn on_fjall() {
    redrive(Kind::Fjall);
}

#[test]
fn on_postgres() {
    redrive(Kind::Postgres);
}

#[test]
fn on_redis() {
    redrive(Kind::Redis);
}
