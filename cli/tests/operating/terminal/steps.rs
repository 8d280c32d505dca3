//! Tests how the commands show and change the steps of a message, through the socket and offline.

use std::time::Duration;

use einmal::{Context, Failure, SledConfig, SledStore, Step};
use einmal_test_support::worker::Journal;
use einmal_testkit::ManualClock;

use super::{TestWorker, assert_contains};

async fn charge_and_fail(context: Context) -> Result<(), Failure> {
    let steps = context.steps();
    steps.run("charge", async |_| Ok::<_, Failure>("PRIVATE".to_owned())).await?;
    Ok(steps.run_at_most_once("ship", async |_| Err::<(), _>(Failure::reject("timed out"))).await?)
}

#[test]
fn commands_name_steps_without_their_results() {
    let mut worker = TestWorker::empty();
    let store = worker.runtime.block_on(SledStore::open(SledConfig::new(&worker.address).unwrap())).unwrap();
    worker.sled = Some(store.clone());
    worker.start_with(store, charge_and_fail);
    worker.deliver("a");
    worker.deliver("b");

    let printed = worker.expect_exit(0, "get a") + &worker.expect_exit(0, "get a --json");
    assert_contains(&printed, &["charge: done", "ship: started, effect unknown", "einmal force orders a"]);
    assert!(!printed.contains("PRIVATE"), "{printed}");
    let forced = worker.expect_exit(0, "force orders a --yes");
    assert_contains(&forced, &["will not run again: \"charge\".", "will run again: \"ship\"."]);
    assert_contains(&worker.expect_exit(0, "forget orders a --yes"), &["will run again: \"charge\"."]);

    worker.stop();
    let count = |id| worker.json(0, &format!("get orders {id}"))[0]["steps"].as_array().unwrap().len();
    assert_eq!(count("a"), 0);
    for (action, repeated, remaining) in [("force", "ship", 1), ("forget", "charge", 0)] {
        let printed = worker.expect_exit(0, &format!("{action} {} orders b", worker.address));
        assert_contains(&printed, &[&format!("will run again: \"{repeated}\".")]);
        assert_eq!(count("b"), remaining);
    }
}

#[test]
fn get_shows_the_key_of_an_old_doubt_and_redrive_calls_again_only_with_its_flag() {
    let (mut worker, clock, keys) = (TestWorker::empty(), ManualClock::new(), Journal::default());
    let config = SledConfig::builder(&worker.address).clock(clock.shared()).build().unwrap();
    let store = worker.runtime.block_on(SledStore::open(config)).unwrap();
    let calls = keys.clone();
    worker.start_with(store, move |context: Context| {
        let calls = calls.clone();
        async move {
            let charge = async |step: Step| {
                calls.append(step.key());
                if calls.lines().len() == 1 { Err(Failure::park("timed out")) } else { Ok(()) }
            };
            Ok::<_, Failure>(context.steps().run("charge", charge).await?)
        }
    });
    worker.deliver("a");
    assert_contains(&worker.expect_exit(0, "redrive --dry-run"), &["1 will run"]);
    clock.advance(Duration::from_hours(24));
    let key = &keys.lines()[0];
    assert_contains(
        &worker.expect_exit(0, "get a"),
        &["charge: in doubt", key, "complete-step orders a charge"],
    );
    assert_contains(&worker.expect_exit(0, "redrive --dry-run --call-again"), &["1 will call a step again"]);
    assert_contains(&worker.expect_exit(3, "redrive --yes"), &["1 will be parked", "--call-again"]);
    assert_eq!(keys.lines().len(), 1);
    worker.expect_exit(0, "redrive --yes --call-again");
    assert_eq!(keys.count(key), 2);
}
