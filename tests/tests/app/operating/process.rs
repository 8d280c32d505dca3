//! One process of a deployment, which shuts down gracefully or is killed.

use std::net::SocketAddr;

use einmal::worker::Health;
use einmal_app::{CancellationToken, Service, ServiceHandle};
use einmal_test_support::ledger::Ledger;
use futures_util::{FutureExt, TryFutureExt};
use serde_json::Value;
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;

use super::senders::Backlog;
use super::sources::{Feed, post_to};
use crate::common::{TIMEOUT, get, listener};

enum Probes {
    Served(SocketAddr),
    Mounted(ServiceHandle),
}

/// Dropping it kills the process. Tasks that survive this have lost their database and their source.
pub(super) struct Process {
    main: AbortOnDropHandle<anyhow::Result<()>>,
    signal: CancellationToken,
    probes: Probes,
    connection: Ledger,
    _senders: JoinSet<()>,
}

impl Process {
    pub(super) async fn start(
        service: Service<Ledger>,
        feed: Feed,
        backlog: Backlog,
        connection: Ledger,
    ) -> Self {
        let (signal, mut senders) = (CancellationToken::new(), JoinSet::new());
        let signalled = signal.clone().cancelled_owned();
        let (main, probes) = if matches!(feed, Feed::Server) {
            let (ops, address) = listener();
            let run = service.serve_ops(ops).run_until(signalled);
            (tokio::spawn(run.inspect_err(|error| eprintln!("{error:#}"))), Probes::Served(address))
        } else {
            let (einmal, running) = service.start().await.unwrap();
            let main = if let Feed::Loop(process) = feed {
                let consume = signal.clone().run_until_cancelled_owned(backlog.consume(process));
                tokio::spawn(running.run_until(consume.map(drop)))
            } else {
                match feed {
                    Feed::Producer(offer) => senders.spawn(backlog.send_in_order(offer)),
                    Feed::HttpInOrder => senders.spawn(backlog.send_in_order(post_to(einmal.routes()))),
                    _ => senders.spawn(backlog.send_concurrently(post_to(einmal.routes()))),
                };
                tokio::spawn(running.run_until(signalled))
            };
            (main, Probes::Mounted(einmal))
        };
        Self { main: AbortOnDropHandle::new(main), signal, probes, connection, _senders: senders }
    }

    pub(super) fn has_exited(&self) -> bool {
        self.main.is_finished()
    }

    pub(super) fn signal(&self) {
        self.signal.cancel();
    }

    pub(super) async fn stop(mut self) {
        self.signal();
        tokio::time::timeout(TIMEOUT, &mut self.main).await.unwrap().unwrap().unwrap();
    }

    pub(super) async fn health(&self) -> Health {
        match &self.probes {
            Probes::Mounted(einmal) => einmal.health(),
            Probes::Served(address) => {
                let (status, response) = get(*address, "/ready").await;
                let body: Value = serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap();
                let reasons = serde_json::from_value(body["reasons"].clone()).unwrap();
                Health { live: body["live"] == true, ready: status == 200, reasons }
            }
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.connection.set_unavailable(true);
    }
}
