//! Tests `einmal doctor`: its output and exit codes, and that it changes nothing. The tests of each store and adapter
//! cover the single checks.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use einmal::{SledConfig, SledStore};
use einmal_test_support::logs::Logs;
use serde_json::Value;

use crate::harness::{Deployment, StoreKind};

pub(crate) const SECRET: &str = "hunter2";

/// Runs the command with only these variables, checks its exit code and that it shows no secret, and returns its
/// standard output.
#[track_caller]
pub(crate) fn doctor(arguments: &[&str], variables: &[(&str, &str)], code: i32) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_einmal"));
    let output =
        command.arg("doctor").args(arguments).env_clear().envs(variables.iter().copied()).output().unwrap();
    let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {stdout}{stderr}");
    assert!(!stdout.contains(SECRET) && !stderr.contains(SECRET), "{stdout}{stderr}");
    stdout
}

fn snapshot(directory: &Path) -> BTreeMap<PathBuf, (SystemTime, Option<Vec<u8>>)> {
    let mut files = BTreeMap::new();
    for path in fs::read_dir(directory).into_iter().flatten().map(|entry| entry.unwrap().path()) {
        files.extend(snapshot(&path));
        files.insert(path.clone(), (path.metadata().unwrap().modified().unwrap(), fs::read(&path).ok()));
    }
    files
}

#[test]
fn embedded_store_is_unchanged_and_can_be_checked_while_a_worker_runs() {
    for kind in [StoreKind::Sled, StoreKind::Fjall] {
        let mut deployment = Deployment::new(kind).unwrap();
        let address = deployment.address.clone();
        let (path, run) = (Path::new(&address), || doctor(&["--store", &address], &[], 0));
        assert!(run().contains("no store yet") && !path.exists());
        deployment.start_worker();
        assert!(run().contains("a worker has the store open"));
        deployment.kill_workers();
        let before = snapshot(path);
        assert!(run().contains("einmal verify"));
        assert!(before == snapshot(path), "the files have changed");
    }
}

#[tokio::test]
async fn directory_fails_the_check_exactly_if_a_worker_refuses_it() {
    let cases = [
        ("lost+found", 0),
        ("einmal.creating", 0),
        ("einmal.unfinished", 1),
        ("einmal.started", 1),
        ("notes", 1),
    ];
    for (file, code) in cases {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join(file), "").unwrap();
        doctor(&[], &[("EINMAL_STORE", folder.path().to_str().unwrap())], code);
        doctor(&["--store", folder.path().join(file).to_str().unwrap()], &[], 1);
        assert_eq!(
            SledStore::open(SledConfig::new(folder.path()).unwrap()).await.is_ok(),
            code == 0,
            "{file}"
        );
    }
    doctor(&[], &[], 2);
}

#[test]
fn skipped_checks_and_a_missing_broker_are_unchecked() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let report = doctor(&["--store", file.path().to_str().unwrap()], &[], 1);
    for text in ["unchecked  permissions", "unchecked  contents", "no broker was given"] {
        assert!(report.contains(text), "{report}");
    }
}

/// A collision of OpenSSL's exit handler with another thread is rare, so this asks glibc whether any handler ran.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[test]
fn command_exits_without_running_the_exit_handlers_of_libraries() {
    let folder = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_einmal"));
    let output =
        command.args(["doctor", "--store"]).arg(folder.path()).env("LD_DEBUG", "files").output().unwrap();
    let [report, trace] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    assert!(output.status.success() && report.contains("no store yet"), "{report}");
    assert!(trace.contains("calling init") && !trace.contains("calling fini"), "{trace}");
}

/// The test runs itself again in a private mount namespace, so that its mounts end with it.
#[cfg(all(target_os = "linux", feature = "fjall"))]
#[tokio::test]
async fn check_and_embedded_stores_agree_on_each_file_system() {
    const FOLDER: &str = "EINMAL_TEST_MOUNTS";
    let test = "doctor::check_and_embedded_stores_agree_on_each_file_system";
    let Some(folder) = std::env::var_os(FOLDER) else {
        if !Command::new("unshare").args(["--mount", "true"]).status().is_ok_and(|status| status.success()) {
            return einmal_services::skip(test, "loop-devices", ": it needs root, util-linux and mount");
        }
        let (folder, mut child) = (tempfile::tempdir().unwrap(), Command::new("unshare"));
        child.arg("--mount").arg(std::env::current_exe().unwrap()).args(["--exact", test]);
        let output = child.env(FOLDER, folder.path()).output().unwrap();
        return assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    };
    let (log, mut wrong) = (Logs::warnings(), Vec::new());
    // The columns are the mount options, a command to run on the new volume, the problem, and whether a store opens.
    for (options, prepare, expected, opens) in [
        ("size=1g", "true", "WARNING    file_system", true),
        ("size=200m", "true", "WARNING    capacity", true),
        ("ro", "true", "FAILED     permissions", false),
        ("size=1m", "fallocate -l 1M other", "FAILED     capacity", false),
        ("nr_inodes=2", "touch other", "FAILED     capacity", false),
        ("size=1g", "ln -s gone sled && ln -s gone fjall", "FAILED     permissions", false),
    ] {
        let volume = Path::new(&folder).join("a volume");
        let script =
            format!(r#"mkdir -p "$0" && mount -t tmpfs -o {options} einmal "$0" && cd "$0" && {prepare}"#);
        assert!(Command::new("sh").args(["-c", &script]).arg(&volume).status().unwrap().success());
        for engine in ["sled", "fjall"] {
            let (path, mut command) = (volume.join(engine), Command::new(env!("CARGO_BIN_EXE_einmal")));
            let output = command.args(["doctor", "--engine", engine, "--store"]).arg(&path).output().unwrap();
            let report = String::from_utf8_lossy(&output.stdout);
            let opened = async {
                match engine {
                    "sled" => SledStore::open(SledConfig::new(&path).unwrap()).await?.close().await,
                    _ => {
                        einmal::FjallStore::open(einmal::FjallConfig::new(&path).unwrap())
                            .await?
                            .close()
                            .await
                    }
                }
            }
            .await;
            if !report.contains(expected) || output.status.success() != opens || opened.is_ok() != opens {
                wrong.push(format!("{engine} with {options}: {opened:?}, and {report}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.concat());
    assert!(log.text().contains("file system is tmpfs"));
}

#[cfg(all(feature = "postgres", feature = "redis"))]
#[test]
fn shared_store_passes_and_is_not_created() {
    for kind in [StoreKind::Postgres, StoreKind::Redis] {
        let Some(mut deployment) = Deployment::new(kind) else { continue };
        assert!(doctor(&["--store", &deployment.address], &[], 0).contains("durability"));
        let stats = deployment.einmal(&["stats"]).output().unwrap();
        assert!(String::from_utf8_lossy(&stats.stderr).contains("there is no store"), "{stats:?}");
        deployment.start_worker();
        doctor(&["--store", &deployment.address], &[], 0);
    }
}

#[cfg(all(feature = "postgres", feature = "redis", feature = "rabbitmq"))]
#[test]
fn silent_and_stopped_servers_are_unreachable() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    for port in [listener.local_addr().unwrap().port(), einmal_services::free_port().unwrap()] {
        let url = |scheme| format!("{scheme}://app:{SECRET}@127.0.0.1:{port}");
        for store in [url("postgres"), url("redis")] {
            let arguments =
                ["--store", &store, "rabbitmq", &url("amqp"), "orders", "--json", "--timeout", "500ms"];
            let report: Value = serde_json::from_str(&doctor(&arguments, &[], 4)).unwrap();
            assert_eq!(report["ok"], false);
            for (index, kind) in ["store", "broker"].into_iter().enumerate() {
                assert_eq!(report["targets"][index]["kind"], kind);
                assert_eq!(report["targets"][index]["findings"][0]["severity"], "unreachable");
                assert_eq!(report["targets"][index]["findings"][1]["severity"], "unchecked");
            }
        }
        doctor(&["rabbitmq", &url("amqp")], &[("AMQP_URL", &url("amqp"))], 2);
    }
}

#[cfg(feature = "rabbitmq")]
#[tokio::test]
async fn rabbitmq_is_checked_with_the_variables_of_a_service() {
    use einmal_amqp::lapin::options::{QueueDeclareOptions, QueueDeleteOptions};
    use einmal_amqp::lapin::types::FieldTable;
    use einmal_services::{Service, address_or_skip};

    let Some(url) = address_or_skip(Service::RabbitMq, "operating::doctor") else { return };
    let queue = &*format!("doctor-{}", std::process::id());
    let (right, wrong) = ([("CLOUDAMQP_URL", &*url)], [("AMQP_URL", &*url), ("RABBITMQ_PASSWORD", SECRET)]);
    doctor(&["rabbitmq", queue, "--declare", "--strict"], &right, 0);
    let report = doctor(&["rabbitmq", queue], &right, 1);
    assert!(report.contains("fix: create it") && report.contains("this command: --declare"), "{report}");
    assert!(doctor(&["rabbitmq", queue, "--declare"], &wrong, 1).contains("ACCESS_REFUSED"));
    doctor(&["rabbitmq", &url, queue, "--declare"], &wrong, 0);

    let connection = einmal_amqp::AmqpConfig::builder(&url, queue).build().unwrap().connect().await.unwrap();
    let channel = connection.create_channel().await.unwrap();
    channel.queue_declare(queue.into(), QueueDeclareOptions::durable(), FieldTable::default()).await.unwrap();
    assert!(doctor(&["rabbitmq", queue], &right, 0).contains("1 with a warning"));
    doctor(&["rabbitmq", queue, "--strict"], &right, 1);
    doctor(&["rabbitmq", queue, "--declare"], &right, 1);
    doctor(&["rabbitmq", queue, "--declare", "--only-beside", "--strict"], &right, 0);
    channel.queue_delete(queue.into(), QueueDeleteOptions::default()).await.unwrap();
}

#[cfg(feature = "kafka")]
#[test]
fn missing_kafka_topic_fails_and_is_not_created() {
    use einmal_services::{Service, address_or_skip};

    let Some(hosts) = address_or_skip(Service::Kafka, "operating::doctor") else { return };
    let topic = &*format!("doctor-{}", std::process::id());
    let variables = [("KAFKA_BROKERS", &*hosts), ("KAFKA_GROUP_ID", topic)];
    for _ in 0..2 {
        assert!(doctor(&["kafka", "--topic", topic], &variables, 1).contains("there is no topic"));
    }
    doctor(&["kafka", &format!("app:{SECRET}@{hosts}"), "--topic", topic, "--group", topic], &[], 2);
}

/// Without a group, the command stops after it has read its settings, and connects to nothing.
#[cfg(feature = "kafka")]
#[test]
fn invalid_kafka_variables_matter_only_for_their_own_brokers() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("properties"), "bootstrap.servers=own.invalid:9092").unwrap();
    let (brokers, password) = (("KAFKA_BROKERS", "own.invalid:9092"), ("KAFKA_PASSWORD_FILE", "missing"));
    for variables in [
        &[password, brokers][..],
        &[password, ("KAFKA_PROPERTIES_FILE", "properties")],
        &[password, ("EINMAL_KAFKA_BROKERS", brokers.1)],
        &[("KAFKA_USERNAME", "a"), ("KAFKA_SASL_USERNAME", "b"), brokers],
        &[("KAFKA_PROPERTIES_FILE", "missing"), brokers],
        &[("KAFKA_BOOTSTRAP_SERVERS", "third.invalid:9092"), brokers],
    ] {
        for (hosts, expected) in [(brokers.1, variables[0].0), ("other.invalid:9092", "with --group")] {
            let mut command = Command::new(env!("CARGO_BIN_EXE_einmal"));
            command.args(["doctor", "kafka", hosts, "--topic", "t"]).current_dir(&folder);
            let output = command.env_clear().envs(variables.iter().copied()).output().unwrap();
            let stderr = String::from_utf8(output.stderr).unwrap();
            assert!(stderr.contains(expected), "{hosts} with {variables:?}: {stderr}");
        }
    }
}

#[cfg(feature = "redis")]
#[test]
fn fix_that_names_a_setting_also_names_its_flag() {
    use einmal_services::redis::{Flavour, Server};

    let Some(program) = Flavour::Redis.program_or_skip() else { return };
    let folder = tempfile::tempdir().unwrap();
    let mut server = Server::new(&program, folder.path(), &["appendonly no"]).unwrap();
    server.start().unwrap();
    assert!(doctor(&["--store", &server.address()], &[], 1).contains("this command: --wait-for-disk"));
    doctor(&["--store", &server.address(), "--wait-for-disk", "false"], &[], 0);
}
