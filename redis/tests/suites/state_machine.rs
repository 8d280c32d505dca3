//! Tests that the Lua scripts behave exactly like the state machine in `einmal::claim::state`.

use bytes::Bytes;
use einmal::claim::{
    Claim, ClaimAnswer, Fence, Record, Refusal, SettleAnswer, SettleRequest, Standing, Transition,
};
use einmal::store::queue::{QueueChanges, QueueStore};
use einmal::{DedupStore, DedupStoreExt, Timestamp};
use einmal_redis::RedisStore;
use einmal_services::redis::Flavour;
use einmal_test_support::sequences;
use sequences::{MAX_RESULT, START};

use crate::common::{Node, key, request};

struct FrozenServer(Node, RedisStore);

/// Formats `now` for libfaketime. `START` is 2096-10-02 07:06:40, and no generated sequence of calls runs past
/// midnight.
fn date(now: Timestamp) -> String {
    let seconds = (now.as_micros() - START) / 1_000_000 + 7 * 3600 + 6 * 60 + 40;
    format!("2096-10-02 {:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60)
}

impl sequences::Server for FrozenServer {
    type Store = RedisStore;

    fn store(&self) -> &RedisStore {
        &self.1
    }

    async fn set_clock(&self, now: Timestamp) {
        self.0.set_clock(&date(now));
    }

    fn next_fence(&self, now: Timestamp) -> Fence {
        Fence::new(now.as_micros())
    }

    fn removed(&self, record: Record, now: Timestamp) -> Option<Record> {
        let gone = Record {
            phase: einmal::claim::Phase::Released { not_before: now },
            expires_at: Timestamp::MIN,
            ..record
        };
        (gone.fence >= self.next_fence(now)).then_some(gone)
    }

    /// Completes the claim through the script for handlers that send messages.
    async fn complete_by_alternate_path(&self, claim: &Claim, result: Option<Bytes>) -> SettleAnswer {
        let request =
            SettleRequest { claim: claim.clone(), verb: Transition::Complete { result }, group: None };
        self.1.settle_with(vec![(request, QueueChanges::default())]).await.remove(0).unwrap()
    }
}

/// This does not run on Valkey, whose clock cannot be frozen.
#[test]
fn lua_scripts_match_the_core_state_machine() {
    let frozen = Flavour::Redis
        .program_or_skip()
        .and_then(|program| Node::with_fake_clock(&program, &date(Timestamp::from_micros(START))));
    let (Some(node), runtime) = (frozen, tokio::runtime::Runtime::new().unwrap()) else { return };
    let store =
        runtime.block_on(RedisStore::connect(node.config().max_value(MAX_RESULT).build().unwrap())).unwrap();
    sequences::check(&runtime, &FrozenServer(node, store));
}

#[tokio::test]
async fn fencing_tokens_are_exact_beyond_double_precision_and_increase_after_forget() {
    let Some(program) = Flavour::Redis.program_or_skip() else { return };
    let node = Node::start(&program, &[]);
    let store = node.store().await;
    let claim = async |id| match store.claim(request(id)).await.unwrap() {
        ClaimAnswer::Acquired(claim) => claim,
        other => panic!("{other:?}"),
    };
    for (id, high) in [("a", 1_u64 << 53), ("b", (1 << 60) + u64::from(u32::MAX) - 1)] {
        DedupStoreExt::release(&store, &claim(id).await, std::time::Duration::ZERO).await.unwrap();
        // In the long record format, the fencing token is at offset 34.
        node.run::<()>(
            redis::cmd("SETRANGE").arg(format!("{{einmal}}:1:s:{id}")).arg(34).arg(&high.to_be_bytes()[..]),
        )
        .await;
        let first = claim(id).await;
        DedupStoreExt::release(&store, &first, std::time::Duration::ZERO).await.unwrap();
        let second = claim(id).await;
        assert_eq!([first.fence.get(), second.fence.get()], [high + 1, high + 2]);
        let stale = Claim { fence: first.fence, ..second.clone() };
        assert_eq!(store.complete(&stale, None).await.unwrap(), SettleAnswer::Refused(Refusal::TakenOver));
        assert_eq!(store.complete(&second, None).await.unwrap(), SettleAnswer::Applied(Standing::Completed));
        store.forget(&key(id)).await.unwrap();
        assert_eq!((store.get(&key(id)).await.unwrap(), claim(id).await.fence.get()), (None, high + 3));
    }
}
