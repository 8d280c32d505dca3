//! Tests how the commands show and change the steps of a message, through the socket and offline.

use einmal::{Context, Failure, SledConfig, SledStore};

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
