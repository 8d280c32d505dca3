//! Tests `einmal redrive --replace-payload`.

use einmal::{IdSource, Identify};
use serde_json::Value;

use super::TestWorker;

const TRUNCATED: &str = r#"{"id":"m-1","#;

fn worker() -> TestWorker {
    let mut worker = TestWorker::empty();
    worker.identify = Identify::new([IdSource::json_pointer("/id")]);
    worker.fix();
    worker.start();
    worker
}

fn file(content: &str) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, content).unwrap();
    file
}

fn payloads(worker: &TestWorker, flags: &str) -> Vec<Value> {
    let listed = worker.json(0, &format!("dead-letters --payload{flags}"));
    listed.as_array().unwrap().iter().map(|one| one["payload"]["text"].clone()).collect()
}

#[test]
fn correction_runs_once_and_the_original_stays_in_the_archive() {
    let mut worker = worker();
    worker.deliver_record("", "", TRUNCATED);
    let correction = file("\u{feff}{\"id\":\"m-1\"}\r\n");
    let command = format!("redrive --replace-payload {}", correction.path().display());

    let shown = worker.expect_exit(0, &format!("{command} --dry-run"));
    assert!(shown.contains("the original is archived"), "{shown}");
    assert_eq!(payloads(&worker, ""), [TRUNCATED]);

    assert_eq!(worker.json(0, &format!("{command} --yes"))["redrives"][0]["done"], 1);
    assert_eq!(worker.effects().len(), 1);
    assert_eq!(payloads(&worker, " --archived"), [TRUNCATED]);
    let audit = worker.expect_exit(0, "audit");
    assert!(audit.contains("replace") && audit.contains("the payload of 1 dead letter"), "{audit}");
}

#[test]
fn mistakes_change_nothing_and_name_their_cause() {
    let mut worker = worker();
    worker.deliver_record("", "", TRUNCATED);
    worker.deliver_record("", "", "{");
    let (correction, empty, huge) = (file("{}"), file(""), file(""));
    huge.as_file().set_len(1 << 30).unwrap();
    let path = |file: &tempfile::NamedTempFile| file.path().display().to_string();
    for (arguments, cause) in [
        (path(&correction), "exactly one dead letter"),
        (format!("{}.missing --limit 1", path(&correction)), "can't be read"),
        (format!("{} --limit 1", path(&empty)), "is empty"),
        (format!("{} --limit 1", path(&huge)), "16 MiB"),
        (format!("{} status", path(&correction)), "status and stop"),
    ] {
        let shown = worker.expect_exit(2, &format!("redrive --yes --replace-payload {arguments}"));
        assert!(shown.contains(cause), "{shown}");
    }
    assert_eq!(payloads(&worker, ""), [TRUNCATED, "{"]);
}

#[test]
fn correction_that_fails_prints_its_new_error() {
    let mut worker = TestWorker::empty();
    worker.identify = Identify::new([IdSource::json_pointer("/id")]);
    worker.start();
    worker.deliver_record("", "", TRUNCATED);
    let correction = file(r#"{"id":"m-1"}"#);
    let shown =
        worker.expect_exit(3, &format!("redrive --yes --replace-payload {}", correction.path().display()));
    assert!(
        shown.contains("The correction has failed: no rate for m-1") && !shown.contains("UTF-16"),
        "{shown}"
    );
}

#[test]
fn correction_in_utf_16_gets_the_advice_to_save_it_as_utf_8() {
    let mut worker = worker();
    worker.deliver_record("", "", TRUNCATED);
    let correction = file("");
    let utf16: Vec<u8> = "\u{feff}{\"id\":\"m-1\"}".encode_utf16().flat_map(u16::to_le_bytes).collect();
    std::fs::write(&correction, utf16).unwrap();
    let shown =
        worker.expect_exit(3, &format!("redrive --yes --replace-payload {}", correction.path().display()));
    assert!(shown.contains("it is UTF-16") && shown.contains("Save it as UTF-8"), "{shown}");
}
