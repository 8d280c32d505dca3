//! Fingerprints of JSON numbers that an `f64` cannot hold, on PostgreSQL and Redis.

use einmal_postgres::{PostgresConfig, PostgresStore, migrate};
use einmal_redis::{RedisConfig, RedisStore};
use einmal_services::redis::{Flavour, Server};
use einmal_services::{Service, address_or_skip};
use einmal_test_support::wide_numbers as cases;

use self::cases::assert_compares_exactly;

#[tokio::test]
async fn postgres_compares_wide_numbers_exactly_and_accepts_released_fingerprints() {
    let test = "postgres_compares_wide_numbers_exactly_and_accepts_released_fingerprints";
    let Some(address) = address_or_skip(Service::Postgres, test) else { return };
    let schema = format!("wide_{:08x}", rand::random::<u32>());
    let config = PostgresConfig::builder(&address).schema(schema).build().unwrap();
    migrate(&config).await.unwrap();
    assert_compares_exactly(PostgresStore::connect(config).await.unwrap()).await;
}

#[tokio::test]
async fn redis_compares_wide_numbers_exactly_and_accepts_released_fingerprints() {
    let Some(program) = Flavour::Redis.program_or_skip() else { return };
    let folder = tempfile::tempdir().unwrap();
    let mut redis = Server::new(&program, folder.path(), &[]).unwrap();
    redis.start().unwrap();
    assert_compares_exactly(RedisStore::connect(RedisConfig::new(redis.address()).unwrap()).await.unwrap())
        .await;
}
