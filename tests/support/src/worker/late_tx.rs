//! A handler that takes its slot only when it begins its transaction.

use std::sync::Arc;

use async_trait::async_trait;
use einmal::__private::adapt::{AttemptTimer, Running};
use einmal::claim::Claim;
use einmal::{Context, Failure, InTx, Reply, Run, TxHandler};

use super::Journal;
use crate::database::{Client, Tx};

/// Behaves like a handler with a `prepare` step if `has_step` is set, and otherwise like one inside middleware.
pub struct LateTx {
    inner: InTx<Client, Record>,
    has_step: bool,
}

impl LateTx {
    pub fn new(store: &Client, runs: &Journal, has_step: bool) -> Self {
        Self { inner: InTx::new(Arc::new(store.clone()), Record(runs.clone())), has_step }
    }
}

#[async_trait]
impl Run for LateTx {
    fn run_within<'a>(
        &'a self,
        context: Context,
        claim: &'a Claim,
        timer: &'a AttemptTimer<'a>,
    ) -> Running<'a> {
        if self.has_step {
            timer.mark_started();
        }
        self.inner.run_within(context, claim, timer)
    }
}

struct Record(Journal);

#[async_trait]
impl TxHandler<Client> for Record {
    async fn handle(&self, context: Context, _: &mut Tx) -> Result<Reply, Failure> {
        self.0.append(context.key().id().as_str());
        Ok(Reply::none())
    }
}
