//! Extractors and results of plain handlers.

use std::collections::BTreeMap;

use einmal::{Disposition, Idempotent, MemoryStore, Scope, Settings, Settled};
use einmal_app::testing::{Harness, Outcome};
use einmal_app::{
    Attempt, Bytes, CancellationToken, Context, Failure, FromContext, Headers, Json, Message, MessageId,
    Sender, State, handler,
};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::common::{dead_letter, delivery};

#[tokio::test]
async fn extractors_receive_the_message_and_only_the_successful_attempt_sends() {
    #[allow(clippy::too_many_arguments, reason = "the maximum is under test")]
    async fn all(
        Json(cents): Json<i64>,
        raw: Bytes,
        State(fee): State<i64>,
        id: MessageId,
        headers: Headers,
        Attempt(attempt): Attempt,
        out: Sender,
        context: Context,
    ) -> anyhow::Result<()> {
        let seen = format!("{} {raw:?} {} {:?} {attempt}", cents - fee, id.as_str(), headers.get("Tenant"));
        out.send(Message::to("out").json(&seen)?)?;
        context.send(Message::to("out").json("second")?)?;
        anyhow::ensure!(attempt > 1, "not yet");
        Ok(())
    }
    let test = Harness::new(handler(all).with_state(30)).destination("out");
    let message = delivery("p1", "100", &[("tenant", "old"), ("tenant", "new")]);
    for expected in [Outcome::Retry, Outcome::Handled, Outcome::Duplicate] {
        assert_eq!(test.process(&message).await, expected);
    }
    assert_eq!(test.sent::<String>("out").await, [r#"70 b"100" p1 Some("new") 2"#, "second"]);
}

#[tokio::test]
async fn custom_extractor_reads_the_state_and_can_reject() {
    struct Allowed;
    impl FromContext<&'static str> for Allowed {
        fn from_context(context: &Context, allowed: &&'static str) -> Result<Self, Failure> {
            (context.key().id().as_str() == *allowed)
                .then_some(Self)
                .ok_or_else(|| Failure::reject("forbidden"))
        }
    }
    let test = Harness::new(handler(|_: Allowed| async {}).with_state("a"));
    assert_eq!(test.deliver("a", &1).await, Outcome::Handled);
    assert_eq!(test.deliver("b", &1).await, Outcome::DeadLettered);
}

#[tokio::test]
async fn function_is_a_core_handler_and_its_json_result_is_stored() {
    let double = handler(|Json(n): Json<u8>| async move { anyhow::Ok(Json([n, n])) });
    let settings = Settings::new(Scope::new("test").unwrap());
    let idempotent = Idempotent::new(MemoryStore::default(), double, settings).unwrap();
    let done = idempotent.process(&delivery("a", "4", &[]), &CancellationToken::new()).await;
    assert!(matches!(done, Disposition::Settle(Settled::Ran { result: Some(result) }) if result == "[4,4]"));
}

pub(crate) async fn rejection<T: DeserializeOwned + Send + 'static>(payload: &str) -> String {
    let test = Harness::new(handler(|_: Json<T>| async {}));
    assert_eq!(test.process(&delivery("a", payload, &[])).await, Outcome::DeadLettered);
    dead_letter(&test).0
}

#[tokio::test]
#[allow(dead_code, reason = "the types are only deserialized")]
async fn undecodable_payload_is_dead_lettered_with_the_path_but_no_content() {
    #[derive(Deserialize)]
    struct Item {
        cents: i64,
    }
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Order {
        items: Option<Vec<Item>>,
        owners: Option<BTreeMap<String, Item>>,
        accounts: Option<BTreeMap<u32, Item>>,
        first: Option<Item>,
    }
    for (payload, end) in [
        (r#"{"items":[{"x":"]\",{","cents":1},{"cents":"secret"}]}"#, "in `items[1].cents`"),
        ("{\n \"items\": [\n  {\"cents\": 1.5}\n ]\n}", "in `items[0].cents`"),
        (r#"{"items":[{"cents":1},{}]}"#, "in `items[1]`"),
        (r#"{"first":{"cents":{"secret":1}}}"#, "in `first.cents`"),
        (r#"{"first":{"cents":["secret"]}}"#, "in `first.cents`"),
        (r#"{"owners":{"secret":{"cents":null}}}"#, "in `owners.*.cents`"),
        (r#"{"accounts":{"4711":{"cents":true}}}"#, "in `accounts.*.cents`"),
        (r#"{"secret":1}"#, "in `*`"),
    ] {
        let reason = rejection::<Order>(payload).await;
        assert!(reason.ends_with(end) && !reason.contains("secret"), "{payload}: {reason}");
    }
}

#[tokio::test]
async fn json_and_state_of_axum_work_in_single_and_batch_handlers() {
    use einmal_app::axum::extract::{Json, State};

    async fn add(State(fee): State<u8>, Json(cents): Json<u8>) -> anyhow::Result<Json<u8>> {
        Ok(Json(cents + fee))
    }
    let settings = Settings::new(Scope::new("test").unwrap());
    let idempotent = Idempotent::new(MemoryStore::default(), handler(add).with_state(3), settings).unwrap();
    let done = idempotent.process(&delivery("a", "4", &[]), &CancellationToken::new()).await;
    assert!(matches!(done, Disposition::Settle(Settled::Ran { result: Some(result) }) if result == "7"));

    let test = Harness::new(handler(|_: Vec<Json<u8>>, _: State<u8>| async {}).with_state(3));
    assert_eq!(test.deliver("a", &4).await, Outcome::Handled);
    assert_eq!(test.deliver("b", "four").await, Outcome::DeadLettered);
}
