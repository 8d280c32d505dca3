//! Visibility timeouts, delayed retries and message groups.

use std::sync::{Arc, Mutex};

use einmal::{Context, Failure};
use einmal_tests::running::Runs;

use crate::gateway::Gateway;
use crate::support::sleeping;
use crate::{SECOND, builder, new_queue, publish, start, until_empty};

/// Each worker has its own store, so only the extensions prevent a second run.
#[tokio::test]
async fn handler_of_three_visibility_timeouts_runs_once_with_two_workers() {
    let case = async |fifo, count| {
        let Some(queue) = new_queue(fifo).await else { return };
        queue.set("VisibilityTimeout", "5").await;
        publish(&queue, 0..count).await;
        let (gateway, runs) = (Gateway::start(&queue).await, Runs::default());
        let worker =
            || start(builder(&gateway.endpoint, &queue).concurrency(count), sleeping(15 * SECOND, &runs));
        let (first, second) = (worker(), worker());
        until_empty(&queue).await;
        tokio::try_join!(first.stop(), second.stop()).unwrap();
        assert_eq!((runs.once().unwrap().len(), gateway.delivered()), (count, count));
        assert_eq!(gateway.requests("Receive")[0]["VisibilityTimeout"], 5);
    };
    tokio::join!(case(false, 25), case(true, 3));
}

#[tokio::test]
async fn delay_of_a_retry_stays_below_twelve_hours() {
    let Some(queue) = new_queue(false).await else { return };
    publish(&queue, 0..1).await;
    let gateway = Gateway::start(&queue).await;
    let backoff = einmal::Backoff { initial: 86_400 * SECOND, max: 86_400 * SECOND, factor: 1.0 };
    let policy = einmal::Policy::builder().backoff(backoff).build().unwrap();
    let handler = async |_: Context| Err::<(), _>(Failure::retry_after(80_000 * SECOND));
    let running = start(builder(&gateway.endpoint, &queue).policy(policy), handler);
    running.until("the requeue", || Ok(!gateway.entries("Change").is_empty())).await.unwrap();
    running.stop().await.unwrap();
    let delay = gateway.entries("Change")[0]["VisibilityTimeout"].as_u64().unwrap();
    assert!((40_000..43_200).contains(&delay), "{delay}");
    assert_eq!((queue.take().await.len(), queue.count().await), (0, 1));
}

#[tokio::test]
async fn message_groups_stay_in_order_across_retries_and_workers() {
    let Some(queue) = new_queue(true).await else { return };
    publish(&queue, 0..90).await;
    let done = Arc::new(Mutex::new(Vec::new()));
    let [first, second] = [Arc::clone(&done), Arc::clone(&done)].map(|done| {
        start(builder(&queue.endpoint, &queue), move |context: Context| {
            let number: usize = context.json().unwrap();
            let fails = number.is_multiple_of(20) && context.attempt() == 1;
            done.lock().unwrap().extend((!fails).then_some(number));
            std::future::ready(if fails { Err(Failure::retry_after(SECOND / 10)) } else { Ok(()) })
        })
    });
    until_empty(&queue).await;
    tokio::try_join!(first.stop(), second.stop()).unwrap();
    let mut done = done.lock().unwrap();
    done.sort_by_key(|number| number % 3);
    assert_eq!(*done, Vec::from_iter((0..3).flat_map(|group| (group..90).step_by(3))));
}
