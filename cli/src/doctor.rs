//! `einmal doctor`: makes the checks of a starting worker on a store and a broker, without changing either. The checks
//! themselves are in the crates of the stores and the adapters.
//!
//! Invariant: A finding passes only for what was examined, and the rest is unchecked.
//! Tested by `skipped_checks_and_a_missing_broker_are_unchecked`.

mod broker;
#[cfg(feature = "kafka")]
mod kafka;
#[cfg(feature = "mqtt")]
mod mqtt;
#[cfg(feature = "nats")]
mod nats;
#[cfg(feature = "rabbitmq")]
mod rabbitmq;
mod report;
mod scope;
#[cfg(feature = "sqs")]
mod sqs;

use std::time::Duration;

use anyhow::{Result, bail};
use einmal::__private::{check_stored_messages, parse_duration};
use einmal::check::Finding;
use einmal::operator::Operator;
use einmal::{Policy, PolicyBuilder};

use self::broker::Broker;
use self::report::Target;
use crate::args::GlobalArgs;
use crate::exit::Exit;
use crate::store;

pub(crate) const HELP: &str = "\
Use the worker's credentials, because their permissions are checked:
  einmal doctor --store postgres://app@db/shop rabbitmq payments --declare

Exit codes:
  0  no check failed
  1  a check failed, or gave a warning with --strict
  2  invalid usage
  4  a server is unreachable, and no other check failed";

/// The name of a store or a broker, without any password, and its findings.
pub(crate) type Checked = (String, Vec<Finding>);

#[derive(clap::Args)]
#[command(subcommand_value_name = "BROKER", subcommand_help_heading = "Brokers")]
pub(crate) struct DoctorArgs {
    #[command(subcommand)]
    broker: Option<Broker>,
    /// Fail on warnings too.
    #[arg(long, global = true)]
    strict: bool,
    /// The time limit for all checks together.
    #[arg(long, global = true, value_name = "DURATION", default_value = "30s")]
    #[arg(value_parser = parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    scope: scope::ScopeArgs,
    #[command(flatten)]
    worker: WorkerArgs,
}

#[derive(clap::Args)]
#[command(next_help_heading = "The worker's policy, if it differs from the defaults")]
struct WorkerArgs {
    /// How long outcomes are retained.
    #[arg(long, global = true, value_name = "DURATION", value_parser = parse_duration)]
    retention: Option<Duration>,
    /// How often a message may fail.
    #[arg(long, global = true, value_name = "COUNT")]
    max_attempts: Option<u32>,
    /// How long a handler may run.
    #[arg(long, global = true, value_name = "DURATION", value_parser = parse_duration)]
    time_limit: Option<Duration>,
}

impl WorkerArgs {
    fn policy(&self) -> Result<Policy> {
        let policy = self.retention.into_iter().fold(Policy::builder(), PolicyBuilder::retention);
        let policy = self.max_attempts.into_iter().fold(policy, PolicyBuilder::max_attempts);
        Ok(self.time_limit.into_iter().fold(policy, PolicyBuilder::time_limit).build()?)
    }
}

pub(crate) async fn run(global: &GlobalArgs, args: &DoctorArgs) -> Result<Exit> {
    // Refuse an invalid policy even if no check reads it.
    args.worker.policy()?;
    let mut stranded = None;
    let store = store::is_given(global)
        .then_some(&mut stranded)
        .map(|stranded| Box::pin(check_store(global, args, stranded)));
    let broker = args.broker.as_ref().map(|broker| Box::pin(broker.check(&args.worker)));
    let omitted = match (&store, &broker) {
        (None, None) => {
            bail!("there is nothing to check: pass --store or set EINMAL_STORE, or name a broker")
        }
        (None, Some(_)) => Some(Target::omitted("store", "pass --store, or set EINMAL_STORE")),
        (Some(_), None) => Some(Target::omitted("broker", "name it, if the service has one")),
        (Some(_), Some(_)) => None,
    };
    let (store, broker) =
        tokio::try_join!(check("store", store, args.timeout), check("broker", broker, args.timeout))?;
    let targets: Vec<_> = store.into_iter().chain(broker).chain(omitted).collect();
    let exit = report::exit(&targets, args.strict);
    if global.json {
        let ok = exit == Exit::Success;
        crate::output::json(
            &serde_json::json!({ "ok": ok, "stranded_messages": stranded, "targets": targets }),
        )?;
    } else {
        report::print(&targets, stranded.unwrap_or_default())?;
    }
    Ok(exit)
}

/// Sets `stranded` to the number of stored messages without a running consumer, if the store can be read.
async fn check_store(global: &GlobalArgs, args: &DoctorArgs, stranded: &mut Option<u64>) -> Result<Checked> {
    let (name, mut findings) = store::check(global).await?;
    let mut projection = None;
    let mut stored = Err(anyhow::anyhow!("the store was not read"));
    let scopes = if findings.iter().any(Finding::is_failure) {
        Err(anyhow::anyhow!("an earlier check failed"))
    } else {
        let subscription = args.broker.as_ref().and_then(Broker::subscription);
        let read = async |operator: &_| {
            projection = Some(check_projection(operator).await);
            let scopes = args.scope.scopes(subscription.as_ref());
            stored = check_stored_messages(operator, &scopes).await.map_err(Into::into);
            scope::check(operator, &args.scope, subscription).await
        };
        Box::pin(store::read_unchanged(global, read)).await
    };
    findings
        .push(projection.unwrap_or_else(|| Finding::unchecked("projection", "the store was not read", "")));
    match stored {
        Ok((found, count)) => {
            findings.extend(found);
            *stranded = Some(count);
        }
        Err(error) => findings.push(Finding::unchecked("stored_messages", format!("{error:#}"), "")),
    }
    match scopes {
        Ok(found) => findings.extend(found),
        Err(error) if is_corrupt(&error) => {
            findings.retain(|finding| finding.check != "contents");
            let fix = "follow that advice, because a worker can't open this store";
            findings.push(Finding::failed("contents", error.to_string(), fix));
        }
        Err(error) => findings.push(scope::unchecked(error)),
    }
    Ok((name, findings))
}

fn is_corrupt(error: &anyhow::Error) -> bool {
    error.downcast_ref().map(einmal::StoreError::kind) == Some(einmal::StoreErrorKind::Corrupt)
}

async fn check_projection(operator: &Operator) -> Finding {
    match operator.projection().await {
        Ok(Some(projection)) => projection.finding(),
        Ok(None) => Finding::unchecked(
            "projection",
            "the steady size is known once a service has handled messages for half an hour",
            "make sure that the store can hold the message rate times the retention",
        ),
        Err(error) => Finding::unchecked("projection", format!("the rates can't be read: {error}"), ""),
    }
}

async fn check(
    kind: &'static str,
    checks: Option<impl Future<Output = Result<Checked>>>,
    limit: Duration,
) -> Result<Option<Target>> {
    let Some(checks) = checks else { return Ok(None) };
    let (name, mut findings) = tokio::time::timeout(limit, checks).await.unwrap_or_else(|_| {
        let found = format!("the checks did not finish within {limit:?}");
        let fix = "check the address and the network, or raise --timeout";
        Ok((
            "(no response)".to_owned(),
            vec![
                Finding::unreachable(found, fix),
                Finding::unchecked("all", "skipped because of the timeout", ""),
            ],
        ))
    })?;
    if kind == "broker" {
        let fix = "make sure that they exist, and that the worker may publish to them";
        findings.push(Finding::unchecked(
            "destinations",
            "outbox destinations are known only to the service",
            fix,
        ));
    }
    Ok(Some(Target { kind, name, findings }))
}
