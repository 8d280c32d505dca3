//! Tests that a step which can't be run or replayed safely gives a clear error, and repeats no effect.

use async_trait::async_trait;
use einmal::{Position, Reply, TxHandler};
use einmal_test_support::database;

use super::*;
use crate::common::inbox::MemoryInbox;

impl Fixture {
    fn expire_record(&self) {
        self.clock.advance(2 * policy().build().unwrap().rules().retention);
    }
}

#[tokio::test]
async fn reused_name_parks_the_message() {
    for test in fixtures() {
        test.handle(|context, test| async move {
            test.step(context.steps(), "charge").await?;
            // A handler that drops the error hides nothing.
            let _ = test.step(context.steps(), "charge").await;
            test.step(context.steps(), "email").await.map(drop).map_err(|_| Failure::retry("a cause"))
        })
        .await;
        test.assert_parked(&["charge", "already used"], &["charge"]);
    }
}

#[tokio::test]
async fn name_of_a_running_step_cannot_be_reused() {
    let [test, _] = fixtures();
    test.gates.close("charge");
    test.handle(|context, test| async move {
        tokio::try_join!(test.step(context.steps(), "charge"), test.step(context.steps(), "charge")).map(drop)
    })
    .await;
    test.assert_parked(&["charge", "already used"], &["charge"]);
}

#[tokio::test]
async fn result_of_another_type_parks_the_message_without_showing_it() {
    let [test, _] = fixtures();
    test.handle(|context, test| async move {
        if context.attempt() == 1 {
            test.step(context.steps(), "charge").await?;
        } else {
            context.steps().run("charge", async |_| test.effect("charge").await.map(|_| 7)).await?;
        }
        fail_first_attempt(&context)
    })
    .await;
    test.assert_parked(&["charge", "can't be decoded"], &["charge"]);
    let dead_letter = &test.dead_letters.published()[0];
    let shown = format!("{:?} {:?}", dead_letter.reason.detail(), dead_letter.last_error);
    assert!(!shown.contains("#1"), "{shown}");
}

#[tokio::test]
async fn oversized_result_parks_every_attempt_without_repeating_the_effect() {
    let [test, _] = fixtures();
    for dead_letters in 1..=2 {
        test.handle(|context, test| async move {
            context
                .steps()
                .run("charge", async |_| test.effect("charge").await.map(|_| "x".repeat(300_000)))
                .await?;
            Ok(())
        })
        .await;
        test.assert_parked(&["charge", "too large"], &["charge"]);
        assert_eq!(test.dead_letters.published().len(), dead_letters);
        test.expire_record();
    }
}

#[tokio::test]
async fn step_beyond_the_limit_does_not_run() {
    let [test, _] = fixtures();
    test.handle(|context, test| async move {
        for number in 0..=1000 {
            context.steps().run(&number.to_string(), |_| test.effect("charge")).await?;
        }
        Ok(())
    })
    .await;
    test.assert_parked(&["steps"], &["charge"; 1000]);
}

#[tokio::test]
async fn different_content_never_gets_the_stored_results() {
    for test in fixtures() {
        test.handle(|context, test| async move {
            test.step(context.steps(), "charge").await.and(Err(Failure::reject("a reason")))
        })
        .await;
        let other = Delivery::new(Position::in_log("topic", 0, 1), Some("another amount".into()));
        let other = other.with_headers(vec![header("message-id", "a")]);
        test.deliver(test.start(charge_and_email), other.clone()).await;
        assert_eq!(test.dead_letters.published()[1].reason.code(), "conflict");
        test.expire_record();
        test.deliver(test.start(charge_and_email), other).await;
        test.assert_parked(&["different content"], &["charge"]);
        test.expire_record();
        test.handle(charge_and_email).await;
        assert_eq!(test.journal.lines(), ["charge", "email", "charge #1"]);
    }
}

#[tokio::test]
async fn send_or_hook_inside_a_step_is_refused() {
    for action in ["send", "send from a task", "hook"] {
        for test in fixtures() {
            test.handle(move |context, _| async move {
                let (sender, message) = (context.sender()?, outbox::message("receipt"));
                let email = async {
                    match action {
                        "send" => assert!(context.send(message).is_err()),
                        "hook" => context.after_completion(async {}),
                        _ => assert!(tokio::spawn(async move { sender.send(message) }).await?.is_err()),
                    }
                    Ok::<_, Failure>(())
                };
                context.steps().run("email", |_| email).await?;
                fail_first_attempt(&context)
            })
            .await;
            test.assert_parked(&["while a step"], &[]);
        }
    }
}

#[tokio::test]
async fn send_and_hook_after_a_skipped_step_take_effect_once() {
    for test in fixtures() {
        test.handle(|context, test| async move {
            let charge = test.step(context.steps(), "charge").await?;
            context.send(outbox::message(&charge))?;
            context.after_completion(async move { test.journal.append("hook") });
            fail_first_attempt(&context)
        })
        .await;
        test.assert_completed(&["charge", "hook"]);
        assert_eq!(outbox::waiting_texts(&test.store).await, ["charge #1"]);
    }
}

#[async_trait]
impl TxHandler<MemoryInbox> for Fixture {
    async fn handle(&self, context: Context, tx: &mut Vec<String>) -> Result<Reply, Failure> {
        context.steps().run("insert", async |_| self.effect("insert").await.map(|row| tx.push(row))).await?;
        Ok(Reply::none())
    }
}

#[tokio::test]
async fn step_inside_a_transaction_is_refused() {
    for test in fixtures() {
        let idempotent = Idempotent::in_tx(
            MemoryInbox::new(&test.clock),
            test.clone(),
            settings(&test.clock, &test.dead_letters),
        );
        let worker = einmal::worker::Worker::new(&idempotent.unwrap(), config(test.lanes)).unwrap();
        test.deliver(run(worker), delivery(0, "a")).await;
        test.assert_parked(&["insert", "transaction"], &[]);
    }
}

#[tokio::test]
async fn store_without_steps_fails_before_the_effect() {
    let [test, _] = fixtures();
    let store = database::Database::new(test.clock.shared(), test.store.inner().clone())
        .connect(std::sync::Arc::new(database::Direct));
    let shared = test.clone();
    let handler = move |context| charge_and_email(context, shared.clone());
    test.deliver(start(store, handler, test.settings(), config(test.lanes)), delivery(0, "a")).await;
    let error = test.dead_letters.published().remove(0).last_error.unwrap();
    assert!(error.contains("does not support steps") && test.journal.lines().is_empty(), "{error}");
}

#[tokio::test]
async fn refused_send_parks_a_handler_that_drops_the_error_or_panics() {
    for panics in [false, true] {
        let [test, _] = fixtures();
        test.handle(move |context, _| async move {
            let email = async { Ok::<_, Failure>(context.send(outbox::message("receipt")).is_ok()) };
            let result = context.steps().run("email", |_| email).await;
            assert!(result.is_ok() || !panics, "the handler panics");
            Ok(())
        })
        .await;
        test.assert_parked(&["while a step"], &[]);
    }
}

#[tokio::test]
async fn no_step_starts_after_four_mebibytes_of_results() {
    let [test, _] = fixtures();
    test.handle(|context, test| async move {
        for number in 0..17 {
            // With its quotes, this is the largest result that is allowed.
            let charge = test.effect("charge").map(|result| result.map(|_| "x".repeat((256 << 10) - 2)));
            context.steps().run(&number.to_string(), |_| charge).await?;
        }
        Ok(())
    })
    .await;
    test.assert_parked(&["4 MiB"], &["charge"; 16]);
}

#[tokio::test]
async fn invalid_name_parks_the_message_before_the_effect() {
    for (part, count) in [("", 1), ("a\0b", 1), ("a\n", 1), ("ä", 128)] {
        let [test, _] = fixtures();
        test.handle(move |context, test| async move {
            context.steps().run(&"x".repeat(255), |_| test.effect("longest")).await?;
            test.step(context.steps(), &part.repeat(count)).await.map(drop)
        })
        .await;
        test.assert_parked(&["1 to 255 bytes"], &["longest"]);
    }
}

#[tokio::test]
async fn result_that_would_lose_a_some_parks_the_message() {
    async fn run<T: Serialize + serde::de::DeserializeOwned + Copy + Send + Sync + 'static>(
        value: T,
    ) -> Fixture {
        let [test, _] = fixtures();
        test.handle(move |context, _| async move {
            context.steps().run("find", |_| std::future::ready(Ok::<_, Failure>(value))).await?;
            Ok(())
        })
        .await;
        test
    }
    for test in [run(Some(())).await, run((1, [Some(None::<u8>)])).await, run(Some(f64::NAN)).await] {
        test.assert_parked(&["find", "turns into `None`"], &[]);
    }
    run((None::<()>, Some([()]), Some(Some(true)))).await.assert_completed(&[]);
}
