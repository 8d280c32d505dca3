//! A handler is cut off on a route that forbids a second run: by a kill, and by a power loss.

use einmal_tests::running::until;

use super::client::Addresses;
use super::halting::Step;
use super::process::{AfterCut, Kept, Plan, Server};
use super::server::RECOVERED;

const ID: &str = "cut-off";

/// A server in which the handler of an accepted request stands still.
async fn in_the_handler(plan: &Plan) -> (Server, Addresses) {
    let plan = Plan { halts: Some((Step::InHandler, ID.to_owned())), ..plan.clone() };
    let server = plan.start().await;
    let addresses = server.client().post(ID, "order").await.addresses();
    until("the handler", || Ok(plan.halted().exists())).await.unwrap();
    (server, addresses)
}

/// It must end so, with this response, and stay so after another kill. Its handler must not run again.
async fn after_a_kill(kind: &str, after_cut: AfterCut, end: &str, (code, words): (u16, &str)) {
    let folder = tempfile::tempdir().unwrap();
    let Some(kept) = Kept::make(kind, folder.path()).await else { return };
    let plan = Plan { after_cut, ..Plan::new(kept, folder.path()) };
    let (mut server, (status, result)) = in_the_handler(&plan).await;
    for _ in 0..2 {
        server.kill();
        server = plan.start().await;
        let mut client = server.client();
        assert_eq!(client.end(&status).await, end, "{kind}");
        for answer in [client.get(&result).await, client.post(ID, "order").await] {
            assert!(answer.status == code && answer.body.contains(words), "{kind}: {answer:?}");
        }
        server.until_nothing_waits().await;
        assert_eq!((plan.runs().len(), server.rows().await.len()), (1, 0), "{kind}");
    }
    server.stop().await;
    plan.kept.remove().await;
}

#[tokio::test]
async fn operation_that_must_not_run_twice_ends_as_interrupted_after_a_kill() {
    for kind in ["sled", "fjall", "postgres"] {
        after_a_kill(kind, AfterCut::Park, "interrupted", (500, "interrupted: outcome unknown")).await;
    }
}

#[tokio::test]
async fn recover_supplies_the_response_after_a_kill_in_the_handler() {
    for kind in ["sled", "fjall", "postgres"] {
        after_a_kill(kind, AfterCut::Recover, "succeeded", (200, RECOVERED)).await;
    }
}

#[tokio::test]
async fn operation_that_must_not_run_twice_is_not_rerun_after_a_power_loss() {
    use einmal_tests::power::cell;
    use einmal_tests::power::cut::{Drive, Keeps};

    let test = "accept::interrupted::operation_that_must_not_run_twice_is_not_rerun_after_a_power_loss";
    let Some(cell) = cell::enter(test) else { return };
    for (kind, syncs_starts, wanted) in [
        ("sled", true, ("interrupted", 1)),
        ("fjall", true, ("interrupted", 1)),
        // The control: without that sync the start is lost.
        ("fjall", false, ("succeeded", 2)),
    ] {
        let folder = tempfile::tempdir_in(cell.path()).unwrap();
        let plan = async |on| {
            let plan = Plan::new(Kept::make(kind, on).await.unwrap(), folder.path());
            Plan { after_cut: AfterCut::Park, syncs_starts, ..plan }
        };
        let [before, acks, after] = ["before", "acks", "after"].map(|name| folder.path().join(name));
        let drive = Drive::make(&before, None).unwrap();
        let on = drive.path().to_owned();
        let (mut server, (status, _)) = in_the_handler(&plan(&on).await).await;
        let left = drive.cut(Keeps::Flushed, &mut server.child, &acks, &after).unwrap();

        let on = left.path().to_owned();
        let plan = plan(&on).await;
        let server = plan.start().await;
        let end = server.client().end(&status).await;
        assert_eq!((&*end, plan.runs().len()), wanted, "{kind}, synced: {syncs_starts}");
    }
}
