//! The servers and the replicas of a run. It applies faults to them, and collects the results at the end.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use einmal::{Clock, SystemClock};
use einmal_services::proxy::Proxy;
use einmal_services::wait::Wait;
use rustix::process::Signal;
use tokio::time::sleep;

use super::bad_deploy::{self, BadDeploy};
use super::broker::{Broker, Receipt};
use super::kafka::Kafka;
use super::load::Load;
use super::payment::Payment;
use super::plan::{Event, Fault};
use super::rabbitmq::RabbitMq;
use super::replica::Replica;
use super::report::{Failover, Report};
use super::store::Store;
use super::{BrokerKind, Settings, TICK};
use crate::running::{Progress, WAIT_TIMEOUT, until};

/// The pause between two checks while the replicas catch up. Each check costs the servers some work.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time within which health issues must clear. Some describe the last few minutes.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(360);
/// A consumer that stops for an operator names this variable. A later restart of its replica could hide that stop.
const CONFIRMATION: &str = "EINMAL_ACCEPT=";

pub(super) struct Rig {
    bad_deploy: Option<BadDeploy>,
    bad_deploy_switch: PathBuf,
    // The replicas are dropped before their servers.
    replicas: Vec<Replica>,
    broker: Box<dyn Broker>,
    store: Store,
    is_database_down: bool,
    failovers: Vec<Failover>,
    receipts: Vec<Receipt>,
}

async fn start_broker(kind: BrokerKind) -> Result<Option<Box<dyn Broker>>> {
    Ok(match kind {
        BrokerKind::Kafka => Kafka::start().await?.map(|broker| Box::new(broker) as Box<dyn Broker>),
        BrokerKind::Amqp => RabbitMq::start().await?.map(|broker| Box::new(broker) as Box<dyn Broker>),
    })
}

impl Rig {
    /// Starts the servers and the replicas, and waits until those are healthy. Returns `None` if a server is not
    /// installed.
    pub(super) async fn start(settings: &Settings, logs: &Path) -> Result<Option<Self>> {
        let Some(broker) = start_broker(settings.broker).await? else { return Ok(None) };
        let Some(store) = Store::start(settings.store).await? else { return Ok(None) };
        let mut rig = Self {
            bad_deploy: None,
            bad_deploy_switch: bad_deploy::switch(logs),
            replicas: Vec::new(),
            broker,
            store,
            is_database_down: false,
            failovers: Vec::new(),
            receipts: Vec::new(),
        };
        let mut links = Vec::new();
        for _ in 0..settings.store.replicas() {
            links.push(rig.broker.link().await?);
        }
        let ports = Vec::from_iter(links.iter().map(|link| link.address().port()));
        // The replicas start one after the other, so that the first is the reader of RabbitMQ's queue.
        for (index, link) in links.into_iter().enumerate() {
            let others = Vec::from_iter(ports.iter().copied().filter(|port| *port != link.address().port()));
            let name = format!("replica-{index}");
            let replica = Replica::new(name, settings, &*rig.broker, link, &others, &rig.store, logs).await?;
            rig.replicas.push(replica);
            let issues = rig.wait_for_health(WAIT_TIMEOUT).await?;
            ensure!(issues.is_empty(), "the replicas did not become healthy: {issues:?}");
        }
        Ok(Some(rig))
    }

    pub(super) async fn publish(&self, payments: &[Payment]) -> Result<()> {
        self.broker.publish(payments).await
    }

    /// Begins a bad deploy, and publishes the backlog that it meets.
    pub(super) async fn deploy_bug(&mut self, backlog: &[Payment]) -> Result<()> {
        let affected = backlog.iter().filter(|payment| payment.rejection_millis.is_some());
        let affected = affected.map(|payment| payment.id.clone()).collect();
        let switch = self.bad_deploy_switch.clone();
        self.bad_deploy = Some(BadDeploy::begin(switch, self.store.operator_access(), affected)?);
        self.publish(backlog).await
    }

    pub(super) fn supervise(&mut self) -> Result<()> {
        self.replicas.iter_mut().try_for_each(|replica| replica.supervise(self.is_database_down))
    }

    /// Begins or ends a fault.
    pub(super) async fn apply(&mut self, event: &Event) -> Result<()> {
        // A signal must not hide that a replica has just exited by itself.
        self.supervise()?;
        self.announce(&event.to_string())?;
        let replica = self.replicas.get_mut(event.replica).context("no such replica")?;
        match (event.fault, event.begins) {
            (Fault::Kill, true) => replica.kill(),
            (Fault::Terminate, true) => replica.terminate()?,
            (Fault::Kill | Fault::Terminate, false) => replica.allow_start(),
            (Fault::Pause, true) => replica.signal(Signal::STOP)?,
            (Fault::Pause, false) => replica.signal(Signal::CONT)?,
            (Fault::ResetBrokerLink | Fault::HoldBrokerLink, _) => apply_to_link(&replica.broker_link, event),
            (Fault::ResetDatabaseLink | Fault::HoldDatabaseLink, begins) => {
                replica.has_database_link_fault = begins;
                apply_to_link(replica.database_link.as_ref().context("sled has no link")?, event);
            }
            (Fault::CrashDatabase, true) => {
                self.is_database_down = true;
                self.store.server()?.kill()?;
            }
            (Fault::CrashDatabase, false) => {
                self.store.server()?.start(&[])?;
                self.is_database_down = false;
            }
            (Fault::Failover | Fault::FailoverWithReplicas, true) => self.store.create_standby()?,
            (Fault::Failover, false) => self.fail_over(event.duration, 0).await?,
            (Fault::FailoverWithReplicas, false) => self.fail_over(event.duration, event.replica + 1).await?,
        }
        Ok(())
    }

    /// Kills the primary together with the first replicas, and promotes the standby.
    async fn fail_over(&mut self, lag: Duration, killed_replicas: usize) -> Result<()> {
        // This excuses a replica that is still starting.
        self.is_database_down = true;
        self.supervise()?;
        let primary = self.store.rows().await?;
        self.replicas.iter_mut().take(killed_replicas).try_for_each(Replica::crash)?;
        self.store.server()?.kill()?;
        self.store.promote_standby()?;
        let standby = self.store.rows().await?;
        self.store.move_links(self.replicas.iter().filter_map(|replica| replica.database_link.as_ref()))?;
        self.is_database_down = false;
        let failover = Failover { lag_seconds: lag.as_secs(), killed_replicas, primary, standby };
        self.announce(&format!("the standby is promoted: {failover:?}"))?;
        self.failovers.push(failover);
        Ok(())
    }

    /// Prints the line, and writes it into every replica's log.
    fn announce(&self, line: &str) -> Result<()> {
        eprintln!("{line}");
        self.replicas.iter().try_for_each(|replica| replica.note(line))
    }

    /// Lets the replicas catch up, stops them, and compares the results with `load`. All faults must have ended.
    pub(super) async fn finish(&mut self, load: &Load, report: &mut Report) -> Result<()> {
        let start = SystemClock.monotonic();
        report.violations.extend(self.catch_up(load).await?);
        report.catch_up_seconds = (SystemClock.monotonic() - start).as_secs();
        if let Some(bad_deploy) = self.bad_deploy.take() {
            report.violations.extend(bad_deploy.end().await?);
        }
        report.violations.extend(self.wait_for_health(HEALTH_TIMEOUT).await?);
        self.stop().await?;

        report.failovers.append(&mut self.failovers);
        self.receipts.extend(self.broker.new_receipts().await?);
        report.judge(load, &self.store.ledger().await?, &self.receipts);
        report.dead_letters = self.store.queued().await?.dead_letters + self.broker.dead_letters().await?;
        for replica in &mut self.replicas {
            report.failed_starts += replica.failed_starts;
            report.violations.append(&mut replica.violations);
            report.violations.extend(replica.log_lines(&["panicked at", CONFIRMATION])?);
            report.add_warnings(replica.log_lines(&[" WARN ", " ERROR "])?);
        }
        Ok(())
    }

    /// Waits until every payment is booked and has its receipt, and neither the store nor the broker has a message left.
    /// If that stalls, it returns a description of the stall, so that the report can still name what is missing.
    async fn catch_up(&mut self, load: &Load) -> Result<Option<String>> {
        let mut progress = Progress::new("unfinished messages", 0);
        let mut arrived = HashSet::new();
        loop {
            self.supervise()?;
            let receipts = self.broker.new_receipts().await?;
            arrived
                .extend(receipts.iter().map(|receipt| (receipt.booking.account, receipt.booking.sequence)));
            self.receipts.extend(receipts);
            let missing =
                load.payments().saturating_sub(arrived.len()) + self.store.unbooked(load.payments()).await?;
            // The broker is checked before the store, because messages move only in that direction.
            let unsettled = if missing == 0 { self.broker.unsettled().await? } else { 0 };
            let waiting = if missing == 0 { self.store.queued().await?.waiting } else { 0 };
            match progress.has_reached_target(missing + unsettled + waiting) {
                Ok(true) => return Ok(None),
                Ok(false) => sleep(CHECK_INTERVAL).await,
                Err(_) => return self.describe_stall(missing).await.map(Some),
            }
        }
    }

    async fn describe_stall(&self, missing: usize) -> Result<String> {
        let unsettled = self.broker.unsettled().await?;
        let waiting = self.store.queued().await?.waiting;
        let health = self.health_issues().await;
        Ok(format!(
            "the service has stalled with {missing} bookings and receipts missing, {unsettled} messages unsettled on \
             the broker, and {waiting} waiting in the store: {health:?}"
        ))
    }

    async fn health_issues(&self) -> Vec<String> {
        let mut issues = Vec::new();
        for replica in &self.replicas {
            issues.extend(replica.health_issues(!self.failovers.is_empty()).await);
        }
        issues
    }

    /// Waits until all replicas are healthy at the same time. Returns the issues that remain after `timeout`.
    async fn wait_for_health(&mut self, timeout: Duration) -> Result<Vec<String>> {
        let mut wait = Wait::new("healthy replicas", timeout).every(5 * TICK);
        loop {
            self.supervise()?;
            let issues = self.health_issues().await;
            if issues.is_empty() || wait.sleep().await.is_err() {
                return Ok(issues);
            }
        }
    }

    /// Shuts all replicas down gracefully, and keeps them down.
    pub(super) async fn stop(&mut self) -> Result<()> {
        self.supervise()?;
        self.replicas.iter_mut().try_for_each(Replica::terminate)?;
        until("the replicas to exit", || {
            self.supervise()?;
            Ok(!self.replicas.iter().any(Replica::has_process))
        })
        .await
    }

    /// Starts the replicas again after [`stop`](Self::stop).
    pub(super) fn restart(&mut self) -> Result<()> {
        self.replicas.iter_mut().for_each(Replica::allow_start);
        self.supervise()
    }
}

fn apply_to_link(link: &Proxy, event: &Event) {
    match event.fault {
        _ if !event.begins => link.resume(),
        Fault::HoldBrokerLink | Fault::HoldDatabaseLink => link.stall(),
        _ => link.down(),
    }
}
