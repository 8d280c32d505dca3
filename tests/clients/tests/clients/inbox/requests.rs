//! Counts the requests on a handler's connection for one new message. Each of them is a round trip.

use async_trait::async_trait;
use einmal::{
    Context, Delivery, Failure, Idempotent, InboxMode, Position, Reply, Scope, Settings, TxHandler,
};
use einmal_postgres::{Inbox, PostgresConfig, PostgresStore, TxPool};
use einmal_services::Url;
use einmal_test_support::requests::RequestCounter;
use einmal_test_support::service::until;

use super::Database;

/// Books its message with one statement. It returns a result if the ID starts with `result`.
struct Book;

#[async_trait]
impl<P: TxPool> TxHandler<Inbox<P>> for Book {
    async fn handle(&self, context: Context, tx: &mut P::Tx) -> Result<Reply, Failure> {
        let id = context.key().id().as_str();
        P::execute(tx, "INSERT INTO ledger VALUES ($1)", &[format!("booked-{id}")]).await.unwrap();
        Ok(if id.starts_with("result") { Reply::bytes("done") } else { Reply::none() })
    }
}

/// Names a request by its text. A prepared statement has none, and the pool's ping is a bare `Sync` message.
fn name(request: &str) -> &'static str {
    let known = [
        ("ROLLBACK", "ROLLBACK"),
        ("; COMMIT", "check+COMMIT"),
        ("COMMIT", "COMMIT"),
        ("BEGIN", "BEGIN"),
        ("booked-", "handler"),
    ];
    let other = if request.trim() == "S" { "ping" } else { "statement" };
    known.into_iter().find(|(text, _)| request.contains(text)).map_or(other, |(_, name)| name)
}

/// Asserts the requests that follow the handler's statement in a single write without a result, in one with a result,
/// and under an ordinary claim. `connect` opens a pool of one connection, so that no requests overlap.
async fn assert_requests<P: TxPool>(connect: impl AsyncFn(String) -> P, endings: [&str; 3]) {
    let Some(database) = Database::create().await else { return };
    let url = Url::parse(&database.url).unwrap();
    let server = format!("{}:{}", url.host, url.port.unwrap_or(5432));
    let counter = RequestCounter::start(&server).await;
    let pool = connect(database.url.replace(&server, &counter.address().to_string())).await;
    let store =
        PostgresStore::migrate_and_connect(PostgresConfig::new(&database.url).unwrap()).await.unwrap();
    let inbox = Inbox::new(store, pool).await.unwrap();
    // The inbox probes a pool of sqlx on a connection of its own, whose requests would be counted too.
    if P::__private_can_chain() {
        until("the probe to close its connection", || {
            counter.take().iter().any(|request| request.trim() == "X")
        })
        .await;
    }
    let cases = [
        ("plain", InboxMode::SingleWrite),
        ("result", InboxMode::SingleWrite),
        ("claim", InboxMode::ClaimFirst),
    ];
    for ((case, mode), ending) in cases.into_iter().zip(endings) {
        let settings = Settings::new(Scope::new(case).unwrap()).inbox_mode(mode);
        let idempotent = Idempotent::in_tx(inbox.clone(), Book, settings).unwrap();
        // The first message prepares the statements, and the third marks the end of the second.
        for offset in 0..3 {
            let headers = vec![("message-id".into(), Some(format!("{case}-{offset}").into()))];
            let delivery = Delivery::new(Position::in_log(case, 0, offset), None).with_headers(headers);
            let _ = idempotent.process(&delivery, &einmal_app::CancellationToken::new()).await;
        }
        assert_eq!(database.take_entries().await.len(), 3, "{case}");
        let requests = counter.take();
        let names = Vec::from_iter(requests.iter().map(|request| name(request))).join(" ");
        let second = names.rsplit("ping BEGIN ").nth(1).unwrap().trim_end();
        assert_eq!(second, format!("statement handler {ending} ping"), "{case}: {requests:#?}");
    }
    database.remove().await;
}

/// No message waits for the `COMMIT` after `check+COMMIT`, which ends an empty transaction, or for the last ping.
const SQLX: [&str; 3] = ["check+COMMIT COMMIT", "statement COMMIT", "check+COMMIT COMMIT"];

#[tokio::test]
async fn message_takes_seven_requests_with_sqlx_0_8() {
    let options = || sqlx::postgres::PgPoolOptions::new().max_connections(1);
    assert_requests(async |url: String| options().connect(&url).await.unwrap(), SQLX).await;
}

#[cfg(feature = "sqlx-0_9")]
#[tokio::test]
async fn message_takes_seven_requests_with_sqlx_0_9() {
    let options = || sqlx_0_9::postgres::PgPoolOptions::new().max_connections(1);
    assert_requests(async |url: String| options().connect(&url).await.unwrap(), SQLX).await;
}

#[tokio::test]
async fn message_takes_eight_requests_with_sea_orm_1() {
    let connect = async |url: String| {
        let mut options = sea_orm::ConnectOptions::new(url);
        options.max_connections(1);
        sea_orm::Database::connect(options).await.unwrap()
    };
    assert_requests(connect, ["statement COMMIT COMMIT"; 3]).await;
}
