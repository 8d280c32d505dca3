//! Tests of the probe that decides whether a pool's connections may pass between messages.

use std::time::Duration;

use einmal::worker::Lanes;
use einmal_postgres::{Inbox, PostgresStore};
use einmal_services::wait::until_async;

use super::{Hook, MESSAGES, ONE_SLOT, Pool, Rig};
use crate::common::imitations::refusing;
use crate::common::ledger::MODES;
use crate::common::pooler::Pooler;
use crate::common::proxy::holding;
use crate::common::{Schema, WAIT_TIMEOUT};

pub(super) async fn pool_whose_hooks_run_sql_gets_every_connection_back<P: Pool>() {
    let Some(schema) = Schema::create().await else { return };
    for (hook, reason) in [
        (Hook::ResetAfterRelease, "hooks run SQL"),
        (Hook::ResetBeforeAcquire, "hooks run SQL"),
        (Hook::CloseAfterRelease, "replaces its connections"),
    ] {
        let rig = Rig::<P>::new(&schema, schema.store().await, schema.address(), ONE_SLOT, hook).await;
        rig.assert_every_connection_returns(reason).await;
    }
}

pub(super) async fn pool_behind_a_pooler_gets_every_connection_back<P: Pool>() {
    // This PgBouncer accepts the probe's startup option, and its sessions look like direct ones.
    let settings = "pool_mode = session\ndefault_pool_size = 10\nignore_startup_parameters = extra_float_digits, options";
    let Some(pooler) = Pooler::start("spares", settings).await else { return };
    let Some(schema) = Schema::create().await else { return };
    let refusal =
        refusing(schema.address(), "einmal.probe", ("08P01", "unsupported startup parameter")).await;
    // The proxy knows only plain messages.
    let refusing = format!("{}?sslmode=disable", refusal.address);
    let declared = schema.config().pooler(true);
    for (config, address, reason) in [
        (schema.config(), pooler.address.as_str(), "pooler"),
        (schema.config(), refusing.as_str(), "could not be probed"),
        (declared, schema.address(), "pooler"),
    ] {
        let store = PostgresStore::connect(config.build().unwrap()).await.unwrap();
        let rig = Rig::<P>::new(&schema, store, address, ONE_SLOT, Hook::WithoutSql).await;
        rig.assert_every_connection_returns(reason).await;
    }
}

pub(super) async fn pool_gets_every_connection_back_until_its_probe_has_passed<P: Pool>() {
    let Some(schema) = Schema::create().await else { return };
    let (proxy, _release) = holding(schema.address(), b"'virtualxid'\0").await;
    let config = schema.config().timeout(Duration::from_secs(3)).build().unwrap();
    let store = PostgresStore::connect(config).await.unwrap();
    let mut rig = Rig::<P>::new(&schema, store, &proxy.address, ONE_SLOT, Hook::WithoutSql).await;
    rig.assert_every_connection_returns("could not be probed within 3s").await;

    rig.inbox = Inbox::new(schema.store().await, rig.pool.clone()).await.unwrap();
    assert!(rig.work(MODES[1], Lanes::None, 20).await >= 20);
}

pub(super) async fn probe_that_could_not_connect_is_repeated<P: Pool>() {
    let Some(schema) = Schema::create().await else { return };
    let (proxy, release) = holding(schema.address(), b"'virtualxid'\0").await;
    let config = schema.config().timeout(Duration::from_secs(3)).build().unwrap();
    let store = PostgresStore::connect(config).await.unwrap();
    let rig = Rig::<P>::new(&schema, store, &proxy.address, ONE_SLOT, Hook::WithoutSql).await;
    rig.assert_every_connection_returns("could not be probed").await;

    release.cancel();
    let reuses = async || rig.work(MODES[1], Lanes::None, MESSAGES).await < MESSAGES / 2;
    until_async("a probe that passes", WAIT_TIMEOUT, reuses).await;
}
