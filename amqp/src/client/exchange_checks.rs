//! Warns of declarations and bindings that the broker accepts, although they don't fit the existing exchanges.

use std::collections::BTreeSet;

use lapin::{Connection, ExchangeKind};

use crate::client::bindings::{Exchange, has_other_options};
use crate::client::channel::ConsumerState;
use crate::client::check::rejection;
use crate::client::connection::BrokerError;

impl ConsumerState {
    pub(crate) async fn check_exchanges(&self, connection: &Connection) -> Result<(), BrokerError> {
        let queue = self.config.queue();
        let bindings = &self.config.bindings;
        for exchange in &bindings.exchanges {
            let reply = self.reply_to_declaration(connection, exchange).await?;
            if has_other_options(&reply) {
                tracing::warn!(
                    queue,
                    exchange = exchange.name,
                    reply,
                    "the exchange exists with other options, and is used as it is: pass them to \
                     `declare_exchange_with`, or its publishers can't declare it once this consumer has recreated it"
                );
            }
        }
        Ok(())
    }

    pub(crate) fn check_keys(&self) {
        let queue = self.config.queue();
        let bindings = &self.config.bindings;
        let plain = bindings.keys.iter().filter(|binding| binding.arguments.is_none());
        let plain: BTreeSet<&String> = plain.map(|binding| &binding.exchange).collect();
        for exchange in plain {
            if self.is_headers_exchange(exchange) {
                tracing::warn!(
                    queue,
                    exchange,
                    "a headers exchange ignores the key of `bind`, so the queue receives all of its messages: pass the \
                     headers to `bind_with`, and remove the binding without arguments on the broker"
                );
            }
        }
    }

    /// The broker shows the type of any other exchange only in a rejection, which lapin and the broker would log as an
    /// error at each start of a healthy program.
    fn is_headers_exchange(&self, name: &str) -> bool {
        let mut declared = self.config.bindings.exchanges.iter();
        matches!(name, "amq.headers" | "amq.match")
            || declared.any(|exchange| exchange.name == name && exchange.kind == ExchangeKind::Headers)
    }

    /// Returns the text of the broker's rejection, which is empty if it accepts the declaration.
    async fn reply_to_declaration(
        &self,
        connection: &Connection,
        exchange: &Exchange,
    ) -> Result<String, BrokerError> {
        let channel = self.broker.with_timeout(connection.create_channel()).await?;
        if let Some((_, text)) = rejection(self.broker.with_timeout(exchange.declare(&channel)).await)? {
            return Ok(text);
        }
        self.broker.with_timeout(channel.close(200, "done".into())).await?;
        Ok(String::new())
    }
}
