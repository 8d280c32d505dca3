//! A handler and its tables, which note what each transaction sees.

use async_trait::async_trait;
use einmal::{Context, Failure, Reply, TransactionalStore, TxHandler};

use crate::common::ledger::Sql;

/// Each handler notes what it sees. At the commit, a trigger notes the time, and runs the row's `at_commit`.
pub(super) const TABLES: &str = "CREATE TABLE @.seen (
        id text, at_commit text DEFAULT 'SELECT', began timestamptz DEFAULT now(),
        tx int8 DEFAULT txid_current(), level text DEFAULT current_setting('transaction_isolation'),
        timeouts text[] DEFAULT ARRAY[
            current_setting('statement_timeout'), current_setting('lock_timeout'),
            current_setting('idle_in_transaction_session_timeout')
        ],
        read_only text DEFAULT current_setting('default_transaction_read_only'), backend int DEFAULT pg_backend_pid()
    );
    CREATE TABLE @.commits (id text, at timestamptz DEFAULT clock_timestamp());
    CREATE FUNCTION @.note_commit() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0 AS $$ BEGIN
        INSERT INTO @.commits VALUES (NEW.id);
        EXECUTE NEW.at_commit;
        RETURN NULL;
    END $$;
    CREATE CONSTRAINT TRIGGER note_commit AFTER INSERT ON @.seen INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION @.note_commit()";

/// A handler that notes what it sees. The commit of the message `reload` makes the server reload its settings.
#[derive(Clone)]
pub(super) struct Note(pub(super) String);

#[async_trait]
impl<S: TransactionalStore<Tx: Sql>> TxHandler<S> for Note {
    async fn handle(&self, context: Context, tx: &mut S::Tx) -> Result<Reply, Failure> {
        let id = context.key().id().as_str();
        let at_commit = if id == "reload" { "SELECT pg_reload_conf(), pg_sleep(0.02)" } else { "SELECT" };
        tx.run(format!("INSERT INTO {}.seen VALUES ('{id}', '{at_commit}')", self.0)).await?;
        Ok(Reply::none())
    }
}
