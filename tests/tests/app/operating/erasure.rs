//! An erasure keeps every outcome, on each store and wherever it is interrupted.

use einmal::claim::{ClaimAnswer, ClaimRequest, Failing, Phase, Record, Token};
use einmal::operator::{Erasure, Operator};
use einmal::store::DedupStoreExt;
use einmal::{
    DedupKey, DedupStore, FailReason, Fingerprint, FjallConfig, FjallStore, MemoryStore, MessageId, Policy,
    Scope, SledConfig, SledStore,
};
use einmal_postgres::{PostgresConfig, PostgresStore};
use einmal_redis::{RedisConfig, RedisStore};
use einmal_services::postgres::drop_schema_sql;
use einmal_services::redis::{Flavour, Server};
use einmal_services::{Service, address_or_skip};
use einmal_testkit::{Fault, FaultyStore, Method};

use super::deployment::ada;

const NAME: &str = "Lovelace";

fn request(key: &DedupKey) -> ClaimRequest {
    let (token, fingerprint) = (Token::random(), Some(Fingerprint::raw(None)));
    let rules = Policy::builder().max_result(32 * 1024).build().unwrap().rules();
    ClaimRequest { key: key.clone(), token, fingerprint, rules, started: true, group: None }
}

async fn store_outcome(
    store: &impl DedupStore,
    key: &DedupKey,
    outcome: Result<String, FailReason>,
) -> Record {
    let _ = store.forget(key).await.unwrap();
    let ClaimAnswer::Acquired(claim) = store.claim(request(key)).await.unwrap() else {
        panic!("it is taken")
    };
    let _ = match outcome {
        Ok(result) => store.complete(&claim, Some(result.into())).await.unwrap(),
        Err(reason) => {
            let _ = store.fail(&claim, Failing::ForGood(reason)).await.unwrap();
            store.dead_lettered(&claim).await.unwrap()
        }
    };
    store.get(key).await.unwrap().unwrap()
}

async fn interrupt_erasures(store: impl DedupStore + Clone) {
    let key = DedupKey::new(Scope::new("orders").unwrap(), MessageId::new("1").unwrap());
    let (erasure, actor) = (Erasure::default().text(NAME), ada());
    let outcomes = [
        Ok(NAME.to_owned()),
        Ok(format!("{NAME} {}", "x".repeat(20_000))),
        Err(FailReason::Rejected(NAME.to_owned())),
        Err(FailReason::Parked(NAME.to_owned())),
    ];
    // The first write is the audit entry.
    let points = [
        (Method::ClaimMany, 1, Fault::HangBefore),
        (Method::SettleMany, 2, Fault::HangBefore),
        (Method::SettleMany, 2, Fault::ReplyLost),
    ];
    for (outcome, (method, nth, fault)) in outcomes.iter().flat_map(|one| points.map(|point| (one, point))) {
        let before = store_outcome(&store, &key, outcome.clone()).await;
        let faulty = FaultyStore::new(store.clone());
        let (faults, operator) = (faulty.faults(), Operator::new(faulty));
        faults.at(method, nth, fault);
        tokio::select! {
            report = operator.erase(&erasure, &actor) => assert_eq!(report.unwrap().outcomes, 1),
            () = faults.wait_hanging(1) => {}
        }
        let duplicate = store.claim(request(&key)).await.unwrap();
        assert!(matches!(duplicate, ClaimAnswer::Completed(_) | ClaimAnswer::Failed(_)), "{duplicate:?}");

        assert_eq!(Operator::new(store.clone()).erase(&erasure, &actor).await.unwrap().remaining, 0);
        let after = store.get(&key).await.unwrap().unwrap();
        match (&after.phase, outcome) {
            (Phase::Completed(erased), Ok(_)) => assert_eq!(erased.result.bytes(), None),
            (Phase::Failed(erased), Err(reason)) => {
                assert_eq!((erased.reason.code(), erased.reason.detail()), (reason.code(), Some("[erased]")));
            }
            other => panic!("{other:?}"),
        }
        assert_eq!(Record { phase: before.phase.clone(), ..after }, before);
    }
}

#[tokio::test]
async fn interrupted_erasure_lets_no_duplicate_run_in_memory() {
    interrupt_erasures(MemoryStore::default()).await;
}

#[tokio::test]
async fn interrupted_erasure_lets_no_duplicate_run_on_sled() {
    let folder = tempfile::tempdir().unwrap();
    interrupt_erasures(SledStore::open(SledConfig::new(folder.path()).unwrap()).await.unwrap()).await;
}

#[tokio::test]
async fn interrupted_erasure_lets_no_duplicate_run_on_fjall() {
    let folder = tempfile::tempdir().unwrap();
    interrupt_erasures(FjallStore::open(FjallConfig::new(folder.path()).unwrap()).await.unwrap()).await;
}

#[tokio::test]
async fn interrupted_erasure_lets_no_duplicate_run_on_postgres() {
    let Some(url) = address_or_skip(Service::Postgres, "interrupted_erasure") else { return };
    let schema = format!("erasure_{:08x}", rand::random::<u32>());
    let config = PostgresConfig::builder(&url).schema(&schema).build().unwrap();
    interrupt_erasures(PostgresStore::migrate_and_connect(config).await.unwrap()).await;
    let pool = sqlx::PgPool::connect(&url).await.unwrap();
    sqlx::raw_sql(&drop_schema_sql(&schema)).execute(&pool).await.unwrap();
}

#[tokio::test]
async fn interrupted_erasure_lets_no_duplicate_run_on_redis() {
    let Some(program) = Flavour::Redis.program_or_skip() else { return };
    let folder = tempfile::tempdir().unwrap();
    let mut redis = Server::new(&program, folder.path(), &[]).unwrap();
    redis.start().unwrap();
    interrupt_erasures(RedisStore::connect(RedisConfig::new(redis.address()).unwrap()).await.unwrap()).await;
}
