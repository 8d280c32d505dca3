//! Tests the logs with which the kill tests count what a worker did.

use std::fs::File;

use einmal_tests::worker_files::{Lines, lines};

#[test]
fn line_that_a_kill_has_cut_is_skipped_and_the_next_line_is_kept() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("log");
    let log = Lines::append_to(&path).unwrap();
    log.push("a 1").unwrap();
    log.push("b 22").unwrap();
    let file = File::options().write(true).open(&path).unwrap();
    file.set_len(file.metadata().unwrap().len() - 2).unwrap();
    assert_eq!(lines(&path).unwrap(), ["a 1"]);
    log.push("c 3").unwrap();
    assert_eq!(lines(&path).unwrap(), ["a 1", "c 3"]);
}
