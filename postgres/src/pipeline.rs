//! Sends several statements in one round trip.
//!
//! The client sends a statement when its future is first polled. So every statement is prepared beforehand, or else a
//! later one could overtake it.

use futures_util::FutureExt;
use futures_util::future::try_join;
use tokio_postgres::{Error, Statement};

use crate::pool::Param;
use crate::session::Session;

/// A statement that can be sent without waiting for the server.
pub(crate) struct ReadyStatement<'a> {
    session: &'a Session,
    sql: &'a str,
    params: &'a [Param<'a>],
    prepared: Option<Statement>,
}

impl<'a> ReadyStatement<'a> {
    /// Prepares the statement, unless it is cached or a `pooler` would not preserve it.
    pub(crate) async fn new(
        session: &'a Session,
        pooler: bool,
        sql: &'a str,
        params: &'a [Param<'a>],
    ) -> Result<Self, Error> {
        let types: Vec<_> = params.iter().map(|(_, kind)| kind.clone()).collect();
        let prepared = if pooler { None } else { Some(session.prepare_typed_cached(sql, &types).await?) };
        Ok(Self { session, sql, params, prepared })
    }

    /// Runs the statement, and returns the number of rows that it affected.
    pub(crate) async fn execute(&self) -> Result<u64, Error> {
        match &self.prepared {
            Some(statement) => {
                let values: Vec<_> = self.params.iter().map(|(value, _)| *value).collect();
                self.session.execute(statement, &values).await
            }
            None => self.session.execute_typed(self.sql, self.params).await,
        }
    }
}

/// Sends `first` and `then` in this order. The error belongs to `first`. If the client refuses to send `first`, `then` is
/// not sent either.
pub(crate) fn pipeline<A, B>(
    first: impl Future<Output = Result<A, Error>>,
    then: impl Future<Output = B>,
) -> impl Future<Output = Result<(A, B), Error>> {
    try_join(first, then.map(Ok))
}
