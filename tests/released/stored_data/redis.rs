//! Loads the releases' Redis dumps into dedicated servers, and checks them.

use einmal_redis::{RedisConfig, RedisStore};
use einmal_services::redis::{Flavour, Server};

use super::records::{ClaimOwners, check_all_records};
use super::{Release, ReleasedStore, unfinished};

#[tokio::test]
async fn redis_dump_of_0_1_1_replays_its_outcomes_and_its_work_is_finished() {
    check_dump_on(Release::V0_1_1, Flavour::Redis).await;
}

#[tokio::test]
async fn redis_dump_of_0_1_1_works_on_valkey_too() {
    check_dump_on(Release::V0_1_1, Flavour::Valkey).await;
}

#[tokio::test]
async fn redis_jobs_of_0_1_1_are_cancelled_and_rescheduled() {
    with_dump(Release::V0_1_1, Flavour::Redis, async |store, _| unfinished::amend_jobs(store).await).await;
}

#[tokio::test]
async fn redis_dump_of_0_1_2_replays_its_outcomes_and_its_work_is_finished() {
    check_dump_on(Release::V0_1_2, Flavour::Redis).await;
}

#[tokio::test]
async fn redis_dump_of_0_1_3_replays_its_outcomes_and_its_work_is_finished() {
    check_dump_on(Release::V0_1_3, Flavour::Redis).await;
}

#[tokio::test]
async fn redis_dump_of_0_1_4_replays_its_outcomes_and_its_work_is_finished() {
    check_dump_on(Release::V0_1_4, Flavour::Redis).await;
}

#[tokio::test]
async fn redis_dump_of_0_1_5_replays_its_outcomes_and_its_work_is_finished() {
    check_dump_on(Release::V0_1_5, Flavour::Redis).await;
}

#[tokio::test]
async fn redis_dump_of_0_1_6_replays_its_outcomes_and_its_work_is_finished() {
    check_dump_on(Release::V0_1_6, Flavour::Redis).await;
}

#[tokio::test]
async fn redis_dump_of_0_1_7_replays_its_outcomes_and_its_work_is_finished() {
    check_dump_on(Release::V0_1_7, Flavour::Redis).await;
}

#[tokio::test]
async fn redis_dump_of_0_1_8_replays_its_outcomes_and_its_work_is_finished() {
    check_dump_on(Release::V0_1_8, Flavour::Redis).await;
}

#[tokio::test]
async fn redis_dump_of_0_1_9_replays_its_outcomes_and_its_work_is_finished() {
    check_dump_on(Release::V0_1_9, Flavour::Redis).await;
}

#[tokio::test]
async fn redis_dump_of_0_1_10_replays_its_outcomes_and_its_work_is_finished() {
    check_dump_on(Release::V0_1_10, Flavour::Redis).await;
}

#[tokio::test]
async fn redis_dump_of_0_2_0_replays_its_outcomes_and_its_work_is_finished() {
    check_dump_on(Release::V0_2_0, Flavour::Redis).await;
}

#[tokio::test]
async fn redis_dump_of_0_3_0_replays_its_outcomes_and_its_work_is_finished() {
    check_dump_on(Release::V0_3_0, Flavour::Redis).await;
}

async fn check_dump_on(release: Release, flavour: Flavour) {
    with_dump(release, flavour, async |store, released| {
        check_all_records(store, released, ClaimOwners::Remote).await;
        unfinished::finish(store, released).await;
    })
    .await;
}

async fn with_dump(release: Release, flavour: Flavour, check: impl AsyncFnOnce(&RedisStore, &ReleasedStore)) {
    let Some(program) = flavour.program_or_skip() else { return };
    let (released, folder) =
        (ReleasedStore::unpack(release, "redis"), einmal_services::server_folder().unwrap());
    // A server with `appendonly yes` ignores dump.rdb, but accepts a snapshot as the start of its log.
    std::fs::copy(released.path("dump.rdb"), folder.path().join("appendonly.aof")).unwrap();
    let mut server = Server::new(&program, folder.path(), &[]).unwrap();
    server.start().unwrap();

    let config = RedisConfig::builder(server.address()).must_exist(true).build().unwrap();
    let store = RedisStore::connect(config).await.unwrap();
    check(&store, &released).await;
}
