//! Tests of the index of dead letters. They count the rows that a query reads, and compare its results with a scan.

mod counting_store;

use std::collections::{BTreeMap, HashSet};
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use einmal::Timestamp;
use einmal::claim::Token;
use einmal::operator::{Reading, Task};
use einmal::store::queue::{Entry, EntryId, History, ListKind, Listed, QueueName, QueueStore, Take, Verdict};
use einmal_test_support::hooks::Hooked;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::counting_store::{Access, CountingStore};
use super::*;

/// Five full segments.
const MANY: u32 = 5120;

fn queue() -> QueueName {
    QueueName::new(format!("consumer:{SCOPE}")).unwrap()
}

fn index_queue() -> QueueName {
    QueueName::new(format!("einmal:index:{}", queue())).unwrap()
}

fn letter_id(number: u32) -> String {
    format!("{:08x}", number.wrapping_mul(0x9e37_79b9))
}

fn second(number: u32) -> Timestamp {
    Timestamp::from_micros(u64::from(number) * 1_000_000)
}

fn entry(queue: QueueName) -> Entry {
    Entry { queue, id: EntryId::from_bytes([0; 16]), order: 0, delay: Duration::ZERO, body: "\0".into() }
}

struct Incident {
    clock: ManualClock,
    store: MemoryStore,
    reads: Arc<AtomicUsize>,
}

impl Incident {
    async fn new(count: u32) -> Self {
        let clock = ManualClock::new();
        let store = MemoryStore::new(MemoryConfig::default(), clock.shared());
        let incident = Self { clock, store, reads: Arc::default() };
        incident.add(0..count).await;
        incident
    }

    /// Returns an operator with nothing cached, as in a new process.
    fn operator(&self, access: Access) -> Operator {
        let store =
            Hooked(CountingStore { inner: self.store.clone(), access, reads: Arc::clone(&self.reads) });
        Operator::new(store).with_clock(self.clock.shared())
    }

    /// Adds one dead letter per second without indexing it, as an earlier version does. Every fourth has status 402.
    async fn add(&self, numbers: Range<u32>) {
        let dead_letter = |number: u32| {
            let (status, host) = (if number.is_multiple_of(4) { 402 } else { 503 }, number % 8);
            delivery(number.into(), "payload").with_headers(vec![
                header("einmal-scope", SCOPE),
                header("einmal-reason", "attempts"),
                header("einmal-id", &format!("m-{number}")),
                header("einmal-letter-id", &letter_id(number)),
                header("einmal-last-at", &second(number).as_micros().to_string()),
                header("einmal-detail", &format!("order 77{number:06} at 10.0.0.{host}:443: HTTP {status}")),
            ])
        };
        let dead_letters: Vec<_> = numbers.map(dead_letter).collect();
        self.operator(Access::Full).collect(&dead_letters, None, Reading::Moves).await.unwrap();
    }

    async fn rows(&self, queue: &QueueName) -> Vec<Listed> {
        self.store.list(queue, ListKind::Dead, None, usize::MAX).await.unwrap().entries
    }

    async fn remove(&self, mut is_removed: impl FnMut(u64) -> bool) {
        let numbers = self.rows(&queue()).await.into_iter().map(|row| row.number);
        self.store.discard(&queue(), numbers.filter(|number| is_removed(*number)).collect()).await.unwrap();
    }

    async fn count(&self, access: Access) -> usize {
        self.operator(access).select(&Filter::default()).await.unwrap().len()
    }

    async fn reading_at_most<T, E: std::fmt::Debug>(
        &self,
        max: usize,
        query: impl Future<Output = Result<T, E>>,
    ) -> T {
        self.reads.store(0, Ordering::SeqCst);
        let result = query.await.unwrap();
        let reads = self.reads.load(Ordering::SeqCst);
        assert!(reads <= max, "{reads} rows were read");
        result
    }

    /// Compares the list and the groups with the store's rows. Duplicates are the rows with equal errors.
    async fn assert_matches_scan(&self, operator: &Operator) {
        let mut seen = HashSet::new();
        let mut errors: Vec<_> =
            self.rows(&queue()).await.into_iter().map(|row| row.history.last_error).collect();
        errors.retain(|error| seen.insert(error.clone()));
        let page = operator.dead_letter_page(&Filter::default(), 0, usize::MAX).await.unwrap();
        assert_eq!(page.total, errors.len());
        assert!(page.dead_letters.iter().map(|dead_letter| &dead_letter.error).eq(&errors));
        assert!(
            exported(operator, &Filter::default())
                .await
                .iter()
                .eq(page.dead_letters.iter().map(|one| &one.id))
        );
        let mut expected = BTreeMap::new();
        for dead_letter in &page.dead_letters {
            let at = dead_letter.at;
            let (count, first, last) = expected.entry(dead_letter.group()).or_insert((0, at, at));
            (*count, *first, *last) = (*count + 1, at.min(*first), at.max(*last));
        }
        let groups = page
            .groups
            .into_iter()
            .map(|group| (group.id.unwrap(), (group.count, group.first_at, group.last_at)));
        assert_eq!(BTreeMap::from_iter(groups), expected);
    }
}

async fn exported(operator: &Operator, filter: &Filter) -> Vec<String> {
    let (mut export, mut ids) = (operator.export(filter).await.unwrap(), Vec::new());
    while let Some(dead_letter) = export.next().await.unwrap() {
        ids.push(dead_letter.id);
    }
    ids
}

#[tokio::test]
async fn export_holds_no_index_and_still_skips_duplicates() {
    let (incident, all) = (Incident::new(MANY).await, Filter::default());
    incident.add(3990..4100).await;
    let operator = incident.operator(Access::ReadOnly);
    let mut export = incident.reading_at_most(0, operator.export(&all)).await;
    incident.reading_at_most(256, export.next()).await;

    let expected = Vec::from_iter((0..MANY).map(letter_id));
    assert_eq!(exported(&incident.operator(Access::ReadOnly), &all).await, expected);
    incident.count(Access::Full).await;
    assert_eq!(exported(&operator, &all).await, expected);

    // The five segments are read again, because none was kept. So are the rows that are in none, and the match.
    incident.reads.store(0, Ordering::SeqCst);
    assert_eq!(exported(&operator, &Filter { ids: vec!["m-4050".into()], ..all }).await, [letter_id(4050)]);
    assert_eq!(incident.reads.load(Ordering::SeqCst), 5 + 110 + 1);
}

#[tokio::test]
async fn after_first_use_queries_read_only_the_rows_that_they_show() {
    let (incident, all) = (Incident::new(MANY).await, Filter::default());
    assert_eq!(incident.count(Access::Full).await, 5120);
    let reader = || incident.operator(Access::ReadOnly);

    let groups = incident.reading_at_most(30, reader().groups(&all)).await;
    let shown: Vec<_> =
        groups.iter().map(|group| (group.count, group.variants.len(), group.other_variants)).collect();
    assert_eq!(shown, [(3840, 5, 640), (1280, 2, 0)]);
    let history = incident.reading_at_most(10, reader().history(&key("m-5000"))).await;
    assert_eq!(history.letters[0].id, letter_id(5000));
    let by_start = Filter { letter: Some(letter_id(5000)[..7].into()), ..all.clone() };
    assert_eq!(incident.reading_at_most(10, reader().dead_letters(&by_start, 9)).await.len(), 1);

    let variant = Filter { group: Some(groups[1].variants[0].id.clone()), ..all.clone() };
    let page = incident.reading_at_most(60, reader().dead_letter_page(&variant, 600, 50)).await;
    assert_eq!((page.total, page.dead_letters.len(), &page.dead_letters[0].id), (640, 40, &letter_id(4800)));

    let series =
        incident.reading_at_most(30, reader().dead_letter_series(&all, second(5000), 100 * SECOND, 3)).await;
    assert_eq!(Vec::from_iter(series.into_iter().map(|series| series.counts)), [[75, 15, 0], [25, 5, 0]]);

    let mut export = incident.reading_at_most(5, reader().export(&all)).await;
    for number in 0..MANY {
        assert_eq!(incident.reading_at_most(256, export.next()).await.unwrap().id, letter_id(number));
    }
    assert!(export.next().await.unwrap().is_none());
}

#[tokio::test]
async fn stale_index_gives_the_same_results_as_a_scan() {
    let (incident, mut random) = (Incident::new(0).await, StdRng::seed_from_u64(1));
    let store = &incident.store;
    store.push(vec![entry(queue()); 6]).await.unwrap();
    let held = store.hold(Token::random(), vec![(queue(), 60 * SECOND)]).await.unwrap();
    let shards = vec![held[0].leases[0].shard];
    let take = Take { queue: queue(), shards, skip: Vec::new(), limit: 6, bytes: 100 };
    let operators = [Access::ReadOnly, Access::Full].map(|access| incident.operator(access));

    // The third round removes most rows, so that the segments are merged.
    for (round, late) in
        (0..einmal_services::short_or_long(3, 6)).zip(store.take(take).await.unwrap().entries)
    {
        // The ranges overlap, which creates duplicates.
        incident.add(round * 1200..round * 1200 + 1300).await;
        incident.remove(|_| random.random_bool(if round % 3 == 2 { 0.8 } else { 0.05 })).await;
        // Two processes index the same rows.
        let (one, other) = tokio::join!(incident.count(Access::Full), incident.count(Access::Full));
        assert_eq!(one, other);

        // A row appears at an old number and another leaves, so the counts stay the same.
        let removed = incident.rows(&queue()).await[10].number;
        incident.remove(|number| number == removed).await;
        let history = History { last_error: Some(format!("late {round}")), ..History::default() };
        let verdict = Verdict::Bury { reason: "attempts".into(), history };
        store.finish(&queue(), vec![(late.place, verdict)]).await.unwrap();
        for operator in &operators {
            incident.assert_matches_scan(operator).await;
        }
    }
}

#[tokio::test]
async fn index_drops_damaged_segments_and_shrinks_with_its_queue() {
    let incident = Incident::new(MANY).await;
    incident.store.bury(entry(index_queue()), "row".into(), History::default()).await.unwrap();
    let sizes = async || (incident.count(Access::Full).await, incident.rows(&index_queue()).await.len());
    assert_eq!(sizes().await, (5120, 5));
    incident.remove(|number| number % 5 != 0).await;
    assert_eq!(sizes().await, (1024, 1));
    incident.remove(|_| true).await;
    assert_eq!(sizes().await, (0, 0));
}

#[tokio::test]
async fn queries_of_a_snapshot_share_one_check() {
    let (incident, all) = (Incident::new(8).await, Filter::default());
    let operator = incident.operator(Access::Full);
    let snapshot = operator.snapshot();
    assert_eq!(snapshot.select(&all).await.unwrap().len(), 8);
    incident.add(8..9).await;
    assert_eq!(snapshot.select(&all).await.unwrap().len(), 8);
    assert_eq!(operator.select(&all).await.unwrap().len(), 9);
    assert!(snapshot.select(&Filter { archived: true, ..all }).await.unwrap().is_empty());
}

#[tokio::test]
async fn dropped_query_keeps_what_it_has_indexed() {
    for access in [Access::Full, Access::ReadOnly] {
        let (incident, all) = (Incident::new(MANY).await, Filter::default());
        let operator = incident.operator(access);
        tokio::select! {
            biased;
            () = yield_until(|| operator.indexing().is_some_and(|progress| progress.done >= 2048)) => {}
            _ = operator.groups(&all) => panic!("no progress was reported"),
        }
        assert_eq!(incident.reading_at_most(3100, operator.select(&all)).await.len(), 5120);
        assert_eq!(operator.indexing(), None);
        incident.reading_at_most(30, operator.groups(&all)).await;
    }
}

#[tokio::test]
async fn worker_indexes_for_read_only_users_and_then_writes_nothing() {
    let fixture = Fixture::new();
    let incident = Incident {
        clock: fixture.clock.clone(),
        store: fixture.store.inner().clone(),
        reads: Arc::default(),
    };
    incident.add(0..MANY).await;
    advance_time(&fixture.clock, 60 * SECOND).await;
    incident.reading_at_most(30, incident.operator(Access::ReadOnly).groups(&Filter::default())).await;
    let writes = || fixture.store.faults().calls(einmal_testkit::Method::SettleMany);
    let before = writes();
    advance_time(&fixture.clock, 60 * SECOND).await;
    assert_eq!(writes(), before);
}

#[tokio::test]
async fn estimate_of_a_large_redrive_reads_a_sample_and_adds_up() {
    let (incident, options) = (Incident::new(4000).await, RedriveOptions::default());
    let operator = incident.operator(Access::Full);
    let selection = operator.select(&Filter::default()).await.unwrap();
    incident.remove(|number| number % 4 == 0).await;
    let estimate = incident.reading_at_most(1000, operator.estimate(&selection, &options)).await;
    assert_eq!((estimate.is_exact, estimate.preview.run_as_new + estimate.preview.gone), (false, 4000));
    assert!((850..1150).contains(&estimate.preview.gone), "{estimate:?}");
}

#[tokio::test]
async fn selection_by_ids_or_group_is_described_by_its_errors() {
    let (operator, all) = (Incident::new(16).await.operator(Access::Full), Filter::default());
    assert!(operator.select_ids(&all, &[]).await.unwrap().is_empty());
    let picked = operator.select_ids(&all, &[0, 1, 2, 99].map(letter_id)).await.unwrap();
    let text = picked.description();
    assert!(
        picked.len() == 3 && text.contains("HTTP 503\" (2)") && text.contains("HTTP 402\" (1)"),
        "{text}"
    );

    let group = &picked.groups()[1];
    let variant = &group.variants[0];
    for (id, count, error) in
        [(group.id.clone(), 4, group.error.as_ref().unwrap()), (Some(variant.id.clone()), 2, &variant.error)]
    {
        let selection = operator.select(&Filter { group: id, ..all.clone() }).await.unwrap();
        assert_eq!(selection.description(), format!("{count} dead letters with error {error:?}"));
    }
}

#[tokio::test]
async fn long_operations_report_their_progress() {
    let reports = Arc::new(Mutex::new(Vec::new()));
    let sink = Arc::clone(&reports);
    let operator = Incident::new(2000)
        .await
        .operator(Access::Full)
        .with_progress(move |progress| sink.lock().unwrap().push(progress));
    let filter = Filter { error: Some("http 503".into()), ..Filter::default() };
    operator.archive(&operator.select(&filter).await.unwrap(), &ada()).await.unwrap();
    let archived = operator.select(&Filter { archived: true, ..Filter::default() }).await.unwrap();
    assert_eq!(operator.delete(&archived, &ada()).await.unwrap(), 1500);

    let reports = reports.lock().unwrap();
    let tasks = reports.chunk_by(|one, other| one.task == other.task).map(|steps| {
        let last = steps.last().unwrap();
        assert!(steps.len() > 2 && steps.is_sorted_by_key(|step| step.done) && last.done == last.total);
        (last.task, last.total)
    });
    let expected = [
        (Task::Indexing, 2000),
        (Task::Searching, 2000),
        (Task::Moving, 1500),
        (Task::Indexing, 1500),
        (Task::Deleting, 1500),
    ];
    assert_eq!(Vec::from_iter(tasks), expected);
}
