//! Tests the offline commands, which take an embedded store's directory, on intact, locked and damaged stores.

#![allow(clippy::unwrap_used, clippy::panic, reason = "tests report failures by panicking")]

use std::io::Read;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use bytes::Bytes;
use einmal::__private::with_test_format;
use einmal::claim::{ClaimAnswer, ClaimRequest, Failing, Rules, Token, Transition};
use einmal::jobs::{Job, Jobs};
use einmal::store::embedded::{EmbeddedConfig, EmbeddedStore, Engine};
use einmal::{
    Clock, DedupKey, DedupStoreExt, FailReason, MessageId, Scope, SledConfig, SledStore, StoreFormat,
    SystemClock,
};

fn key(id: &str) -> DedupKey {
    DedupKey::new(Scope::new("orders").unwrap(), MessageId::new(id).unwrap())
}

fn request(id: &str) -> ClaimRequest {
    let hour = Duration::from_secs(3_600);
    let rules = Rules {
        lease: hour,
        retention: hour,
        max_failures: 5,
        max_crashes: 5,
        max_delay: hour,
        max_result: 100,
    };
    ClaimRequest {
        key: key(id),
        token: Token::random(),
        fingerprint: None,
        rules,
        started: true,
        group: None,
    }
}

/// Creates a store in which `a` and `b` are completed with a secret result, and `c` is interrupted.
async fn create_filled_store(directory: &Path) {
    let store = SledStore::open(SledConfig::new(directory).unwrap()).await.unwrap();
    for id in ["a", "b", "c"] {
        let ClaimAnswer::Acquired(claim) = store.claim(request(id)).await.unwrap() else { panic!() };
        if id != "c" {
            store.complete(&claim, Some(Bytes::from_static(b"SECRET"))).await.unwrap();
        }
    }
    store.close().await.unwrap();
}

fn einmal(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_einmal")).args(arguments).output().unwrap()
}

fn printed(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr[..]].concat()).into_owned()
}

/// Runs `einmal`, asserts that it exits with `code` and prints no stored result, and returns its output.
fn expect_exit(code: i32, arguments: &[&str]) -> String {
    let output = einmal(arguments);
    let printed = printed(&output);
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {printed}");
    assert!(!printed.contains("SECRET"), "{printed}");
    printed
}

#[tokio::test]
async fn convert_changes_the_format_only_to_compact() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().to_str().unwrap();
    assert!(expect_exit(2, &["convert", store, "--to", "compact"]).contains("there is no store"));
    let config = with_test_format(SledConfig::builder(store), StoreFormat::Original).build().unwrap();
    SledStore::open(config).await.unwrap().close().await.unwrap();
    create_filled_store(folder.path()).await;
    assert!(expect_exit(0, &["verify", store]).contains("format          original"));
    assert!(expect_exit(0, &["convert", store, "--to", "compact"]).contains("converted 2 records"));
    assert!(
        expect_exit(0, &["convert", store, "--to", "Compact"]).contains("already has the compact format")
    );
    assert!(expect_exit(2, &["convert", store, "--to", "original"]).contains("possible values: compact"));
    assert!(expect_exit(0, &["verify", store]).contains("format          compact"));
    assert!(expect_exit(0, &["show", store, "orders", "c"]).contains("was interrupted"));
}

#[tokio::test]
async fn verify_export_and_import_take_their_directory_from_the_store_flag() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    let [store, backup, restored] = ["store", "backup", "restored"].map(path);
    create_filled_store(Path::new(&store)).await;
    expect_exit(0, &["export", "--store", &store, "--to", &backup]);
    expect_exit(0, &["--store", &restored, "import", "--from", &backup]);
    assert!(expect_exit(0, &["verify", "--store", &restored]).contains("no problems found"));
    assert!(expect_exit(2, &["verify", &store, "--store", &restored]).contains("directory argument"));
    // The address is refused without a connection, and its password is not printed.
    expect_exit(2, &["import", "--store", "postgres://app:SECRET@db.invalid/shop", "--from", &backup]);
}

fn any_file_contains(directory: &Path, text: &str) -> bool {
    let entries = walkdir::WalkDir::new(directory).into_iter().map(Result::unwrap);
    let mut files = entries.filter(|entry| entry.file_type().is_file());
    files.any(|file| {
        // Only the reserve and fjall's empty journal are longer.
        let mut bytes = Vec::new();
        std::fs::File::open(file.path()).unwrap().take(4 << 20).read_to_end(&mut bytes).unwrap();
        String::from_utf8_lossy(&bytes).contains(text)
    })
}

async fn erase_from_files<E: Engine>(format: StoreFormat) {
    let folder = tempfile::tempdir().unwrap();
    let directory = folder.path().to_str().unwrap();
    let erase = |code, text| expect_exit(code, &["--store", directory, "erase", text, "--yes"]);
    let config = with_test_format(EmbeddedConfig::<E>::builder(directory), format).build().unwrap();
    let store = EmbeddedStore::open(config.clone()).await.unwrap();
    for (id, result) in [("a", "ada@example.com"), ("b", "bob@example.com"), ("c", "cy@example.com")] {
        let ClaimAnswer::Acquired(claim) = store.claim(request(id)).await.unwrap() else { panic!() };
        store.complete(&claim, Some(Bytes::from_static(result.as_bytes()))).await.unwrap();
    }
    let mut short_lived = request("expired");
    short_lived.rules.retention = std::time::Duration::from_secs(1);
    let ClaimAnswer::Acquired(claim) = store.claim(short_lived).await.unwrap() else { panic!() };
    store.complete(&claim, Some(Bytes::from_static(b"ada@example.com"))).await.unwrap();
    let is_expired = async || einmal::DedupStore::get(&store, &claim.key).await.unwrap().is_none();
    einmal_services::wait::until_async("the expiry", std::time::Duration::from_secs(60), is_expired).await;
    store.close().await.unwrap();

    erase(0, "ada@example.com");
    assert!(!any_file_contains(folder.path(), "ada@example.com"));

    // This file prevents the copy, as a full disk would.
    let obstacle = folder.path().join("einmal.convert");
    std::fs::write(&obstacle, "").unwrap();
    assert!(erase(3, "bob@example.com").contains("bytes of erased data remain"));
    std::fs::remove_file(obstacle).unwrap();
    assert!(erase(0, "bob@example.com").contains("Nothing matches"));
    assert!(!any_file_contains(folder.path(), "bob@example.com"));

    assert!(any_file_contains(folder.path(), "cy@example.com"));
    assert!(expect_exit(0, &["verify", directory]).contains(&format!("format          {format}")));
    let store = EmbeddedStore::open(config).await.unwrap();
    for id in ["a", "b", "c"] {
        assert!(matches!(store.claim(request(id)).await.unwrap(), ClaimAnswer::Completed(_)), "{id}");
    }
    store.close().await.unwrap();
}

#[tokio::test]
async fn erase_rewrites_a_stopped_store_in_its_format() {
    for format in [StoreFormat::Original, StoreFormat::Compact] {
        erase_from_files::<einmal::store::sled::Sled>(format).await;
        #[cfg(feature = "fjall")]
        erase_from_files::<einmal::store::fjall::Fjall>(format).await;
    }
}

#[cfg(unix)]
#[tokio::test]
async fn erase_does_not_succeed_while_a_service_or_an_old_copy_keeps_the_bytes() {
    let folder = tempfile::tempdir().unwrap();
    let directory = folder.path().to_str().unwrap();
    let erase = |code| expect_exit(code, &["--store", directory, "erase", "secret", "--yes"]);
    create_filled_store(folder.path()).await;
    let store = SledStore::open(SledConfig::new(directory).unwrap()).await.unwrap();
    for code in [3, 1] {
        assert!(erase(code).contains("stop the service and repeat"));
    }
    store.close().await.unwrap();
    assert!(!expect_exit(1, &["--store", directory, "erase", "secret", "--dry-run"]).contains("Rewriting"));

    expect_exit(0, &["reset", directory, "--forget-all-outcomes"]);
    assert!(erase(3).contains("einmal.reset.1"));
    std::fs::remove_dir_all(folder.path().join("einmal.reset.1")).unwrap();
    erase(0);
    assert!(!any_file_contains(folder.path(), "SECRET"));
}

#[tokio::test]
async fn offline_commands_inspect_export_import_and_reset_a_store() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    let (store, file, other, round_trip) = (path("store"), path("file"), path("other"), path("back"));
    for command in ["stats", "verify", "export"] {
        assert!(expect_exit(2, &[command, &store]).contains("there is no store"));
    }
    assert!(!Path::new(&store).exists(), "a command must not create a missing store");
    create_filled_store(Path::new(&store)).await;

    assert!(expect_exit(0, &["verify", &store]).contains("no problems found"));
    assert!(expect_exit(0, &["stats", &store]).contains("records        3"));
    assert!(expect_exit(0, &["show", &store, "orders", "a"]).contains("with a result of 6 bytes"));
    assert!(expect_exit(0, &["show", &store, "orders", "c"]).contains("was interrupted"));
    assert!(expect_exit(1, &["show", &store, "orders", "d"]).contains("there is no record"));
    assert!(expect_exit(2, &["show", &store, "orders", ""]).contains("invalid message ID"));

    assert!(expect_exit(0, &["export", &store, "--to", &file]).contains("exported 2 records"));
    #[cfg(unix)]
    assert_eq!(std::os::unix::fs::MetadataExt::mode(&std::fs::metadata(&file).unwrap()) & 0o007, 0);
    assert!(
        expect_exit(2, &["export", &store, "--to", &file]).contains("already exists"),
        "export must not overwrite"
    );
    // Move the data from sled to fjall, and back.
    let engine = if cfg!(feature = "fjall") { "fjall" } else { "sled" };
    assert!(
        expect_exit(0, &["import", &other, "--from", &file, "--engine", engine])
            .contains("imported 2 records")
    );
    assert!(expect_exit(0, &["verify", &other]).contains("interrupted     1"));
    std::fs::remove_file(&file).unwrap();
    expect_exit(0, &["export", &other, "--to", &file]);
    expect_exit(0, &["import", &round_trip, "--from", &file]);
    assert!(expect_exit(2, &["import", &round_trip, "--from", &file]).contains("its directory is not empty"));
    assert!(expect_exit(0, &["show", &round_trip, "orders", "b"]).contains("completed by attempt 1"));

    assert!(expect_exit(0, &["forget", &round_trip, "orders", "a"]).contains("forgotten"));
    assert!(expect_exit(0, &["forget", &round_trip, "orders", "a"]).contains("there is no record"));
    assert!(expect_exit(0, &["force", &round_trip, "orders", "b"]).contains("runs, as generation"));
    assert!(expect_exit(0, &["show", &round_trip, "orders", "b"]).contains("released"));

    expect_exit(2, &["reset", &round_trip]);
    assert!(
        expect_exit(0, &["reset", &round_trip, "--forget-all-outcomes"]).contains("the old files are in")
    );
    assert!(expect_exit(0, &["stats", &round_trip]).contains("records        0"));
}

#[tokio::test]
async fn waiting_job_is_not_forgotten_and_does_not_expire_after_force() {
    let folder = tempfile::tempdir().unwrap();
    let open = async || SledStore::open(SledConfig::new(folder.path()).unwrap()).await.unwrap();
    let (store, directory) = (open().await, folder.path().to_str().unwrap());
    let jobs = Jobs::builder(store.clone(), "mail").build().unwrap();
    jobs.enqueue(Job::new("a", "hello")).await.unwrap();
    drop(jobs);
    store.close().await.unwrap();
    assert!(expect_exit(2, &["forget", directory, "jobs:mail", "a"]).contains("use fail"));
    expect_exit(0, &["force", directory, "jobs:mail", "a"]);

    let key = DedupKey::new(Scope::stored("jobs:mail").unwrap(), MessageId::new("a").unwrap());
    let record = einmal::DedupStore::get(&open().await, &key).await.unwrap().unwrap();
    assert!(record.expires_at.since(record.first_at) > Duration::from_secs(10 * 365 * 86_400));
}

#[test]
fn address_in_place_of_a_directory_gets_advice_that_works() {
    let address = "postgres://app:secret@localhost/shop";
    assert!(expect_exit(2, &["stats", address]).contains("`einmal --store ADDRESS stats`"));
    let printed = expect_exit(2, &["import", address, "--from", "backup"]);
    assert!(printed.contains("only on sled and fjall") && !printed.contains("secret"), "{printed}");
}

#[tokio::test]
async fn damaged_or_locked_store_is_reported_and_left_unchanged() {
    let folder = tempfile::tempdir().unwrap();
    let directory = folder.path().join("store");
    let (store, file) = (directory.to_str().unwrap(), folder.path().join("file"));
    create_filled_store(&directory).await;
    let open_store = SledStore::open(SledConfig::new(&directory).unwrap()).await.unwrap();
    for command in ["verify", "stats"] {
        assert!(expect_exit(2, &[command, store]).contains("is open elsewhere"));
    }
    assert!(expect_exit(2, &["stats", store]).contains(&format!("`einmal --store {store} stats`")));
    if cfg!(unix) {
        let printed = expect_exit(0, &["export", store, "--to", file.to_str().unwrap()]);
        assert!(printed.contains("exported 2 records"), "{printed}");
        assert!(printed.contains("queued messages and dead letters"), "{printed}");
        std::fs::remove_file(&file).unwrap();
    }
    open_store.close().await.unwrap();
    let without_socket = SledConfig::builder(&directory).socket(false).build().unwrap();
    let open_store = SledStore::open(without_socket).await.unwrap();
    assert!(expect_exit(2, &["export", store, "--to", file.to_str().unwrap()]).contains("is open elsewhere"));
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1, "a failed export must leave no file");
    open_store.close().await.unwrap();

    expect_exit(0, &["export", store, "--to", file.to_str().unwrap()]);
    let export = std::fs::read(&file).unwrap();
    std::fs::write(&file, &export[..export.len() - 1]).unwrap();
    let half_imported = folder.path().join("half");
    let arguments = ["import", half_imported.to_str().unwrap(), "--from", file.to_str().unwrap()];
    assert!(expect_exit(2, &arguments).contains("the export ends too early; use another export"));
    std::fs::write(half_imported.join("db"), "left by a killed import").unwrap();
    assert!(expect_exit(2, &arguments).contains("was not finished there"));
    assert!(expect_exit(2, &["stats", half_imported.to_str().unwrap()]).contains("there is no store"));

    std::fs::write(directory.join("einmal.started"), "not ours").unwrap();
    assert!(expect_exit(1, &["verify", store]).contains("problem: "));
    let file = folder.path().join("incomplete");
    assert!(expect_exit(1, &["export", store, "--to", file.to_str().unwrap()]).contains("missing: "));
    let arguments = ["import", folder.path().join("new").to_str().unwrap(), "--from", file.to_str().unwrap()]
        .map(str::to_owned);
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    assert!(expect_exit(2, &arguments).contains("incomplete and was refused"));
    let accepted = [&arguments[..], &["--accept-incomplete"]].concat();
    assert!(expect_exit(1, &accepted).contains("imported 2 records"));
}

/// A copy of a running store can have a newer journal than its other files.
#[cfg(unix)]
async fn repair_live_copy<E: Engine>(engine: &str) {
    let folder = tempfile::tempdir().unwrap();
    let [live, copy, export, repaired] =
        ["live", "copy", "export", "repaired"].map(|name| folder.path().join(name));
    let open = async |path: &Path| EmbeddedStore::<E>::open(EmbeddedConfig::new(path).unwrap()).await;
    let complete = async |id| {
        let store = open(&live).await.unwrap();
        let ClaimAnswer::Acquired(claim) = store.claim(request(id)).await.unwrap() else { panic!() };
        store.complete(&claim, None).await.unwrap();
        store.close().await.unwrap();
    };
    complete("copied").await;
    assert!(Command::new("cp").arg("-R").args([&live, &copy]).status().unwrap().success());
    complete("lost").await;
    std::fs::copy(live.join("einmal.started"), copy.join("einmal.started")).unwrap();

    let [store, file, new] = [&copy, &export, &repaired].map(|path| path.to_str().unwrap());
    let report = expect_exit(1, &["doctor", "--store", store]);
    assert!(report.contains("writes have been lost") && !report.contains("einmal-doctor-"), "{report}");
    let error = open(&copy).await.unwrap_err().to_string();
    assert!(
        error.contains("while the store was running") && error.contains("--accept-incomplete"),
        "{error}"
    );

    expect_exit(1, &["export", store, "--to", file]);
    let import = ["import", new, "--from", file, "--engine", engine];
    assert!(expect_exit(2, &import).contains("with `--accept-incomplete`"));
    let left = std::fs::read_dir(&repaired).unwrap().map(|entry| entry.unwrap().file_name());
    assert_eq!(Vec::from_iter(left), ["einmal.unfinished"]);
    open(&repaired).await.unwrap_err();
    expect_exit(1, &[&import[..], &["--accept-incomplete"]].concat());
    assert!(
        einmal::DedupStore::get(&open(&repaired).await.unwrap(), &key("copied")).await.unwrap().is_some()
    );
}

#[cfg(unix)]
#[tokio::test]
async fn live_copy_fails_the_doctor_and_is_repaired_as_its_error_says() {
    repair_live_copy::<einmal::store::sled::Sled>("sled").await;
    #[cfg(feature = "fjall")]
    repair_live_copy::<einmal::store::fjall::Fjall>("fjall").await;
}

#[tokio::test]
async fn show_handles_hyphenated_ids_control_characters_and_closed_stdout() {
    let folder = tempfile::tempdir().unwrap();
    let (ids, path) = (["-Nx3_a", "-42", "--x"], folder.path().to_str().unwrap());
    let store = SledStore::open(SledConfig::new(path).unwrap()).await.unwrap();
    for id in ids {
        let ClaimAnswer::Acquired(claim) = store.claim(request(id)).await.unwrap() else { panic!() };
        let reason = FailReason::Rejected("the bank's \"no\"\n\x1b[2J".into());
        store.settle(&claim, Transition::Fail(Failing::ForGood(reason))).await.unwrap();
    }
    store.close().await.unwrap();
    for id in ids {
        let printed = expect_exit(0, &["show", path, "orders", id, "--engine", "sled"]);
        assert!(printed.contains(r#"the bank's "no"\n\u{1b}[2J"#), "{printed}");
        let date = printed.lines().find_map(|line| line.strip_prefix("first claimed  ")).unwrap();
        let date = humantime::parse_rfc3339(date).unwrap().duration_since(std::time::UNIX_EPOCH).unwrap();
        assert!(date.as_secs().abs_diff(SystemClock.wall().as_micros() / 1_000_000) < 86_400, "{printed}");
    }
    expect_exit(0, &["force", path, "--retention", "1", "orders", "-42"]);
    for (code, arguments) in
        [(0, &["verify", path][..]), (0, &["stats", path]), (1, &["show", path, "no", "no"])]
    {
        let (_, closed) = std::io::pipe().unwrap();
        let ended =
            Command::new(env!("CARGO_BIN_EXE_einmal")).args(arguments).stdout(closed).output().unwrap();
        assert_eq!((ended.status.code(), printed(&ended)), (Some(code), String::new()));
    }
}

#[cfg(feature = "fjall")]
#[tokio::test]
async fn wrong_engine_or_input_is_not_reported_as_damage() {
    let folder = tempfile::tempdir().unwrap();
    let (directory, file) = (folder.path().join("store"), folder.path().join("notes.txt"));
    create_filled_store(&directory).await;
    std::fs::write(&file, "a text that is longer than the header of an export").unwrap();
    let (store, file, new) = (directory.to_str().unwrap(), file.to_str().unwrap(), folder.path().join("new"));

    let wrong_engine = expect_exit(2, &["--store", store, "--engine", "fjall", "stats"]);
    assert!(wrong_engine.contains("is a sled store") && !wrong_engine.contains("backup"), "{wrong_engine}");
    let wrong_input = expect_exit(2, &["import", new.to_str().unwrap(), "--from", file]);
    assert!(wrong_input.contains("is not an export") && !wrong_input.contains("backup"), "{wrong_input}");
    let wrong_path = SledStore::open(SledConfig::new(file).unwrap()).await.unwrap_err().to_string();
    assert!(wrong_path.ends_with("give the path of a directory"), "{wrong_path}");
}
