//! What the faults need of a broker, whichever it is.

use anyhow::Result;
use async_trait::async_trait;
use rustix::process::Signal;

use super::ledger::Ledger;
use super::producer::Producer;
use crate::proxy::Proxy;

/// A broker of the run's own, with one topic or queue, and one for its dead letters.
#[async_trait]
pub trait Broker: Send {
    /// As the program of the worker wants it.
    fn source(&self) -> String;

    /// Sends so many messages a second through all faults.
    ///
    /// # Errors
    /// When it can't be started.
    fn produce(&self, per_second: usize) -> Result<Producer>;

    /// What the worker comes through.
    fn proxy(&self) -> &Proxy;

    /// Sends its process a signal.
    ///
    /// # Errors
    /// When it is gone.
    fn signal(&self, signal: Signal) -> Result<()>;

    /// Waits for the end of its process.
    ///
    /// # Errors
    /// When there is none.
    fn wait(&mut self) -> Result<()>;

    /// Starts its process again, and waits until it answers.
    ///
    /// # Errors
    /// When it does not.
    async fn run(&mut self) -> Result<()>;

    /// Holds what it says is settled against what is.
    ///
    /// # Errors
    /// When the ledger can't be read.
    async fn check(&self, ledger: &mut Ledger) -> Result<()>;

    /// How many messages it counts as done, of so many. It may be busy with coming back: then it has done none.
    async fn done(&self, produced: usize, ledger: &Ledger) -> usize;

    /// The dead letters: the id of each one's message, and its own.
    ///
    /// # Errors
    /// When they can't be read.
    async fn dead_letters(&self) -> Result<Vec<(String, String)>>;
}
