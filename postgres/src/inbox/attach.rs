//! Adds queue changes to a transaction on the user's pool.

use einmal::StoreError;
use einmal::store::queue::QueueChanges;

use super::{Inbox, TxPool};
use crate::handler_error::with_role_remedy;
use crate::queue::attach::AttachArguments;

impl<P: TxPool> Inbox<P> {
    /// Writes all changes in one statement, which takes its locks in the same order as the queue's other calls.
    pub(super) async fn attach_all(
        &self,
        tx: &mut P::Tx,
        mut all_changes: Vec<QueueChanges>,
    ) -> Result<(), StoreError> {
        self.resume(tx, None).await?;
        self.postpone_removals(tx, &mut all_changes).await?;
        if all_changes.iter().all(QueueChanges::is_empty) {
            return Ok(());
        }
        let store = &self.store.inner;
        let params = AttachArguments::new(all_changes.iter().map(|changes| (1, changes))).text_params();
        let attached = self.execute_queue_statement(tx, &self.sql.attach_if_open, &params).await;
        if attached.map_err(with_role_remedy)? == 0 {
            // The transaction is either the user's own, or has ended without its handler noticing. In the second case
            // the `LOCK` fails, which keeps the entries from being autocommitted.
            let lock = store.names.render("LOCK @@queue_counts IN ACCESS SHARE MODE");
            self.execute_queue_statement(tx, &lock, &[]).await?;
            self.execute_queue_statement(tx, &store.queue.attach.text_params, &params).await?;
        }
        Ok(())
    }
}
