//! Builds a receiver in `wait` mode, which runs the handler while the sender waits.

use std::sync::Arc;

use einmal::__private::{ErasedIdempotent, defaults, log_settings, monitor_webhook};
use einmal::{
    DedupStore, Handler, InTx, InboxMode, InvalidSetting, Policy, Scope, Settings, TransactionalStore,
    TxHandler,
};
use tokio_util::sync::CancellationToken;

use super::{AnyFormat, OnSpan, Recover, WebhookReceiverBuilder};
use crate::webhook::receiver::rejection::OnReject;
use crate::webhook::receiver::{ProcessEvent, ReceiverMode, WebhookReceiver};

impl WebhookReceiverBuilder {
    /// Builds a receiver in `wait` mode, which runs `handler` while the sender waits and stores outcomes in `store`.
    ///
    /// # Errors
    /// Fails if a setting is out of range or not supported by the store. It also fails if the sender, like GitHub,
    /// neither [retries](crate::webhook::Provider::comes_back) nor [reads](crate::webhook::Provider::reading) the handler's result.
    pub fn build<S: DedupStore, H: Handler>(
        self,
        store: S,
        handler: H,
    ) -> Result<WebhookReceiver, InvalidSetting> {
        self.build_run(store, handler)
    }

    /// Like [`build`](Self::build), but runs `handler` in the transaction that stores its outcome.
    ///
    /// # Errors
    /// Fails in the same cases as [`build`](WebhookReceiverBuilder::build).
    pub fn build_in_tx<S: TransactionalStore, H: TxHandler<S>>(
        self,
        store: S,
        handler: H,
    ) -> Result<WebhookReceiver, InvalidSetting> {
        let store = Arc::new(store);
        self.build_waiting(Arc::<S>::clone(&store), Arc::new(InTx::new(store, handler)))
    }

    /// For `einmal-app`: like [`build`](Self::build), for any kind of handler.
    #[doc(hidden)]
    pub fn build_run<S: DedupStore, H: einmal::Run>(
        self,
        store: S,
        handler: H,
    ) -> Result<WebhookReceiver, InvalidSetting> {
        self.build_waiting(Arc::new(store), Arc::new(handler))
    }

    fn build_waiting(
        mut self,
        store: Arc<dyn DedupStore>,
        handler: Arc<dyn einmal::Run>,
    ) -> Result<WebhookReceiver, InvalidSetting> {
        self.refuse_settings_of_accept_mode()?;
        let scope = self.scope()?;
        if self.provider.needs_accept_mode() {
            let problem = "never retries, so wait mode would lose an event whenever the handler fails: use \
                `Service::accept_webhook` or `build_accepting`, which keeps the stored IDs";
            return Err(InvalidSetting::new("provider", problem));
        }
        if self.worker.is_some() || self.bound.is_some() {
            tracing::warn!(%scope, "`worker` and `bound` have no effect outside accept mode: set `max_running` instead");
        }
        let max_result = store.capabilities().max_value;
        let policy = self.policy_or(defaults::waiting_webhook(self.dead_letters.is_some(), max_result));
        let settings = self.take_settings(scope.clone(), policy);
        log_settings(&settings);
        let settings = match self.dead_letters.clone() {
            Some(dead_letters) => settings.dead_letters(dead_letters),
            None => settings.retry_rejected(),
        };
        let idempotent = ErasedIdempotent::new(store, handler, settings)?;
        monitor_webhook(&idempotent);
        let unusable = idempotent.unusable_messages();
        let process = process_with(idempotent, self.on_reject.take());
        Ok(self.receiver(&scope, ReceiverMode::Wait(process), unusable))
    }

    fn refuse_settings_of_accept_mode(&self) -> Result<(), InvalidSetting> {
        let problem = "requires accept mode: use `Service::accept_webhook` or `build_accepting`";
        if !self.ordering_keys.is_empty() {
            return Err(InvalidSetting::new("ordering_key", problem));
        }
        if self.hook.is_some() {
            return Err(InvalidSetting::new("on_dead_letter", problem));
        }
        if self.retries.iter().any(Option::is_some) {
            return Err(InvalidSetting::new("durable_retries", problem));
        }
        Ok(())
    }

    /// Moves what concerns the handler into its settings. The receiver keeps a handle of the mode.
    fn take_settings(&mut self, scope: Scope, policy: Policy) -> Settings {
        let mut settings = Settings::new(scope)
            .inbox_mode(InboxMode::ClaimFirst)
            .policy(policy)
            .identify(self.identify())
            .fingerprint(self.fingerprint.clone())
            .clock(Arc::clone(&self.clock))
            .mode(self.mode.get_or_insert_default().clone());
        if let Some(AnyFormat(format)) = self.format.take() {
            settings = settings.format(format);
        }
        if let Some(outbox) = self.outbox.take() {
            settings = settings.outbox(outbox);
        }
        if let Some(Recover(recover)) = self.recover.take() {
            settings = settings.recover(recover);
        }
        if let Some(OnSpan(hook)) = self.on_span.take() {
            settings = settings.on_span(hook);
        }
        settings
    }
}

/// Returns the function that processes each verified event.
fn process_with(idempotent: ErasedIdempotent, on_reject: Option<OnReject>) -> Box<ProcessEvent> {
    Box::new(move |delivery| {
        let idempotent = idempotent.clone();
        let on_reject = on_reject.clone();
        Box::pin(async move {
            let cancel = CancellationToken::new();
            let Some(on_reject) = on_reject else {
                return Ok(idempotent.process(&delivery, &cancel).await);
            };
            idempotent
                .process_or_rejection(&delivery, &cancel)
                .await
                .map_err(|reason| on_reject.respond(&reason))
        })
    })
}
