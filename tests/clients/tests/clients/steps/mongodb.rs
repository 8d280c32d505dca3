//! Tests the example of a [`StepDatabase`](einmal::StepDatabase) for another client.

mod database;

use einmal_app::testing::{Harness, Outcome};
use einmal_app::{Json, Message, Sender, State, Steps, handler};
use einmal_services::mongodb::{Server, program_or_skip};
use einmal_services::wait::until_async;
use einmal_test_support::service::TIMEOUT;
use einmal_testkit::check_step_database;
use mongodb::bson::{Document, doc};
use mongodb::{Client, Collection};

use self::database::MongoSteps;

type Shop = (MongoSteps, Collection<Document>);

/// Starts a replica set of one.
async fn start() -> Option<(Server, Client)> {
    let server = Server::start(&program_or_skip()?).unwrap();
    let client = Client::with_uri_str(server.address()).await.unwrap();
    let (admin, host) = (client.database("admin"), format!("127.0.0.1:{}", server.port));
    admin
        .run_command(doc! { "replSetInitiate": { "_id": "test", "members": [{ "_id": 0, "host": host }] } })
        .await
        .unwrap();
    let hello = async || admin.run_command(doc! { "isMaster": 1 }).await.unwrap();
    until_async("a primary", TIMEOUT, async || hello().await.get_bool("ismaster").unwrap()).await;
    // The first client has seen a server without transactions.
    let client = Client::with_uri_str(server.address()).await.unwrap();
    Some((server, client))
}

async fn new_shop(client: &Client) -> Shop {
    let database = client.database(&format!("shop_{}", rand::random::<u64>()));
    database.create_collection("ledger").await.unwrap();
    (MongoSteps::create(&database).await.unwrap(), database.collection("ledger"))
}

async fn count((_, ledger): &Shop) -> u64 {
    ledger.count_documents(doc! {}).await.unwrap()
}

async fn book(
    Json(entry): Json<Document>,
    State((database, ledger)): State<Shop>,
    steps: Steps,
    out: Sender,
) -> anyhow::Result<()> {
    let step = steps.transaction(&database, "book", |tx| {
        Box::pin(async move {
            ledger.insert_one(entry).session(&mut **tx).await?;
            ledger.count_documents(doc! {}).session(&mut **tx).await
        })
    });
    out.send(Message::to("receipts").json(&step.await?)?)?;
    Ok(())
}

#[tokio::test]
async fn example_meets_the_contract_and_passes_the_crash_test() {
    let Some((_server, client)) = start().await else { return };
    let shop = new_shop(&client).await;
    Box::pin(check_step_database(
        &shop.0,
        async |tx| drop(shop.1.insert_one(doc! {}).session(tx).await.unwrap()),
        async || count(&shop).await,
    ))
    .await;
    let test = Harness::crash_test(
        async || new_shop(&client).await,
        |shop| Harness::new(handler(book).with_state(shop.clone())).destination("receipts"),
        async |shop, test| (count(shop).await, test.sent::<u64>("receipts").await),
    );
    assert_eq!(test.check("a", &doc! {}).await.unwrap().effects, (1, vec![1]));
}

#[tokio::test]
async fn write_conflict_counts_no_attempt_but_a_duplicate_key_does() {
    let Some((_server, client)) = start().await else { return };
    let (shop, entry) = (new_shop(&client).await, doc! { "_id": 1 });
    let test = Harness::new(handler(book).with_state(shop.clone())).destination("receipts");
    let mut other = client.start_session().await.unwrap();
    other.start_transaction().await.unwrap();
    shop.1.insert_one(&entry).session(&mut other).await.unwrap();
    assert_eq!(test.deliver("a", &entry).await, Outcome::Postponed);
    other.commit_transaction().await.unwrap();
    assert_eq!(test.deliver("b", &entry).await, Outcome::Retry);
}
