//! Tests of a handler that is interrupted by a kill or a power loss, on a route that forbids a second run.

use einmal_tests::running::until;

use super::client::OperationUrls;
use super::halt_points::Step;
use super::process::{OnInterruption, Server, ServerConfig, StoreLocation};
use super::server::RECOVERED_BODY;

const ID: &str = "halted";

/// Starts a server, sends one request, and waits until its handler has halted.
async fn start_and_halt_in_handler(config: &ServerConfig) -> (Server, OperationUrls) {
    let config = ServerConfig { halt_at: Some((Step::InHandler, ID.to_owned())), ..config.clone() };
    let server = config.start().await;
    let operation_urls = server.client().post(ID, "order").await.operation_urls();
    until("the handler", || Ok(config.halted_file().exists())).await.unwrap();
    (server, operation_urls)
}

/// Kills the server in the handler, and asserts that the handler does not run again. The operation must have the
/// final status `end`, and its response must have the status `code` and contain `text`, also after a second kill.
async fn check_result_after_kill(
    kind: &str,
    on_interruption: OnInterruption,
    end: &str,
    (code, text): (u16, &str),
) {
    let folder = tempfile::tempdir().unwrap();
    let Some(location) = StoreLocation::make(kind, folder.path()).await else { return };
    let config = ServerConfig { on_interruption, ..ServerConfig::new(location, folder.path()) };
    let (mut server, (status, result)) = start_and_halt_in_handler(&config).await;
    for _ in 0..2 {
        server.kill();
        server = config.start().await;
        let mut client = server.client();
        assert_eq!(client.wait_for_final_status(&status).await, end, "{kind}");
        for response in [client.get(&result).await, client.post(ID, "order").await] {
            assert!(response.status == code && response.body.contains(text), "{kind}: {response:?}");
        }
        server.wait_until_queue_is_empty().await;
        assert_eq!((config.runs().len(), server.rows().await.len()), (1, 0), "{kind}");
    }
    server.stop().await;
    config.location.remove().await;
}

#[tokio::test]
async fn operation_that_must_not_run_twice_ends_as_interrupted_after_a_kill() {
    for kind in ["sled", "fjall", "postgres"] {
        check_result_after_kill(
            kind,
            OnInterruption::Park,
            "interrupted",
            (500, "interrupted: outcome unknown"),
        )
        .await;
    }
}

#[tokio::test]
async fn recover_supplies_the_response_after_a_kill_in_the_handler() {
    for kind in ["sled", "fjall", "postgres"] {
        check_result_after_kill(kind, OnInterruption::Recover, "succeeded", (200, RECOVERED_BODY)).await;
    }
}

#[tokio::test]
async fn operation_that_must_not_run_twice_is_not_rerun_after_a_power_loss() {
    use einmal_tests::power::drive::{Drive, SurvivingWrites};
    use einmal_tests::power::sandbox;

    let test = "accept::interrupted::operation_that_must_not_run_twice_is_not_rerun_after_a_power_loss";
    let Some(sandbox) = sandbox::enter(test) else { return };
    for (kind, syncs_starts, status_and_runs) in [
        ("sled", true, ("interrupted", 1)),
        ("fjall", true, ("interrupted", 1)),
        // Control case: without the sync, the record of the start is lost and the handler runs again.
        ("fjall", false, ("succeeded", 2)),
    ] {
        let folder = tempfile::tempdir_in(sandbox.path()).unwrap();
        let config = async |drive_path| {
            let config =
                ServerConfig::new(StoreLocation::make(kind, drive_path).await.unwrap(), folder.path());
            ServerConfig { on_interruption: OnInterruption::Park, syncs_starts, ..config }
        };
        let [before, acks, after] = ["before", "acks", "after"].map(|name| folder.path().join(name));
        let drive = Drive::make(&before, None).unwrap();
        let drive_path = drive.path().to_owned();
        let (mut server, (status, _)) = start_and_halt_in_handler(&config(&drive_path).await).await;
        let restored_drive = drive.cut(SurvivingWrites::Flushed, &mut server.child, &acks, &after).unwrap();

        let drive_path = restored_drive.path().to_owned();
        let config = config(&drive_path).await;
        let server = config.start().await;
        let end = server.client().wait_for_final_status(&status).await;
        assert_eq!((&*end, config.runs().len()), status_and_runs, "{kind}, synced: {syncs_starts}");
    }
}
