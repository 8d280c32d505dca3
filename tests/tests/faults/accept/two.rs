//! Two servers on one PostgreSQL.

use std::time::Duration;

use einmal_tests::running::{PATIENCE, until};
use futures_util::future::join_all;
use tempfile::TempDir;

use super::process::{Kept, Plan};
use super::server::HELD;

/// No lease ends within a test: whoever waited for one would fail it.
async fn plan() -> Option<(Plan, TempDir)> {
    let folder = tempfile::tempdir().unwrap();
    let plan = Plan::new(Kept::make("postgres", folder.path()).await?, folder.path());
    Some((Plan { lease: Duration::from_secs(3600), ..plan }, folder))
}

#[tokio::test]
async fn both_servers_see_an_operation_right_after_its_202_and_share_the_work() {
    let Some((plan, _folder)) = plan().await else { return };
    let servers: [_; 2] = tokio::join!(plan.start(), plan.start()).into();
    let have_worked = || {
        let runs = plan.runs();
        servers.iter().all(|server| runs.iter().filter(|(_, pid)| *pid == server.child.id()).count() >= 50)
    };
    // The first requests come to both at once, so that each wants to make the secret of the addresses.
    let client = async |number: usize| {
        let (mut one, mut other, mut sent) =
            (servers[number % 2].client(), servers[1 - number % 2].client(), 0);
        while !have_worked() {
            let id = format!("{number}-{sent}");
            let addresses = one.post(&id, "order").await.addresses();
            let status = other.status(&addresses.0, |_| true).await;
            assert!(status["status"] == "running" || status["status"] == "succeeded", "{status}");
            for answer in [other.get(&addresses.1).await, other.post(&id, "order").await] {
                assert!(answer.status == 201 || answer.addresses() == addresses, "{answer:?}");
            }
            sent += 1;
        }
        sent
    };
    let sent =
        tokio::time::timeout(PATIENCE, join_all((0..8).map(client))).await.expect("one does all the work");
    servers[0].until_nothing_waits().await;
    let sent: usize = sent.into_iter().sum();
    assert_eq!((servers[0].rows().await.len(), plan.runs().len()), (sent, sent));
    drop(servers);
    plan.kept.remove().await;
}

#[tokio::test]
async fn graceful_shutdown_hands_over_all_operations_without_waiting_for_leases() {
    const RUNNING: usize = 4;
    let Some((plan, _folder)) = plan().await else { return };
    let first = Plan { handlers: RUNNING, ..plan.clone() }.start().await;
    let (ids, mut client, mut addresses) =
        (Vec::from_iter((0..40).map(|id| id.to_string())), first.client(), vec![]);
    for id in &ids {
        addresses.push(client.post(id, HELD).await.addresses());
    }
    until("its handlers", || Ok(plan.runs().len() == RUNNING)).await.unwrap();
    let second = plan.start().await;
    first.stop().await;
    ids.iter().for_each(|id| plan.let_go(id));

    second.until_nothing_waits().await;
    let (rows, mut client) = (second.rows().await, second.client());
    for (id, (_, result)) in ids.iter().zip(&addresses) {
        assert_eq!(client.get(result).await.body, rows[id]);
    }
    assert_eq!(plan.runs().iter().filter(|(_, pid)| *pid == second.child.id()).count(), ids.len());
    second.stop().await;
    plan.kept.remove().await;
}

#[tokio::test]
async fn progress_and_cancellation_propagate_between_servers() {
    let Some((plan, _folder)) = plan().await else { return };
    let door = Plan { works: false, ..plan.clone() }.start().await;
    let mut client = door.client();
    let (waits, runs) =
        (client.post("waits", "order").await.addresses(), client.post("runs", HELD).await.addresses());
    assert_eq!(client.ask("DELETE", &waits.0, "waits", "").await.status, 202);

    let worker = plan.start().await;
    let status = client.status(&runs.0, |status| !status["progress"].is_null()).await;
    assert_eq!(status["progress"], worker.child.id());
    assert_eq!(client.ask("DELETE", &runs.0, "runs", "").await.json()["cancel_requested"], true);
    for (status, result) in [waits, runs] {
        assert_eq!(client.end(&status).await, "canceled");
        assert_eq!(client.get(&result).await.status, 410);
    }
    door.until_nothing_waits().await;
    assert_eq!((plan.runs(), door.rows().await.len()), (vec![("runs".to_owned(), worker.child.id())], 0));
    drop((door, worker));
    plan.kept.remove().await;
}
