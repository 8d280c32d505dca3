//! A router whose messages share transactions, except for those of one route.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use einmal::__private::adapt::{AttemptTimer, Batch, Effects, LookupStore, Routed, Running, run_routes};
use einmal::__private::tx_capacity::TxCapacity;
use einmal::claim::Claim;
use einmal::{Context, Delivery, Failure, InTx, Policy, Run};

use crate::database::Client;
use crate::process::App;

pub(crate) struct Router(InTx<Client, App>);

impl Router {
    pub(crate) fn new(store: Client, app: App) -> Self {
        Self(InTx::new(Arc::new(store), app))
    }
}

#[async_trait]
impl Run for Router {
    fn run_within<'a>(
        &'a self,
        context: Context,
        claim: &'a Claim,
        timer: &'a AttemptTimer<'a>,
    ) -> Running<'a> {
        self.0.run_within(context, claim, timer)
    }

    fn batch(&self, policy: &Policy) -> Option<(usize, Duration)> {
        self.0.batch(policy)
    }

    async fn run_batch(&self, batch: Batch<'_>) -> Result<Effects, Failure> {
        run_routes(self, batch).await
    }

    fn has_routes(&self) -> bool {
        true
    }

    /// The payload is the message's number. Three of ten messages run singly, two of them in a row.
    fn route(&self, delivery: &Delivery) -> Routed<'_> {
        match delivery.data().and_then(|data| data.last()) {
            Some(b'2' | b'6' | b'7') => Routed::Single,
            _ => self.0.route(delivery),
        }
    }

    fn uses_transactions(&self) -> bool {
        true
    }

    fn commits_on_server(&self) -> bool {
        self.0.commits_on_server()
    }

    fn lookup_store(&self) -> Option<Arc<dyn LookupStore>> {
        self.0.lookup_store()
    }

    fn tx_capacity(&self, context: &Context) -> Option<&TxCapacity> {
        self.0.tx_capacity(context)
    }
}
