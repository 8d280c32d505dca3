//! Tests of writing, clearing and reading the start markers, and of opening a missing or invalid journal.

use super::*;
use crate::claim::{ClaimRequest, Fence, Rules, Token, state};
use crate::clock::Timestamp;
use crate::message::id::{MAX_LEN, MAX_PREFIX_LEN, MessageId, Scope};

/// Returns the key and the started record with the longest possible encoding.
fn longest() -> (DedupKey, Record) {
    let scope = Scope::with_prefix(&"p".repeat(MAX_PREFIX_LEN), "s".repeat(MAX_LEN)).unwrap();
    let key = DedupKey::new(scope, MessageId::new("m".repeat(MAX_LEN)).unwrap());
    let long = std::time::Duration::from_secs(u64::from(u32::MAX));
    let rules = Rules {
        lease: long,
        retention: long,
        max_failures: 5,
        max_crashes: 5,
        max_delay: long,
        max_result: 0,
    };
    let fingerprint = Some(crate::message::fingerprint::Fingerprint::raw(None));
    let token = Token::from_bytes([255; 16]);
    let request = ClaimRequest { key: key.clone(), token, fingerprint, rules, started: true, group: None };
    let (change, _) = state::claim(None, &request, Timestamp::MAX, Fence::new(u64::MAX));
    let mut record = None;
    change.apply_to(&mut record);
    let mut record = record.unwrap();
    let max = u32::MAX;
    record.counters = crate::claim::Counters { failures: max, interruptions: max, crashes: max };
    record.ended =
        Some(crate::claim::Ended { token, fence: record.fence, by: crate::claim::EndedBy::DeadLettered });
    (key, record)
}

#[test]
fn longest_start_marker_fits_its_slot_and_is_read_back() {
    let dir = tempfile::tempdir().unwrap();
    let (key, record) = longest();
    assert!(slot_bytes(&key, &record).unwrap().len() <= SLOT_LEN);
    {
        let (journal, contents) = Journal::open(dir.path(), true).unwrap();
        assert!(contents.started.is_empty());
        let first = journal.mark_started(None, &key, &record).unwrap();
        let second = journal.mark_started(None, &key, &record).unwrap();
        assert_eq!(journal.mark_started(Some(&second), &key, &record).unwrap(), second);
        journal.clear(vec![first]);
        journal.record_batch(7).unwrap();
    }
    let (journal, contents) = Journal::open(dir.path(), false).unwrap();
    assert_eq!(contents.batch, 7);
    assert_eq!(contents.started, [(Slot(1), key.clone(), record.clone())]);
    assert_eq!(journal.mark_started(None, &key, &record).unwrap(), Slot(0), "a cleared slot must be reused");
    assert_eq!(
        journal.mark_started(None, &key, &record).unwrap(),
        Slot(2),
        "an occupied slot must not be reused"
    );
}

#[test]
fn clearing_several_slots_leaves_their_neighbours_intact() {
    let dir = tempfile::tempdir().unwrap();
    let (key, record) = longest();
    let (journal, _) = Journal::open(dir.path(), true).unwrap();
    let mut slots: Vec<Slot> = (0..8).map(|_| journal.mark_started(None, &key, &record).unwrap()).collect();
    let remaining = [slots.remove(3), slots.remove(6)];
    slots.reverse();
    journal.clear(slots);
    let contents = Journal::open(dir.path(), false).unwrap().1.started;
    assert_eq!(contents.into_iter().map(|(slot, ..)| slot).collect::<Vec<_>>(), remaining);
    let again: Vec<Slot> = (0..7).map(|_| journal.mark_started(None, &key, &record).unwrap()).collect();
    assert_eq!(again, [0, 1, 2, 4, 5, 6, 8].map(Slot));
}

#[test]
fn torn_slot_is_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let (key, record) = longest();
    let (journal, _) = Journal::open(dir.path(), true).unwrap();
    let slot = journal.mark_started(None, &key, &record).unwrap();
    write_at(&journal.file, b"torn", offset(slot.0) + 40).unwrap();
    assert!(Journal::open(dir.path(), false).unwrap().1.started.is_empty());
}

#[test]
fn invalid_journal_is_replaced_only_while_the_store_is_created() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(FILE_NAME);
    let cut_short = header(7)[..15].to_vec();
    for other in [vec![0; 5000], b"mine".to_vec(), cut_short] {
        std::fs::write(&path, &other).unwrap();
        let error = Journal::open(dir.path(), false).unwrap_err();
        assert_eq!(error.kind(), StoreErrorKind::Corrupt);
        assert!(error.to_string().contains(FILE_NAME), "{error}");
        assert_eq!(std::fs::read(&path).unwrap(), other);
        assert_eq!(Journal::open(dir.path(), true).unwrap().1.batch, 0);
        assert_eq!(std::fs::read(&path).unwrap(), header(0));
    }
}

#[test]
fn missing_journal_is_an_error_and_an_empty_journal_starts_fresh() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(FILE_NAME);
    let error = Journal::open(dir.path(), false).unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Corrupt);
    assert!(error.to_string().contains("einmal.started is missing. To open the store"), "{error}");
    assert!(!path.exists());
    std::fs::write(&path, "").unwrap();
    let (journal, contents) = Journal::open(dir.path(), false).unwrap();
    assert_eq!((contents.batch, contents.started.len()), (0, 0));
    journal.record_batch(9).unwrap();
    assert_eq!(Journal::open(dir.path(), false).unwrap().1.batch, 9);
}
