use std::fmt::Debug;
use std::time::Duration;

use einmal::{DedupStore, InvalidSetting, StoreError, TransactionalStore};
use einmal_postgres::tokio_postgres::{Client, Error};
use einmal_postgres::{Migration, PostgresConfig, PostgresConfigBuilder, PostgresStore, PostgresTx, Tls};

use super::{With, has};

pub fn postgres() {
    let _: fn(&'static str) -> PostgresConfigBuilder = PostgresConfig::builder;
    let _: fn(&'static str) -> Result<PostgresConfig, InvalidSetting> = PostgresConfig::new;
    has!(PostgresConfig: Clone, Debug, Send, Sync, Unpin);

    let _: With<PostgresConfigBuilder, &'static str> = PostgresConfigBuilder::schema;
    let _: With<PostgresConfigBuilder, &'static str> = PostgresConfigBuilder::prefix;
    let _: With<PostgresConfigBuilder, u64> = PostgresConfigBuilder::max_keys;
    let _: With<PostgresConfigBuilder, u64> = PostgresConfigBuilder::max_keys_per_scope;
    let _: With<PostgresConfigBuilder, usize> = PostgresConfigBuilder::max_value;
    let _: With<PostgresConfigBuilder, usize> = PostgresConfigBuilder::store_connections;
    let _: With<PostgresConfigBuilder, usize> = PostgresConfigBuilder::tx_connections;
    let _: With<PostgresConfigBuilder, Duration> = PostgresConfigBuilder::timeout;
    let _: With<PostgresConfigBuilder, bool> = PostgresConfigBuilder::durable_claims;
    let _: With<PostgresConfigBuilder, bool> = PostgresConfigBuilder::pooler;
    let _: With<PostgresConfigBuilder, Tls> = PostgresConfigBuilder::tls;
    let _: fn(PostgresConfigBuilder) -> Result<PostgresConfig, InvalidSetting> = PostgresConfigBuilder::build;
    has!(PostgresConfigBuilder: Clone, Debug, Send, Sync, Unpin);

    let _: fn(&Error) -> StoreError = einmal_postgres::store_error;

    let _: fn(&Migration) -> &i32 = |it| &it.version;
    let _: fn(&Migration) -> &String = |it| &it.sql;
    has!(Migration: Clone, Debug, PartialEq, Eq, Send, Sync, Unpin);

    let _: fn(&PostgresConfig) -> Vec<Migration> = einmal_postgres::migrations;

    has!(PostgresStore: Clone, Debug, Send, Sync, Unpin, DedupStore, TransactionalStore);

    let _: With<Tls, &'static str> = Tls::trust;
    let _: fn(Tls, &'static str, &'static str) -> Tls = Tls::identity;
    has!(Tls: Clone, Debug, Default, Send, Sync, Unpin);

    let _: fn(&PostgresTx) -> &Client = PostgresTx::client;
    has!(PostgresTx: Debug, Send, Sync, Unpin);
}
