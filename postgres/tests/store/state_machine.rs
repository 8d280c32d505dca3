//! Tests that the SQL functions behave exactly like the state machine in `einmal::claim::state`, mainly by running
//! the same generated sequences of calls on both.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use einmal::claim::{
    Claim, ClaimAnswer, ClaimRequest, Fence, Record, Refusal, SettleAnswer, SettleRequest, Standing, Token,
    Transition, state,
};
use einmal::store::queue::EntryId;
use einmal::{DedupStore, DedupStoreExt, Fingerprint, Timestamp, TransactionalStore, TxAnswer};
use einmal_postgres::PostgresStore;
use einmal_test_support::sequences;
use sequences::{MAX_RESULT, START, Server as _, rules};

struct Server<S = PostgresStore> {
    store: PostgresStore,
    /// The store whose transactions complete claims.
    inbox: S,
    client: tokio_postgres::Client,
    set_clock: String,
    /// The highest fencing token of a deleted record.
    floor: AtomicU64,
}

impl<S: TransactionalStore> sequences::Server for Server<S> {
    type Store = PostgresStore;

    fn store(&self) -> &PostgresStore {
        &self.store
    }

    async fn set_clock(&self, now: Timestamp) {
        self.client.batch_execute(&format!("{} {}", self.set_clock, now.as_micros())).await.unwrap();
        // Each case sets the clock back. A worker's purge, which runs every second, would notice that.
        if now.as_micros() == START {
            assert_eq!(self.store.purge_expired(1).await.unwrap().removed, 0);
        }
    }

    fn next_fence(&self, now: Timestamp) -> Fence {
        Fence::new(now.as_micros().max(self.floor.load(Ordering::Relaxed) + 1))
    }

    fn removed(&self, record: Record, _: Timestamp) -> Option<Record> {
        self.floor.fetch_max(record.fence.get(), Ordering::Relaxed);
        None
    }

    /// Claims the key as that of a queue entry.
    async fn claim_by_alternate_path(&self, request: ClaimRequest) -> ClaimAnswer {
        let entry = EntryId::from_bytes([0; 16]);
        self.store.__private_claim_entries(&[request], &[entry]).await.unwrap().remove(0).unwrap().0
    }

    /// Completes the claim through an inbox transaction.
    async fn complete_by_alternate_path(&self, claim: &Claim, result: Option<Bytes>) -> SettleAnswer {
        match self.inbox.commit(self.inbox.begin(claim).await.unwrap(), claim, result).await.unwrap() {
            TxAnswer::Settled(response) => response,
            TxAnswer::Conflict => panic!("unexpected conflict in a transaction that read nothing"),
        }
    }
}

/// Creates a store whose server-side clock is frozen.
async fn server() -> Option<(crate::common::Schema, Server)> {
    let schema = crate::common::Schema::create().await?;
    let frozen = "CREATE OR REPLACE FUNCTION @.now() RETURNS bigint LANGUAGE sql VOLATILE AS
        'SELECT micros FROM @.ahead'";
    schema.run(frozen).await;
    let store = PostgresStore::connect(schema.config().max_value(MAX_RESULT).build().unwrap()).await.unwrap();
    let set_clock = schema.sql("UPDATE @.ahead SET micros =");
    let server =
        Server { inbox: store.clone(), store, client: schema.client().await, set_clock, floor: 0.into() };
    server.set_clock(Timestamp::from_micros(START)).await;
    Some((schema, server))
}

#[test]
fn sql_functions_match_the_core_state_machine() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let Some((_schema, server)) = runtime.block_on(server()) else { return };
    sequences::check(&runtime, &server);

    // An inbox on the user's pool has a function of its own.
    #[cfg(feature = "sqlx-0_8")]
    {
        let _context = runtime.enter();
        let pool = runtime.block_on(sqlx::PgPool::connect(_schema.address())).unwrap();
        let Server { store, client, set_clock, floor, .. } = server;
        let inbox = runtime.block_on(einmal_postgres::Inbox::new(store.clone(), pool)).unwrap();
        sequences::check(&runtime, &Server { store, inbox, client, set_clock, floor });
    }
}

/// A batch of only new keys, or only completions, is one statement. It must store the same records as single calls.
#[tokio::test]
async fn bulk_statements_match_the_core_state_machine() {
    let Some((_schema, server)) = server().await else { return };
    let now = Timestamp::from_micros(START);
    let results = [None, Some(""), Some("ok"), Some("too long")];
    // In the second batch, one completion has the wrong token. The other completions must still be applied.
    for has_wrong_token in [false, true] {
        let claim = |n: usize| ClaimRequest {
            fingerprint: (n > 0).then(|| Fingerprint::raw(Some(b"x"))),
            started: n != 1,
            rules: rules(if has_wrong_token { 0 } else { u8::try_from(n % 3).unwrap() }),
            ..crate::common::request(&format!("{has_wrong_token} {n}"))
        };
        let requests: Vec<ClaimRequest> = (0..results.len()).map(claim).collect();
        let mut records = vec![None; results.len()];
        let mut settles = Vec::new();
        let responses = server.store.claim_many(requests.clone()).await;
        for (n, (response, request)) in responses.into_iter().zip(&requests).enumerate() {
            let (change, expected) = state::claim(None, request, now, Fence::new(now.as_micros()));
            change.apply_to(&mut records[n]);
            assert_eq!(response.unwrap(), expected);
            assert_eq!(server.store.get(&request.key).await.unwrap(), records[n]);
            let ClaimAnswer::Acquired(mut claim) = expected else { panic!() };
            if has_wrong_token && n == 2 {
                claim.token = Token::random();
            }
            let result = results[n].map(|text| Bytes::from_static(text.as_bytes()));
            settles.push(SettleRequest { claim, verb: Transition::Complete { result }, group: None });
        }
        let responses = server.store.settle_many(settles.clone()).await;
        for (n, (response, settle)) in responses.into_iter().zip(&settles).enumerate() {
            let (change, expected) =
                state::settle(records[n].as_ref(), &settle.claim, &settle.verb, now, MAX_RESULT);
            change.apply_to(&mut records[n]);
            assert_eq!(response.unwrap(), expected);
            assert_eq!(server.store.get(&settle.claim.key).await.unwrap(), records[n]);
        }
        let stats = server.store.stats().await.unwrap();
        assert_eq!(stats.keys, if has_wrong_token { 8 } else { 4 });
    }
}

/// Resending a claim request after its claim has ended creates a new claim with the same token. Only the fencing
/// token distinguishes them.
#[tokio::test]
async fn released_claim_cannot_complete_a_new_claim_with_the_same_token() {
    let Some((_schema, server)) = server().await else { return };
    let (store, request) = (&server.store, crate::common::request("m"));
    let claim = async || match store.claim(request.clone()).await.unwrap() {
        ClaimAnswer::Acquired(claim) => claim,
        other => panic!("{other:?}"),
    };
    let old = claim().await;
    store.settle(&old, Transition::Release { delay: Duration::ZERO }).await.unwrap();
    let new = claim().await;
    assert_eq!(old.token, new.token);
    assert_eq!(store.complete(&old, None).await.unwrap(), SettleAnswer::Refused(Refusal::TakenOver));
    assert_eq!(store.complete(&new, None).await.unwrap(), SettleAnswer::Applied(Standing::Completed));
}
