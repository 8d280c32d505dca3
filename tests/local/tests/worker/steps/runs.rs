//! Tests of how steps interact with the rest of a run: its time limit, its sends and its end.

use std::sync::{Arc, OnceLock};

use super::*;

#[tokio::test]
async fn time_limit_counts_no_attempt_while_a_result_waits_for_the_store() {
    let [test, _] = fixtures();
    let settings = test.settings().policy(policy().time_limit(2 * SECOND).build().unwrap());
    let shared = test.clone();
    let handler: BoxedHandler = Box::new(move |context| charge_and_email(context, shared.clone()).boxed());
    test.store.faults().settles_down(true);
    let mut running = start(test.store.clone(), handler, settings, config(test.lanes));
    let handle = running.source.push(delivery(0, "a"));
    advance_time(&test.clock, 4 * SECOND).await;
    test.store.faults().clear();
    assert_eq!(drive(&test.clock, handle.wait()).await, Settlement::Settled);
    assert_eq!(test.state().await.1.failures, 0);
}

#[tokio::test]
async fn handler_can_send_beside_a_concurrent_step() {
    let [test, _] = fixtures();
    test.handle(|context, test| async move {
        let steps = context.steps();
        let slow = steps.run("slow", async |_| {
            test.clock.sleep(5 * SECOND).await;
            test.effect("slow").await
        });
        let fast = async {
            Ok::<_, Failure>(context.send(outbox::message(&test.step(context.steps(), "fast").await?))?)
        };
        let (slow, fast) = tokio::join!(slow, fast);
        slow?;
        fast.map(drop)
    })
    .await;
    test.assert_completed(&["fast", "slow"]);
    assert_eq!(outbox::waiting_texts(&test.store).await, ["fast #1"]);
}

#[tokio::test]
async fn no_step_starts_after_its_handler_has_ended() {
    let ([test, _], escaped) = (fixtures(), Arc::new(OnceLock::new()));
    let shared = Arc::clone(&escaped);
    test.handle(move |context, _| {
        shared.set(context.steps()).unwrap();
        std::future::ready(Ok(()))
    })
    .await;
    let failure = test.step(escaped.get().unwrap().clone(), "charge").await.unwrap_err();
    assert!(format!("{failure:?}").contains("has ended"), "{failure:?}");
    test.assert_completed(&[]);
}

#[tokio::test]
async fn ignoring_a_retry_removes_the_steps_of_earlier_attempts() {
    let [test, _] = fixtures();
    test.handle(|context, test| async move {
        if context.attempt() == 1 {
            test.step(context.steps(), "charge").await?;
        }
        fail_first_attempt(&context).and(Err(Failure::ignore()))
    })
    .await;
    assert_eq!(test.stored_steps().await, 0);
}
