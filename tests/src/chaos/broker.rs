//! The interface through which a chaos run controls Kafka or RabbitMQ.

use anyhow::Result;
use async_trait::async_trait;
use rustix::process::Signal;

use super::ledger::Ledger;
use super::producer::Producer;
use einmal_services::proxy::Proxy;

/// A dedicated broker with one topic or queue, and another for its dead letters.
#[async_trait]
pub trait Broker: Send {
    /// Returns the `SOURCE` argument for the worker program.
    fn source(&self) -> String;

    /// Returns an environment variable for the worker program, if it needs one.
    fn worker_variable(&self) -> Option<(&'static str, &'static str)> {
        None
    }

    /// Describes the broker's view of its consumers, for the report of a stall.
    fn describe(&self) -> String {
        String::new()
    }

    /// Starts a producer that keeps sending at this rate, despite faults.
    ///
    /// # Errors
    /// If the producer can't be created.
    fn produce(&self, per_second: usize) -> Result<Producer>;

    /// Returns the proxy through which the worker connects.
    fn proxy(&self) -> &Proxy;

    /// Sends a signal to the broker process.
    ///
    /// # Errors
    /// If the broker is not running.
    fn signal(&self, signal: Signal) -> Result<()>;

    /// Waits until the broker process has exited.
    ///
    /// # Errors
    /// If the broker is not running.
    fn wait(&mut self) -> Result<()>;

    /// Starts the broker process again, and waits until it is ready.
    ///
    /// # Errors
    /// If the broker does not start.
    async fn run(&mut self) -> Result<()>;

    /// Compares what the broker considers settled with what the worker has settled, and records violations in
    /// `ledger`.
    ///
    /// # Errors
    /// If the worker's logs can't be read.
    async fn check(&self, ledger: &mut Ledger) -> Result<()>;

    /// Returns how many of the `produced` messages are settled on the broker. The count can be too low while the
    /// broker is restarting.
    async fn done(&self, produced: usize, ledger: &Ledger) -> usize;

    /// Returns the message ID and the dead-letter ID of each dead letter.
    ///
    /// # Errors
    /// If the dead letters can't be read.
    async fn dead_letters(&self) -> Result<Vec<(String, String)>>;
}
