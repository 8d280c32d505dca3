//! An embedded store without a persistent volume, in child processes whose environment looks like a pod's.

#![cfg(target_os = "linux")]

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use einmal_app::{CancellationToken, Job, Jobs, Service, handler, store};
use tempfile::TempDir;

const POD: (&str, &str) = ("KUBERNETES_SERVICE_HOST", "127.0.0.1");
const HAS_STARTED: &str = "the service has started";

#[tokio::test]
#[ignore = "the body of a child process"]
async fn child() {
    let Ok(delay) = std::env::var("JOB_DELAY") else { return };
    let store = store::sled("data").await.unwrap();
    let jobs = Jobs::builder(store.clone(), "mails").build().unwrap();
    if let Ok(seconds) = delay.parse() {
        let _ = jobs.enqueue(Job::new("a", "").after(Duration::from_secs(seconds))).await.unwrap();
    }
    let started = CancellationToken::new();
    let service = Service::builder(store).consume(jobs, handler(|| async {}));
    let has_started = started.clone();
    let service = service.task("signal", async move |_| {
        has_started.cancel();
        Ok(())
    });
    if let Err(error) = service.run_until(started.cancelled()).await {
        eprintln!("refused: {error:#}");
    }
}

fn in_memory() -> TempDir {
    tempfile::tempdir_in("/dev/shm").unwrap()
}

fn log(folder: impl AsRef<Path>, variables: &[(&str, &str)]) -> String {
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", "volume::child", "--ignored", "--nocapture"]).current_dir(&folder);
    let output = child.env_clear().env("JOB_DELAY", "none").envs(variables.iter().copied()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn only_a_debug_build_that_cargo_has_started_is_exempt() {
    let by_cargo = log(in_memory(), &[POD, ("CARGO_MANIFEST_DIR", "/app")]);
    assert_eq!(by_cargo.contains("refused: "), !cfg!(debug_assertions), "{by_cargo}");
    let temporary = log(in_memory(), &[POD, ("TMPDIR", "/dev/shm")]);
    assert!(temporary.contains("refused: "), "{temporary}");
    let outside = log(in_memory(), &[]);
    assert!(!outside.contains("refused: ") && !outside.contains("stay in the store"), "{outside}");
}

#[test]
fn disk_is_a_volume_unless_it_is_the_root_of_the_pod() {
    let on_disk = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let found = Command::new("stat").args(["--format=%m"]).arg(on_disk.path()).output().unwrap();
    // The build directory of a container is no volume either.
    let is_volatile = einmal::store::embedded::check_file_system(on_disk.path()).severity
        == einmal::check::Severity::Warning;
    assert_eq!(log(&on_disk, &[POD]).contains("refused: "), is_volatile || found.stdout == b"/\n");
}

#[test]
fn pod_without_a_volume_is_refused_until_that_is_confirmed() {
    let folder = in_memory();
    let [_, error] = [(); 2].map(|()| log(&folder, &[POD, ("JOB_DELAY", "3600")]));
    for part in ["refused: ", "persistent volume", "`emptyDir`", "`no-volume` alone"] {
        assert!(error.contains(part) && !error.contains(HAS_STARTED), "{error}");
    }
    assert!(log(&folder, &[POD, ("EINMAL_ACCEPT", "new-store")]).contains("another kind or name"));

    let value = error.split_once("EINMAL_ACCEPT=").unwrap().1.split_once(',').unwrap().0;
    assert!(!log(&folder, &[POD, ("EINMAL_ACCEPT", value)]).contains("refused: "));
    // A restarted container has the same `emptyDir`, with messages in it.
    assert!(!log(&folder, &[POD]).contains("refused: "));
    let permanent = log(in_memory(), &[POD, ("EINMAL_ACCEPT", "no-volume")]);
    assert!(permanent.contains("this change is confirmed") && permanent.contains(HAS_STARTED), "{permanent}");
}

#[test]
fn shutdown_logs_the_messages_that_stay_on_a_volatile_disk() {
    let log = log(in_memory(), &[("JOB_DELAY", "3600")]);
    let line = log.lines().find(|line| line.contains("stay in the store")).unwrap_or_default();
    assert!(line.contains("jobs:mails") && line.contains("waiting=1"), "{log}");
}
