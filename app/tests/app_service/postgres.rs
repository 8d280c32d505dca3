//! The inbox that is made from a sqlx pool.

use einmal_app::{Plain, Service, store};
use einmal_services::{Service as Server, address_or_skip};
use sqlx::PgPool;
use sqlx::postgres::PgConnectOptions;

use crate::common::{Collect, Running, forward, jobs_with, until};

#[tokio::test]
async fn inbox_migrates_if_the_role_may_and_otherwise_needs_an_existing_schema() {
    let Some(url) = address_or_skip(Server::Postgres, "inbox_migrates_if_the_role_may") else { return };
    let (server, name) = (PgPool::connect(&url).await.unwrap(), format!("app_{:08x}", rand::random::<u32>()));
    let run = async |pool: &PgPool, sql: String| sqlx::raw_sql(&sql).execute(pool).await.map(drop).unwrap();
    run(&server, format!("CREATE DATABASE {name}")).await;
    // The role's name and password need escaping in every form of address.
    let role = format!("{name} o'k@/");
    run(&server, format!("CREATE ROLE \"{role}\" LOGIN PASSWORD 'a''b\\ %/'")).await;
    let options = url.parse::<PgConnectOptions>().unwrap().database(&name);
    let owner = PgPool::connect_with(options.clone()).await.unwrap();
    let limited = PgPool::connect_with(options.username(&role).password("a'b\\ %/")).await.unwrap();

    let error = store::inbox(limited.clone()).await.unwrap_err().to_string();
    assert!(error.contains("has no tables of Einmal") && error.contains("migrating failed"), "{error}");
    store::inbox(owner.clone()).await.unwrap();
    for objects in ["SCHEMA", "ALL TABLES IN SCHEMA", "ALL SEQUENCES IN SCHEMA"] {
        let privileges = if objects == "SCHEMA" { "USAGE" } else { "ALL" };
        run(&owner, format!("GRANT {privileges} ON {objects} einmal TO \"{role}\"")).await;
    }
    let (inbox, sent) = (store::inbox(limited).await.unwrap(), Collect::default());
    let service = Service::new(inbox.clone()).consume(jobs_with(&inbox, &["a"]).await, Plain(forward));
    let running = Running::start(service.destination("out", sent.clone()));
    until("the message", || sent.messages().len() == 1).await;
    running.stop().await.unwrap();
    run(&server, format!("DROP DATABASE {name} WITH (FORCE)")).await;
    run(&server, format!("DROP ROLE \"{role}\"")).await;
}
