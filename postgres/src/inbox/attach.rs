//! Adds queue changes to a transaction on the user's pool.

use einmal::StoreError;
use einmal::claim::Claim;
use einmal::store::queue::QueueChanges;

use super::{Inbox, TxPool};
use crate::queue::attach::AttachArguments;

impl<P: TxPool> Inbox<P> {
    /// Writes all changes in one statement, which takes its locks in the same order as the queue's other calls.
    pub(super) async fn attach_all(
        &self,
        tx: &mut P::Tx,
        mut all_changes: Vec<QueueChanges>,
        inserted: Option<&Claim>,
    ) -> Result<(), StoreError> {
        self.resume(tx, None).await?;
        self.postpone_removals(tx, &mut all_changes).await?;
        if all_changes.iter().all(QueueChanges::is_empty) {
            return Ok(());
        }
        let store = &self.store.inner;
        let arguments = AttachArguments::new(all_changes.iter().map(|changes| (1, changes)));
        let params = arguments.text_params();
        if self.execute_queue_statement(tx, &store.queue.attach.text_params_if_open, &params).await? > 0 {
            return Ok(());
        }
        if let Some(claim) = inserted
            && self.attach_after_commit(claim, &arguments).await?
        {
            return Ok(());
        }
        // The transaction is either the user's own, or has ended without its handler noticing. In the second case the
        // `LOCK` fails, which keeps the entries from being autocommitted.
        let lock = store.names.render("LOCK @@queue_counts IN ACCESS SHARE MODE");
        self.execute_queue_statement(tx, &lock, &[]).await?;
        self.execute_queue_statement(tx, &store.queue.attach.text_params, &params).await.map(drop)
    }

    /// Writes the changes of a handler that has committed the outcome of `claim` itself, and so never runs again.
    /// Returns `false` if it has not. The handler's connection may be in another transaction, which is rolled back.
    async fn attach_after_commit(
        &self,
        claim: &Claim,
        arguments: &AttachArguments<'_>,
    ) -> Result<bool, StoreError> {
        let attach = async {
            let (sql, params) = arguments.statement(&self.store.inner);
            Ok(self.has_completion(claim).await? && self.store.rows(sql, &params).await.map(|_| true)?)
        };
        attach.await.inspect_err(|error: &StoreError| {
            tracing::error!(
                key = %claim.key,
                %error,
                "a handler has ended its transaction: if it sent COMMIT, its outgoing messages may be lost, so check them"
            );
        })
    }
}
