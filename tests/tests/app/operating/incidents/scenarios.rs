//! The rows of the table. Each scenario ends when the cause of its incident is gone, and returns its count of messages.

use std::collections::BTreeSet;
use std::time::Duration;

use einmal_services::short_or_long;

use super::Cell;
use super::checks::{
    DEAD_LETTER, KEYS, TIME_LIMIT, assert_dead_letter_is_the_only_error, assert_done, assert_ready,
    assert_reported, has_started, publish, rows,
};
use crate::operating::application::ERROR;
use crate::operating::application::Handling::{Block, Fail, Hang, Reject, Succeed};
use crate::operating::deployment::{Deployment, MINUTE, SECOND, ada};
use crate::operating::sources::Source;

/// Returns the messages below `count` that need not wait for the first `bad` ones.
fn unaffected(count: usize, bad: usize, waits_by_key: bool) -> impl Iterator<Item = usize> {
    (bad..count).filter(move |number| !waits_by_key || number % KEYS >= bad)
}

/// Lets an incident last. Eleven minutes exceed the longest retry delay, and every time limit of a worker.
async fn let_it_last(shop: &Deployment) {
    shop.pass(if shop.source.has_server() { short_or_long(60, 660) } else { 660 }).await;
}

pub(super) async fn duplicates_and_kills(shop: &mut Deployment, _: Cell) -> usize {
    publish(shop, (0..20).flat_map(|number| [number; 2])).await;
    assert_done(shop, 0..20).await;
    assert_eq!(shop.runs().len(), 20);

    // The first kill comes between a write and its commit.
    shop.set_for(20, Hang);
    publish(shop, 20..30).await;
    shop.soon("the handler", async || has_started(shop, 20)).await;
    shop.kill();
    shop.set(Succeed);
    shop.deploy().await;

    // The second comes between a commit and its acknowledgement.
    shop.connection.withhold_responses();
    publish(shop, 30..40).await;
    shop.within(2 * MINUTE, "a commit", async || shop.connection.withheld_responses() > 0).await;
    shop.kill();
    shop.deploy().await;

    // The last message is new, so its row shows that the duplicates have arrived.
    publish(shop, 0..41).await;
    41
}

pub(super) async fn service_fails_for_an_hour(shop: &mut Deployment, cell: Cell) -> usize {
    let rounds = short_or_long(2, 6);
    let mut count = 0;
    shop.set(Fail);
    for _ in 0..rounds {
        publish(shop, count..count + 2 * KEYS).await;
        count += 2 * KEYS;
        let are_waiting = async || match cell {
            Cell::Store => shop.stored().await >= count && shop.unsettled().await == 0,
            _ => has_started(shop, count - 1) && shop.unsettled().await == count,
        };
        shop.soon("the messages to wait", are_waiting).await;
        assert_reported(shop, 1, ERROR).await;
        shop.pass(3600 / rounds).await;
    }
    assert_reported(shop, 0, ERROR).await;
    assert_ready(shop).await;
    assert!(shop.dead_letters().await.is_empty());
    assert_done(shop, []).await;
    shop.set(Succeed);
    count
}

async fn poison_messages(shop: &mut Deployment, cell: Cell, bad: usize) -> usize {
    (0..bad).for_each(|number| shop.set_for(number, Fail));
    publish(shop, 0..30).await;
    assert_done(shop, unaffected(30, bad, cell == Cell::Key)).await;
    assert_reported(shop, 1, ERROR).await;

    let_it_last(shop).await;
    publish(shop, 30..40).await;
    assert_done(shop, unaffected(40, bad, cell == Cell::Key)).await;
    assert_ready(shop).await;
    assert!(shop.dead_letters().await.is_empty());

    // Deploying the fix retries the messages, whatever their delay is.
    shop.stop().await;
    shop.set(Succeed);
    shop.deploy().await;
    shop.within(30 * SECOND, "the retries", async || rows(shop).len() >= 40).await;
    40
}

pub(super) async fn one_poison_message(shop: &mut Deployment, cell: Cell) -> usize {
    poison_messages(shop, cell, 1).await
}

pub(super) async fn three_poison_messages(shop: &mut Deployment, cell: Cell) -> usize {
    poison_messages(shop, cell, 3).await
}

/// Skips time while no process runs, which costs nothing.
async fn restart_after(shop: &mut Deployment, downtime: Duration) {
    shop.stop().await;
    shop.clock.skip(downtime).await;
    shop.deploy().await;
}

/// The deadline is 18 hours.
pub(super) async fn poison_message_for_a_day(shop: &mut Deployment, cell: Cell) -> usize {
    let attempts =
        |shop: &Deployment| shop.runs().iter().filter(|item| **item == DEAD_LETTER.to_string()).count();
    shop.set_for(DEAD_LETTER, Fail);
    publish(shop, 0..20).await;
    shop.soon("the handler", async || has_started(shop, DEAD_LETTER)).await;
    shop.within(2 * MINUTE, "five attempts", async || attempts(shop) >= 5).await;

    let before = attempts(shop);
    restart_after(shop, Duration::from_hours(17)).await;
    shop.within(MINUTE, "more attempts", async || attempts(shop) > before).await;
    assert_reported(shop, 1, ERROR).await;
    assert!(shop.dead_letters().await.is_empty());

    restart_after(shop, Duration::from_hours(1)).await;
    if cell == Cell::Store {
        shop.within(MINUTE, "the dead letter", async || shop.dead_letters().await.len() == 1).await;
    }
    let is_held = |number: usize| shop.source.asks_for_order() && number % KEYS == DEAD_LETTER;
    assert_done(shop, (0..20).filter(|number| *number != DEAD_LETTER && !is_held(*number))).await;
    match cell {
        Cell::Store => assert_eq!(shop.redrive(None).await, [1, 0, 0]),
        _ => shop.set(Succeed),
    }
    20
}

/// Nobody restarts the process, so only a time limit ends the attempt.
pub(super) async fn hanging_message(shop: &mut Deployment, cell: Cell) -> usize {
    shop.set_for(0, Hang);
    publish(shop, 0..30).await;
    shop.soon("the handler", async || has_started(shop, 0)).await;
    if cell == Cell::Loop {
        shop.pass(49).await;
        assert_done(shop, []).await;
    }
    let waits_by_key = cell == Cell::Key || (cell == Cell::Loop && shop.source.orders_by_key());
    assert_done(shop, unaffected(30, 1, waits_by_key)).await;
    // Health reports the attempt when it has failed, after five minutes. Without a worker, it reports the third.
    let minutes = if shop.source == Source::Wait { 18 } else { 6 };
    assert_reported(shop, minutes, if cell == Cell::Own { "has been running" } else { TIME_LIMIT }).await;
    shop.set(Succeed);
    30
}

pub(super) async fn database_outage(shop: &mut Deployment, _: Cell) -> usize {
    shop.set_for(10, Block);
    publish(shop, 0..11).await;
    assert_done(shop, 0..10).await;
    shop.soon("the handler", async || has_started(shop, 10)).await;

    // One commit fails, and the later messages arrive during the outage.
    shop.connection.set_unavailable(true);
    shop.set(Succeed);
    publish(shop, 11..30).await;
    assert_reported(shop, 1, "unavailable").await;
    let_it_last(shop).await;
    assert_reported(shop, 0, "unavailable").await;
    assert_done(shop, 0..10).await;
    // RabbitMQ does not count the messages that it has delivered.
    assert!(shop.source == Source::RabbitMq || shop.unsettled().await >= 19);
    shop.connection.set_unavailable(false);
    30
}

pub(super) async fn pause_and_resume(shop: &mut Deployment, cell: Cell) -> usize {
    publish(shop, 0..10).await;
    assert_done(shop, 0..10).await;
    shop.operator.pause(&shop.scope(), &ada()).await.unwrap();
    if cell == Cell::Runs {
        let scope = shop.scope();
        let is_told = async || {
            let status = shop.operator.worker_status().await.unwrap();
            einmal::__private::ignoring_pause(&status, &scope).count() == 1
        };
        shop.soon("the report of the part that continues", is_told).await;
        publish(shop, 10..30).await;
        assert_done(shop, 0..30).await;
    } else {
        assert_reported(shop, 1, "paused").await;
        publish(shop, 10..30).await;
        let_it_last(shop).await;
        assert_reported(shop, 0, "paused").await;
        assert_done(shop, 0..10).await;

        // The pause is in the store, so it outlasts the process.
        shop.deploy().await;
        assert_reported(shop, 1, "paused").await;
        shop.pass(10).await;
        assert_eq!(shop.runs().len(), 10);
    }
    assert_ready(shop).await;
    shop.operator.resume(&shop.scope(), &ada()).await.unwrap();
    30
}

pub(super) async fn shutdown_under_load(shop: &mut Deployment, _: Cell) -> usize {
    let count = short_or_long(120, 900);
    publish(shop, 0..20).await;
    assert_done(shop, 0..20).await;
    shop.set(Block);
    publish(shop, 20..count).await;
    shop.soon("running handlers", async || shop.runs().len() > 20).await;

    shop.process().signal();
    tokio::time::sleep(SECOND / 10).await;
    shop.set(Succeed);
    shop.stop().await;
    assert_eq!(rows(shop).len(), shop.runs().len(), "every handler that has started must commit");

    shop.deploy().await;
    shop.within(MINUTE, "the other messages", async || rows(shop).len() >= count).await;
    assert_eq!(shop.runs().len(), count, "no handler must run twice");
    count
}

/// One message fails with a plain error, and another with a permanent one.
pub(super) async fn error_is_found_and_fixed(shop: &mut Deployment, cell: Cell) -> usize {
    shop.set_for(0, Fail);
    // A route has no permanent errors.
    shop.set_for(DEAD_LETTER, if shop.source == Source::Route { Fail } else { Reject });
    publish(shop, 0..10).await;
    assert_done(shop, 2..10).await;
    assert_reported(shop, 1, ERROR).await;
    if cell == Cell::Store {
        assert_reported(shop, 0, "einmal queue retries").await;
        let retries = shop.operator.retries(&shop.queue().await).await.unwrap();
        let errors = BTreeSet::from_iter(retries.groups.into_iter().filter_map(|group| group.error));
        assert!(errors.len() == 1 && errors.iter().all(|error| error.contains(ERROR)), "{errors:?}");
        shop.soon("the dead letter", async || shop.dead_letters().await.len() == 1).await;
        let mut history = shop.operator.history(&shop.key(&DEAD_LETTER.to_string())).await.unwrap();
        assert!(history.redrivable.is_some() && history.letters.remove(0).error.unwrap().contains(ERROR));
        assert_dead_letter_is_the_only_error(shop).await;
    } else {
        assert_eq!((shop.unsettled().await, shop.dead_letters().await.len()), (2, 0));
    }

    shop.stop().await;
    shop.set(Succeed);
    shop.deploy().await;
    if cell == Cell::Store {
        assert_eq!(shop.redrive(None).await, [1, 0, 0]);
    }
    // None of these runs again, except for the last, which is new.
    publish(shop, 0..11).await;
    11
}
