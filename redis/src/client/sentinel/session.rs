//! The two connections to one Sentinel: one for queries, and one for its events.
//!
//! An event only prompts a poll, so a missed event can't leave the store waiting or on the wrong primary.

use std::collections::HashMap;

use einmal::__private::Dialer;
use einmal::check::Finding;
use futures_util::StreamExt;
use redis::aio::PubSub;
use redis::{RedisError, cmd};
use tokio::time::timeout;

use crate::address::Endpoint;
use crate::client::check::unless_rejected;
use crate::client::connection::Connection;
use crate::client::error::{CallError, Cause};
use crate::client::topology::primary_of;
use crate::config::RedisConfig;

const EVENTS: [&str; 4] = ["+try-failover", "+elected-leader", "+promoted-slave", "+switch-master"];
/// Once in this many polls, the other Sentinels are listed and the subscription is tested.
const POLLS_PER_REFRESH: u64 = 10;

type Fields = HashMap<String, String>;

/// What one Sentinel knows.
#[derive(Debug)]
pub(crate) struct Report {
    pub(super) primary: Endpoint,
    /// Increases with each failover. It is 0 if the Sentinel does not report it.
    pub(super) epoch: u64,
    /// Whether this Sentinel is about to replace `primary`.
    pub(super) is_failing_over: bool,
    pub(crate) peers: Vec<Endpoint>,
}

/// A command that the Sentinel has refused is not repeated, because it logs each denial.
pub(crate) struct Session<'a> {
    name: &'a str,
    connection: Connection,
    /// `None` if `SUBSCRIBE` is refused.
    events: Option<PubSub>,
    /// `None` if `SENTINEL SENTINELS` is refused.
    peers: Option<Vec<Endpoint>>,
    /// `None` if `SENTINEL MASTER` is refused.
    state: Option<Fields>,
    /// The primary that the Sentinel named last.
    primary: Option<Endpoint>,
    polls: u64,
}

impl<'a> Session<'a> {
    /// Connects, subscribes, and returns the first report on the primary `name`.
    pub(crate) async fn open(
        config: &RedisConfig,
        endpoint: &Endpoint,
        name: &'a str,
    ) -> Result<(Self, Report), CallError> {
        let (connection, hello) = Connection::open(config, endpoint).await?;
        let subscribe = async {
            let failed = |error: RedisError| CallError::from_redis_error(endpoint, &error);
            let stream = config
                .connector
                .connect(endpoint, config.timeout, &Dialer::default())
                .await
                .map_err(|error| failed(error.into()))?;
            let events =
                Some(PubSub::new(&hello.login.set_skip_set_lib_name(), stream).await.map_err(failed)?);
            let mut session = Self {
                name,
                connection,
                events,
                peers: Some(Vec::new()),
                state: Some(Fields::new()),
                primary: None,
                polls: 0,
            };
            let report = session.poll().await?;
            Ok((session, report))
        };
        timeout(config.timeout, subscribe).await.map_err(|_| timed_out())?
    }

    /// Waits until the Sentinel announces a step of a failover, or closes the subscription.
    pub(super) async fn event(&mut self) {
        let Some(events) = &mut self.events else { return std::future::pending().await };
        if events.on_message().next().await.is_none() {
            self.connection.close();
        }
    }

    pub(super) async fn poll(&mut self) -> Result<Report, CallError> {
        if self.polls.is_multiple_of(POLLS_PER_REFRESH) {
            self.refresh().await?;
        }
        self.polls += 1;
        // The state belongs to a primary only if the Sentinel named that primary both before and after it.
        let primary = loop {
            if self.state.is_some() {
                let state = self.connection.query(cmd("SENTINEL").arg("MASTER").arg(self.name)).await;
                self.state = unless_rejected(state)?;
            }
            let primary = primary_of(&self.connection, self.name).await?;
            if self.primary.replace(primary.clone()).as_ref() == Some(&primary) {
                break primary;
            }
        };
        let field =
            |name: &str| self.state.as_ref().and_then(|state| state.get(name)).map_or("", String::as_str);
        let is_failing_over = match field("failover-state") {
            // After the promotion, the Sentinel already names the new primary.
            "" | "none" | "reconf_slaves" | "update_config" => false,
            // A Sentinel that needs votes may never get them.
            "wait_start" => field("flags").contains("force_failover"),
            _ => true,
        };
        let epoch = field("config-epoch").parse().unwrap_or_default();
        Ok(Report { primary, epoch, is_failing_over, peers: self.peers.clone().unwrap_or_default() })
    }

    async fn refresh(&mut self) -> Result<(), CallError> {
        // Subscribing again changes nothing, but detects a connection that a firewall has dropped.
        if let Some(events) = &mut self.events
            && let Err(error) = events.subscribe(&EVENTS).await
        {
            self.events =
                unless_rejected(Err(CallError::from_redis_error(&self.connection.endpoint, &error)))?;
        }
        if self.peers.is_some() {
            let peers =
                self.connection.query::<Vec<Fields>>(cmd("SENTINEL").arg("SENTINELS").arg(self.name)).await;
            self.peers = unless_rejected(peers)?.map(|peers| peers.iter().filter_map(live_peer).collect());
        }
        Ok(())
    }

    pub(crate) fn finding(&self) -> Finding {
        let sentinel = &self.connection.endpoint;
        let commands = [
            ("`SUBSCRIBE`", self.events.is_none()),
            ("`SENTINEL MASTER`", self.state.is_none()),
            ("`SENTINEL SENTINELS`", self.peers.is_none()),
        ];
        let refused: Vec<_> =
            commands.into_iter().filter_map(|(name, is_refused)| is_refused.then_some(name)).collect();
        if refused.is_empty() {
            return Finding::passed(
                "sentinel",
                format!("the Sentinel at {sentinel} announces its failovers"),
            );
        }
        Finding::warning(
            "sentinel",
            format!(
                "the Sentinel at {sentinel} refuses {}, so a planned failover can lose outcomes",
                refused.join(", ")
            ),
            "give its user `&* +subscribe +sentinel|master +sentinel|sentinels`",
        )
    }
}

/// Sentinels never forget a peer, so those that are down are left out.
fn live_peer(peer: &Fields) -> Option<Endpoint> {
    peer.get("flags").filter(|flags| !flags.contains("s_down"))?;
    Some(Endpoint { host: peer.get("ip")?.clone(), port: peer.get("port")?.parse().ok()? })
}

pub(super) fn timed_out() -> CallError {
    CallError::unavailable(Cause::Timeout, "it did not respond in time")
}

pub(crate) fn unwatched(sentinel: &Endpoint, failure: &CallError) -> Finding {
    Finding::warning(
        "sentinel",
        format!("the Sentinel at {sentinel} can't be watched: {}", failure.message()),
        "until that is fixed, start planned failovers on another Sentinel",
    )
}
