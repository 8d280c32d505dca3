//! Transactional steps on a MongoDB replica set. Copy this file into your program.
//!
//! The step's function gets the session, and must pass it to every operation: `.session(&mut **tx)`.

use einmal_app::einmal::{Failure, StepDatabase, StepRow};
use mongodb::bson::spec::BinarySubtype;
use mongodb::bson::{Binary, Document, doc};
use mongodb::error::{Error, TRANSIENT_TRANSACTION_ERROR, UNKNOWN_TRANSACTION_COMMIT_RESULT};
use mongodb::options::{ReadConcern, ReturnDocument, WriteConcern};
use mongodb::{ClientSession, Collection, Database, IndexModel};

#[derive(Clone)]
pub(crate) struct MongoSteps(Collection<Document>);

impl MongoSteps {
    /// Creates the collection and its index. A TTL index would be wrong, because Einmal must know what was deleted.
    pub(crate) async fn create(database: &Database) -> Result<Self, Error> {
        let rows = database.collection("einmal_step_results");
        rows.create_index(IndexModel::builder().keys(doc! { "keep_until": 1 }).build()).await?;
        Ok(Self(rows))
    }

    async fn lock(self, row: StepRow) -> Result<(Box<ClientSession>, Vec<u8>), Failure> {
        let mut tx = Box::new(self.0.client().start_session().await?);
        tx.start_transaction().write_concern(WriteConcern::majority()).await?;
        // Only a change locks an existing document.
        let update = doc! { "$setOnInsert": fields(&row), "$inc": { "locks": 1_i64 } };
        let upsert = self.0.find_one_and_update(doc! { "_id": &row.id }, update).upsert(true);
        let stored =
            upsert.return_document(ReturnDocument::After).session(&mut *tx).await?.unwrap_or_default();
        let value = stored.get_binary_generic("value")?.clone();
        if value != row.value {
            // A transaction can read a commit that a failover would still undo.
            let durable = self.0.find_one(doc! { "_id": &row.id }).read_concern(ReadConcern::majority());
            if durable.await?.unwrap_or_default().get("value") != stored.get("value") {
                return Err(Failure::unavailable("an earlier commit is not replicated yet"));
            }
        }
        Ok((tx, value))
    }

    async fn save(self, mut tx: Box<ClientSession>, row: StepRow) -> Result<(), Failure> {
        self.0.update_one(doc! { "_id": &row.id }, doc! { "$set": fields(&row) }).session(&mut *tx).await?;
        Ok(tx.commit_transaction().await?)
    }
}

fn fields(row: &StepRow) -> Document {
    let value = Binary { subtype: BinarySubtype::Generic, bytes: row.value.clone() };
    doc! { "value": value, "keep_until": row.keep_until }
}

// The row's timeouts are not needed: a write conflict fails immediately, and the server ends a transaction after 60 s.
// The driver does not abort a transaction whose first or last operation is cancelled, so those run on their own tasks.
#[async_trait::async_trait]
impl StepDatabase for MongoSteps {
    type Tx = Box<ClientSession>;

    async fn begin(&self, row: &StepRow) -> Result<(Self::Tx, Vec<u8>), Failure> {
        tokio::spawn(self.clone().lock(row.clone())).await?
    }

    async fn commit(&self, tx: Self::Tx, row: &StepRow) -> Result<(), Failure> {
        tokio::spawn(self.clone().save(tx, row.clone())).await?
    }

    async fn rollback(&self, mut tx: Self::Tx) -> Result<(), Failure> {
        Ok(tokio::spawn(async move { tx.abort_transaction().await }).await??)
    }

    async fn purge(&self, tx: &mut Self::Tx, before: i64, limit: u32) -> Result<(), Failure> {
        let old = self.0.find(doc! { "keep_until": { "$lt": before } }).projection(doc! { "_id": 1 });
        let (mut cursor, mut ids) = (old.limit(limit.into()).session(&mut **tx).await?, Vec::new());
        while let Some(row) = cursor.next(tx).await {
            ids.extend(row?.remove("_id"));
        }
        self.0.delete_many(doc! { "_id": { "$in": ids } }).session(&mut **tx).await?;
        Ok(())
    }

    fn is_transient(&self, error: &(dyn std::error::Error + 'static)) -> bool {
        error.downcast_ref::<Error>().is_some_and(|error| {
            error.contains_label(TRANSIENT_TRANSACTION_ERROR)
                || error.contains_label(UNKNOWN_TRANSACTION_COMMIT_RESULT)
        })
    }
}
