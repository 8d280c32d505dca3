//! Tests the two formats of the embedded stores, and the conversion to the compact one.

use std::fs;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use einmal::__private::with_test_format;
use einmal::StoreFormat::{self, Compact, Original};
use einmal::claim::{Claim, ClaimAnswer, ClaimRequest, Record, Rules, SettleAnswer, Token};
use einmal::store::embedded::{EmbeddedConfig, EmbeddedStore, Engine};
use einmal::store::{RecordQuery, fjall::Fjall, sled::Sled};
use einmal::{
    DedupKey, DedupStore, DedupStoreExt, Fingerprint, Incomplete, MessageId, Scope, StoreErrorKind,
};
use einmal_testkit::ManualClock;
use tempfile::TempDir;

const HOUR: Duration = Duration::from_secs(3600);

/// IDs that differ only in ways that packing them could lose.
const IDS: [&str; 14] = [
    "0af76519-16cd-43dd-8448-eb211c80319c",
    "0AF76519-16CD-43DD-8448-EB211C80319C",
    "0Af76519-16cd-43dd-8448-eb211c80319c",
    "0af7651-916cd-43dd-8448-eb211c80319c",
    "0af76519-16cd-43dd-8448-eb211c8031--",
    "0af7651916cd43dd8448eb211c80319c",
    "0AF7651916CD43DD8448EB211C80319C",
    "41",
    "410",
    "4100",
    "0041",
    "A",
    "4g",
    "ä",
];

macro_rules! on_both_engines {
    ($($test:ident),*) => {$(
        mod $test {
            #[tokio::test]
            async fn sled() {
                super::$test::<super::Sled>().await;
            }

            #[tokio::test]
            async fn fjall() {
                super::$test::<super::Fjall>().await;
            }
        }
    )*};
}

on_both_engines!(
    converted_records_are_unchanged_and_expire,
    imported_and_reset_stores_are_compact,
    open_or_damaged_store_is_not_converted,
    interrupted_conversion_loses_nothing
);

struct Fixture<E: Engine> {
    directory: TempDir,
    clock: ManualClock,
    config: EmbeddedConfig<E>,
}

impl<E: Engine> Fixture<E> {
    fn new(format: Option<StoreFormat>) -> Self {
        let (directory, clock) = (TempDir::new().unwrap(), ManualClock::default());
        let mut builder = EmbeddedConfig::builder(directory.path()).clock(clock.shared());
        if let Some(format) = format {
            builder = with_test_format(builder, format);
        }
        Self { directory, clock, config: builder.build().unwrap() }
    }

    async fn open(&self) -> EmbeddedStore<E> {
        EmbeddedStore::open(self.config.clone()).await.unwrap()
    }

    /// Completes each ID in each scope, with results of several sizes, and some at the second attempt.
    async fn fill(&self, scopes: &[Scope]) -> Vec<(DedupKey, Record)> {
        let store = self.open().await;
        for (scope, (index, id)) in
            scopes.iter().flat_map(|scope| IDS.iter().enumerate().map(move |id| (scope, id)))
        {
            let key = DedupKey::new(scope.clone(), MessageId::new(id).unwrap());
            if index % 3 == 0 {
                acquire(&store, &key, index).await;
                self.clock.advance(Duration::from_secs(2));
            }
            let claim = acquire(&store, &key, index).await;
            let result = [None, Some(0), Some(9), Some(9000), Some(20_000)][index % 5]
                .map(|len| Bytes::from(vec![7; len]));
            // The second call is the retry of a request whose response was lost.
            for _ in 0..2 {
                assert!(matches!(
                    store.complete(&claim, result.clone()).await.unwrap(),
                    SettleAnswer::Applied(_)
                ));
            }
        }
        store.close().await.unwrap();
        let records = self.records().await;
        assert_eq!(records.len(), scopes.len() * IDS.len());
        records
    }

    async fn records(&self) -> Vec<(DedupKey, Record)> {
        let store = self.open().await;
        let query = RecordQuery { scope: None, id: None, state: None, after: None, limit: 100 };
        let mut records = store.list_records(query).await.unwrap().records;
        records.sort_by_key(|(key, _)| key.encode());
        for (key, record) in &mut records {
            *record = store.get(key).await.unwrap().unwrap();
        }
        assert_eq!(store.stats().await.unwrap().keys, records.len() as u64);
        store.close().await.unwrap();
        records
    }

    fn verified_format(&self) -> StoreFormat {
        let verified = EmbeddedStore::verify(&self.config).unwrap();
        assert_eq!(verified.findings, [""; 0]);
        verified.format.unwrap()
    }

    fn export(&self) -> Vec<u8> {
        let mut export = Vec::new();
        EmbeddedStore::export(&self.config, &mut export).unwrap();
        export
    }
}

async fn acquire(store: &impl DedupStore, key: &DedupKey, index: usize) -> Claim {
    let rules = Rules {
        lease: Duration::from_secs(1),
        retention: HOUR + Duration::from_micros(index as u64 / 7),
        max_failures: 5,
        max_crashes: 5,
        max_delay: HOUR,
        max_result: 10_000,
    };
    let fingerprint = index.is_multiple_of(2).then(|| Fingerprint::raw(Some(b"payload")));
    let request = ClaimRequest {
        key: key.clone(),
        token: Token::random(),
        fingerprint,
        rules,
        started: true,
        group: None,
    };
    match store.claim(request).await.unwrap() {
        ClaimAnswer::Acquired(claim) => claim,
        other => panic!("{key}: {other:?}"),
    }
}

fn orders() -> Scope {
    Scope::new("orders").unwrap()
}

async fn converted_records_are_unchanged_and_expire<E: Engine>() {
    let long = "s".repeat(255);
    let scopes = [orders(), Scope::new(&long).unwrap(), Scope::with_prefix("http:", &long).unwrap()];
    for format in [Original, Compact] {
        let fixture = Fixture::<E>::new(Some(Original));
        let records = fixture.fill(&scopes).await;
        if format == Compact {
            let notes = fixture.directory.path().join("notes.txt");
            fs::write(&notes, "").unwrap();
            assert!(EmbeddedStore::convert(&fixture.config).unwrap().is_some());
            assert!(EmbeddedStore::convert(&fixture.config).unwrap().is_none());
            assert!(notes.exists() && !notes.with_file_name("einmal.convert").exists());
        }
        assert_eq!(fixture.records().await, records);
        assert_eq!(fixture.verified_format(), format);

        let store = fixture.open().await;
        fixture.clock.advance(2 * HOUR);
        while store.purge_expired(1000).await.unwrap().more {}
        assert_eq!(store.stats().await.unwrap().keys, 0);
        store.close().await.unwrap();
        assert_eq!(fixture.verified_format(), format);
        let copied = EmbeddedStore::convert(&fixture.config).unwrap().map(|copied| copied.records);
        assert_eq!(copied, (format == Original).then_some(0));
    }
}

async fn imported_and_reset_stores_are_compact<E: Engine>() {
    for (setting, format) in [(None, Compact), (Some(Original), Original)] {
        let mut first = Fixture::<E>::new(setting);
        first.open().await.close().await.unwrap();
        // From here on, the store is used with the settings that a program can make.
        first.config =
            EmbeddedConfig::builder(first.directory.path()).clock(first.clock.shared()).build().unwrap();
        let records = first.fill(&[orders()]).await;
        assert_eq!(first.verified_format(), format);

        let restored = Fixture::<E>::new(None);
        EmbeddedStore::import(&restored.config, &first.export()[..], Incomplete::Refuse).unwrap();
        assert_eq!((restored.records().await, restored.verified_format()), (records, Compact));

        let path = restored.directory.path();
        fs::rename(path.join("db"), path.join("lost")).unwrap();
        for fixture in [first, restored] {
            EmbeddedStore::reset(&fixture.config).unwrap();
            assert_eq!((fixture.records().await, fixture.verified_format()), (vec![], Compact));
        }
    }
}

async fn open_or_damaged_store_is_not_converted<E: Engine>() {
    let fixture = Fixture::<E>::new(Some(Original));
    let records = fixture.fill(&[orders()]).await;
    let store = fixture.open().await;
    let error = EmbeddedStore::convert(&fixture.config).unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Locked);
    assert!(std::error::Error::source(&error).is_none(), "{error:?}");
    store.close().await.unwrap();

    // A higher batch number in the journal means that the database has lost writes.
    let journal = fixture.directory.path().join("einmal.started");
    let intact = fs::read(&journal).unwrap();
    fs::write(&journal, [&intact[..8], &[1], &intact[9..]].concat()).unwrap();
    let error = EmbeddedStore::convert(&fixture.config).unwrap_err().to_string();
    assert!(error.contains("not converted") && error.contains("missing: batches"), "{error}");
    assert!(!journal.with_file_name("einmal.convert").exists());
    fs::write(&journal, intact).unwrap();
    assert_eq!((fixture.records().await, fixture.verified_format()), (records, Original));
}

/// Builds the directory as a crash leaves it after each number of steps.
async fn interrupted_conversion_loses_nothing<E: Engine>() {
    let names = |path: &Path| -> Vec<String> {
        fs::read_dir(path).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
    };
    for steps in 0..=4 {
        let fixture = Fixture::<E>::new(Some(Original));
        let records = fixture.fill(&[orders()]).await;
        let path = fixture.directory.path();
        let (staging, new) = (path.join("einmal.convert"), path.join("einmal.convert/new"));
        let copy = EmbeddedConfig::<E>::builder(&new).build().unwrap();
        EmbeddedStore::import(&copy, &fixture.export()[..], Incomplete::Refuse).unwrap();
        if steps >= 1 {
            fs::rename(path.join("db"), staging.join("old")).unwrap();
        }
        if steps >= 2 {
            for name in names(path).iter().filter(|name| *name != "einmal.convert") {
                fs::rename(path.join(name), staging.join(name)).unwrap();
            }
            fs::rename(staging.join("old"), staging.join("replaced")).unwrap();
        }
        for name in names(&new).iter().filter(|name| steps >= if *name == "db" { 4 } else { 3 }) {
            fs::rename(new.join(name), path.join(name)).unwrap();
        }
        if steps == 2 {
            assert_eq!(fixture.verified_format(), Compact, "the offline tools must finish a conversion too");
        }
        assert_eq!(fixture.records().await, records, "after {steps} steps");
        assert_eq!(fixture.verified_format(), if steps == 0 { Original } else { Compact });
        assert!(!staging.exists());
    }
}
