//! Tests for the store's side of the single-write inbox: lookups, markers and locked keys.

use std::ops::RangeInclusive;
use std::time::Duration;

use einmal::claim::{
    Claim, ClaimAnswer, ClaimRequest, Counters, Refusal, SettleAnswer, SettleRequest, Stage, Standing, Token,
    Transition,
};
use einmal::store::single_write::{Begin, Finish, Finished, Found, Lookup, LookupResponse, Marker, NewKey};
use einmal::{DedupStore, DedupStoreExt, Fingerprint, Scope, TransactionalStore};
use einmal_postgres::{Isolation, PostgresStore, PostgresTx, migrate};
use einmal_services::wait::until_async;
use futures_util::future::join_all;

use crate::common::database::Database;
use crate::common::pooler::Pooler;
use crate::common::{Schema, WAIT_TIMEOUT, claim, request};

const HELD: SettleAnswer = SettleAnswer::Applied(Standing::Held);
const COMPLETED: SettleAnswer = SettleAnswer::Applied(Standing::Completed);

fn marker(partition: i32, offsets: RangeInclusive<i64>) -> Marker {
    Marker { source: "topic".into(), partition, offsets }
}

async fn look_up(
    store: &PostgresStore,
    requests: &[ClaimRequest],
    (worker, sequence): (u8, u64),
    markers: &[Marker],
) -> LookupResponse {
    let (scope, worker) = (&Scope::new("scope").unwrap(), Token::from_bytes([worker; 16]));
    store
        .single_write()
        .unwrap()
        .look_up(Lookup { requests, scope, worker, sequence, markers })
        .await
        .unwrap()
}

async fn find(store: &PostgresStore, id: &str) -> Found {
    look_up(store, &[request(id)], (0, 1), &[marker(0, 0..=0)]).await.found.remove(0)
}

async fn provisional_claims(store: &PostgresStore, requests: &[ClaimRequest]) -> Vec<Claim> {
    let LookupResponse { fence, now, .. } = look_up(store, requests, (0, 1), &[]).await;
    let provisional = |request: &ClaimRequest| Claim {
        key: request.key.clone(),
        token: request.token,
        fence,
        generation: fence,
        stage: Stage::Run,
        counters: Counters::default(),
        interrupted: false,
        alone: false,
        first_at: now,
        rules: request.rules,
    };
    requests.iter().map(provisional).collect()
}

/// Begins a transaction under provisional claims.
async fn begin(store: &PostgresStore, requests: &[ClaimRequest]) -> (PostgresTx, Vec<Claim>) {
    let claims = provisional_claims(store, requests).await;
    let keys: Vec<_> = claims.iter().map(|claim| NewKey { claim, fingerprint: None }).collect();
    let begin = Begin { keys: &keys, time_limit: WAIT_TIMEOUT };
    (store.single_write().unwrap().begin_with_outcomes(begin).await.unwrap().unwrap(), claims)
}

fn write(claim: &Claim, verb: Transition) -> SettleRequest {
    SettleRequest { claim: claim.clone(), verb, group: None }
}

async fn commit_single_write(store: &PostgresStore, id: &str) {
    let (tx, claims) = begin(store, &[request(id)]).await;
    let completed = &[write(&claims[0], Transition::Complete { result: None })];
    let finish = Finish { completed, unused: &[], next: None };
    let finished = store.single_write().unwrap().commit_outcomes(tx, finish).await.unwrap();
    assert!(matches!(finished, Finished::Committed(None)));
}

async fn number(schema: &Schema, sql: &str) -> i64 {
    schema.client().await.query_one(&schema.sql(sql), &[]).await.unwrap().get(0)
}

async fn assert_lookup_matches_claims(schema: &Schema, store: &PostgresStore) {
    let with = |id, payload: &[u8]| ClaimRequest {
        fingerprint: Some(Fingerprint::raw(Some(payload))),
        ..request(id)
    };
    store.complete(&claim(store, "expired").await, None).await.unwrap();
    schema.advance(request("expired").rules.retention).await;
    for id in ["done", "conflict"] {
        let ClaimAnswer::Acquired(held) = store.claim(with(id, b"a")).await.unwrap() else { panic!() };
        store.complete(&held, Some("result".into())).await.unwrap();
    }
    claim(store, "running").await;
    let requests =
        [request("new"), with("done", b"a"), with("conflict", b"b"), request("running"), request("expired")];
    let outcome = Found::Outcome(store.claim(with("done", b"a")).await.unwrap());
    let expected = [Found::Absent, outcome, Found::Other, Found::Other, Found::Other];
    let response = look_up(store, &requests, (1, 1), &[]).await;
    assert_eq!(response.found, expected);
    assert_eq!(number(schema, "SELECT count(*) FROM @.markers").await, 0);

    // Concurrent lookups share statements.
    let markers = [marker(0, 1..=2)];
    let responses = join_all((0..5).map(|n| look_up(store, &requests[n..], (1, n as u64), &markers))).await;
    responses.iter().enumerate().for_each(|(n, response)| assert_eq!(response.found, expected[n..]));
    assert_eq!(number(schema, "SELECT sequence FROM @.markers").await, 4);
    assert!(claim(store, "new").await.fence > response.fence);
}

#[tokio::test]
async fn lookup_returns_only_the_outcomes_that_a_claim_would() {
    let Some(schema) = Schema::create().await else { return };
    assert_lookup_matches_claims(&schema, &schema.store().await).await;
}

#[tokio::test]
async fn lookup_works_behind_a_pooler() {
    let Some(pooler) = Pooler::start("lookup_works_behind_a_pooler", "").await else { return };
    let Some(schema) = Schema::create().await else { return };
    let config = schema.config_at(&pooler.address).pooler(true).build().unwrap();
    assert_lookup_matches_claims(&schema, &PostgresStore::connect(config).await.unwrap()).await;
}

#[tokio::test]
async fn lookup_returns_the_latest_markers_of_other_workers_on_its_partitions() {
    let Some(schema) = Schema::create().await else { return };
    let store = schema.store().await;
    look_up(&store, &[], (1, 1), &[marker(1, 5..=6), marker(0, 0..=9)]).await;
    look_up(&store, &[], (1, 3), &[marker(0, 20..=29)]).await;
    assert_eq!(look_up(&store, &[], (1, 2), &[marker(0, 10..=19)]).await.markers, []);
    let own = [2, 0, 1].map(|partition| ([request(&partition.to_string())], [marker(partition, 0..=0)]));
    let responses = join_all(own.iter().map(|(keys, markers)| look_up(&store, keys, (2, 1), markers))).await;
    let markers: Vec<_> = responses.into_iter().map(|response| response.markers).collect();
    assert_eq!(markers, [vec![], vec![marker(0, 20..=29)], vec![marker(1, 5..=6)]]);
}

#[tokio::test]
async fn markers_of_all_but_the_last_workers_and_old_markers_are_deleted() {
    let Some(schema) = Schema::create().await else { return };
    let store = schema.store().await;
    look_up(&store, &[], (1, 1), &[marker(1, 0..=0)]).await;
    schema.advance(Duration::from_secs(31 * 86_400)).await;
    for worker in 1..=12 {
        look_up(&store, &[], (worker, 1), &[marker(0, worker.into()..=99)]).await;
    }
    let response = look_up(&schema.store().await, &[], (0, 1), &[marker(0, 0..=0), marker(1, 0..=0)]).await;
    assert_eq!(response.markers, (5..=12).map(|first| marker(0, first..=99)).collect::<Vec<_>>());
}

#[tokio::test]
async fn lookup_without_privileges_on_the_markers_fails_and_names_the_grant() {
    let Some(database) = Database::create().await else { return };
    migrate(&database.config().build().unwrap()).await.unwrap();
    let store = PostgresStore::connect(database.worker_role().await).await.unwrap();
    assert_eq!(find(&store, "new").await, Found::Absent);
    database.run("REVOKE UPDATE ON einmal.markers FROM @").await;
    let (requests, scope) = (&[request("new")], &Scope::new("scope").unwrap());
    let lookup =
        Lookup { requests, scope, worker: Token::random(), sequence: 1, markers: &[marker(0, 0..=0)] };
    let error = store.single_write().unwrap().look_up(lookup).await.unwrap_err().to_string();
    assert!(error.contains("GRANT") && error.contains("`markers`"), "{error}");
}

#[tokio::test]
async fn key_is_not_absent_near_the_key_limit_or_once_scopes_are_counted() {
    let Some(schema) = Schema::create().await else { return };
    let small = PostgresStore::connect(schema.config().max_keys(1000).build().unwrap()).await.unwrap();
    assert_eq!(find(&small, "new").await, Found::Other);
    let store = schema.store().await;
    assert_eq!(find(&store, "new").await, Found::Absent);
    commit_single_write(&store, "done").await;
    schema.run("SELECT @.recount(true)").await;
    assert_eq!(find(&store, "new").await, Found::Other);
    assert!(matches!(find(&store, "done").await, Found::Outcome(_)));
    assert_eq!(store.stats().await.unwrap().keys, 1);
}

#[tokio::test]
async fn locked_keys_are_in_progress_after_a_millisecond_each_and_other_keys_are_claimed() {
    let Some(schema) = Schema::create().await else { return };
    // Sums up how long the inserts of the locked keys are prepared to wait. A sequence survives their rollback.
    schema.run("CREATE SEQUENCE @.waited;
             CREATE FUNCTION @.add_wait() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                 PERFORM nextval('@.waited') FROM generate_series(1, extract(epoch FROM current_setting('lock_timeout')::interval) * 1000);
                 RETURN NEW;
             END $$;
             CREATE TRIGGER add_wait BEFORE INSERT ON @.records FOR EACH ROW
                 WHEN (NEW.state <> 4 AND NEW.key LIKE '%locked%') EXECUTE FUNCTION @.add_wait()").await;
    let (holder, store) = (schema.store().await, schema.store().await);
    let mut requests: Vec<_> = (0..102).map(|n| request(&format!("locked {n}"))).collect();
    let _open = begin(&holder, &requests).await;
    requests.truncate(100);
    requests.push(request("free"));
    requests.extend(
        ["first", "locked 100", "behind", "locked 101"]
            .map(|id| ClaimRequest { group: Some(0), ..request(id) }),
    );
    let responses = store.single_write().unwrap().claim_without_waiting(requests).await;
    let responses: Vec<_> = responses.into_iter().map(Result::unwrap).collect();
    use ClaimAnswer::{Acquired, Behind, InProgress};
    assert!(responses[..100].iter().all(|response| matches!(response, InProgress { .. })));
    assert!(matches!(responses[100..], [Acquired(_), Acquired(_), InProgress { .. }, Behind, Behind]));
    assert_eq!(number(&schema, "SELECT last_value FROM @.waited").await, 101);
    assert_eq!(number(&schema, "SELECT count(*) FROM @.records").await, 2);
}

#[tokio::test]
async fn renewal_above_read_committed_skips_locked_rows_and_still_refuses_stale_claims() {
    let Some(schema) = Schema::create().await else { return };
    let config = schema.config().isolation(Isolation::Serializable).build().unwrap();
    let store = PostgresStore::connect(config).await.unwrap();
    let stale = claim(&store, "locked").await;
    let lease = stale.rules.lease;
    schema.advance(lease).await;
    let (locked, free, done) =
        (claim(&store, "locked").await, claim(&store, "free").await, claim(&store, "done").await);
    let gone = Claim { key: request("gone").key, ..free.clone() };
    schema.advance(lease).await;
    let holder = schema.client().await;
    holder
        .batch_execute(&schema.sql("BEGIN; SELECT FROM @.records WHERE key LIKE '%locked' FOR UPDATE"))
        .await
        .unwrap();
    let mut writes = Vec::from([&locked, &free, &stale, &gone].map(|claim| write(claim, Transition::Renew)));
    writes.push(write(&done, Transition::Complete { result: None }));
    let responses: Vec<_> = store.settle_many(writes).await.into_iter().map(Result::unwrap).collect();
    let [taken_over, superseded] = [Refusal::TakenOver, Refusal::Superseded].map(SettleAnswer::Refused);
    assert_eq!(responses, [HELD, HELD, taken_over, superseded, COMPLETED]);
    for response in
        store.single_write().unwrap().claim_without_waiting(vec![request("locked"), request("free")]).await
    {
        assert!(matches!(response, Ok(ClaimAnswer::InProgress { .. })), "{response:?}");
    }
}

#[tokio::test]
async fn outcome_with_the_unused_flag_of_old_rows_is_found_on_every_path() {
    let Some(schema) = Schema::create().await else { return };
    let store = schema.store().await;
    let held = claim(&store, "old").await;
    store.complete(&held, Some("result".into())).await.unwrap();
    let expected = store.claim(request("old")).await.unwrap();
    assert!(matches!(expected, ClaimAnswer::Completed(_)), "{expected:?}");

    schema.run("UPDATE @.records SET flags = flags | 8").await;
    assert_eq!(store.claim(request("old")).await.unwrap(), expected);
    assert_eq!(store.claim_many(vec![request("old"), request("new")]).await.remove(0).unwrap(), expected);
    assert!(matches!(find(&store, "old").await, Found::Outcome(_)));
}

#[tokio::test]
async fn pages_are_dense_only_while_a_single_write_inbox_rarely_updates_rows() {
    let Some(schema) = Schema::create().await else { return };
    schema.run("ALTER TABLE @.records SET (autovacuum_enabled = false)").await;
    let (store, mut inserted) = (schema.store().await, 0);
    let mut fill_factor_after = async |then: &str| {
        let insert = "INSERT INTO @.records SELECT 1, 1, 1, 9e18, 9e18, 1, 1, 0, 0, 0, 1, 4, 0, 2, uuid_send(gen_random_uuid())";
        schema.run(&format!("{insert} FROM generate_series(1, 1000); {then}")).await;
        inserted += 1000;
        let counted = "SELECT pg_stat_get_tuples_inserted('@.records'::regclass)";
        until_async("the statistics", WAIT_TIMEOUT, async || number(&schema, counted).await == inserted)
            .await;
        store.purge_expired(1).await.unwrap();
        let sql = "SELECT substring(reloptions::text, 'fillfactor=(\\d+)')::int8 FROM pg_class WHERE oid = '@.records'::regclass";
        number(&schema, sql).await
    };
    assert_eq!(fill_factor_after("").await, 50);
    find(&store, "new").await;
    assert_eq!(fill_factor_after("UPDATE @.records SET until = 2").await, 50);
    assert_eq!(fill_factor_after("").await, 99);
    assert_eq!(fill_factor_after("UPDATE @.records SET until = 3").await, 50);
    assert_eq!(fill_factor_after("ALTER TABLE @.records SET (fillfactor = 70)").await, 70);
}
