//! The offline forms of `stats`, `show`, `forget` and `force`. They open an embedded store and use its [`DedupStore`]
//! methods directly, without a prompt or an audit entry.

use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, bail};
use einmal::__private::{refusal_to_forget, retention_of_force, with_warnings};
use einmal::claim::{Fence, ForceAnswer, ForgetAnswer, Phase, Record};
use einmal::operator::{Decided, Decision, Operator};
use einmal::store::embedded::{EmbeddedConfig, EmbeddedStore, Engine};
use einmal::{DedupKey, DedupStore, FailReason, Failed, StoredResult, Timestamp};

use crate::args::KeyArgs;
use crate::output::{errln, outln, warn};
use crate::text::{count, sanitize, shell_word};

pub(super) fn stats<E: Engine>(directory: &Path) -> Result<ExitCode> {
    with_existing_store::<E, _>(directory, async |store| {
        let stats = store.stats().await?;
        outln!("records        {}", stats.keys);
        outln!("interrupted    {}", stats.claims.unwrap_or_default());
        if let Some(bytes) = stats.bytes_on_disk {
            outln!("bytes on disk  {bytes}");
        }
        Ok(ExitCode::SUCCESS)
    })
}

pub(super) fn show<E: Engine>(directory: &Path, key: &KeyArgs) -> Result<ExitCode> {
    let key = key.key()?;
    with_existing_store::<E, _>(directory, async |store| {
        let Some(record) = store.get(&key).await? else {
            outln!("there is no record of {key}");
            return Ok(ExitCode::from(1));
        };
        print_record(&record)?;
        Ok(ExitCode::SUCCESS)
    })
}

fn print_record(record: &Record) -> Result<()> {
    let state = match &record.phase {
        Phase::InProgress { started: true, .. } => "its handler was interrupted; it runs again".to_owned(),
        Phase::InProgress { .. } => "claimed but never started; it runs again".to_owned(),
        Phase::Released { not_before } => {
            format!("released; it may run again from {}", format_time(*not_before))
        }
        Phase::Owed(reason) => format!("failed permanently ({}); its dead letter is pending", reason.code()),
        Phase::Completed(outcome) => {
            let result = match &outcome.result {
                StoredResult::None => "no result".to_owned(),
                StoredResult::Kept(bytes) => format!("a result of {}", count(bytes.len(), "byte", "bytes")),
                StoredResult::NotKept { len } => format!("a result of {len} bytes, too large to store"),
            };
            format!("completed by attempt {} at {}, with {result}", outcome.attempt, format_time(outcome.at))
        }
        Phase::Failed(failed) => {
            format!(
                "failed permanently ({}), and dead-lettered at {}",
                failed.reason.code(),
                format_time(failed.at)
            )
        }
    };
    let counters = record.counters;
    outln!("state          {state}");
    if let Phase::Owed(reason) | Phase::Failed(Failed { reason, .. }) = &record.phase {
        outln!("reason         {}", describe_reason(reason));
    }
    outln!("failures       {}", counters.failures);
    outln!("interruptions  {}", counters.interruptions);
    outln!("crashes        {}", counters.crashes);
    outln!("generation     {}", record.generation.get());
    outln!("fence          {}", record.fence.get());
    outln!("first claimed  {}", format_time(record.first_at));
    outln!("expires        {}", format_time(record.expires_at));
    Ok(())
}

/// Describes `reason` on one line, with control characters escaped.
fn describe_reason(reason: &FailReason) -> String {
    let text = match reason {
        FailReason::Attempts => "its handler failed the maximum number of times",
        FailReason::CrashLoop => "its process died each time that it ran in isolation",
        other => other.detail().unwrap_or(other.code()),
    };
    text.chars()
        .map(|c| if c.is_control() { c.escape_default().to_string() } else { c.to_string() })
        .collect()
}

/// Formats a timestamp from the store's own clock. That clock can lag behind the wall clock if the store could not
/// determine how long the machine was off.
fn format_time(time: Timestamp) -> String {
    const END_OF_9999: Duration = Duration::from_secs(253_402_300_799);
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_micros(time.as_micros()).min(END_OF_9999))
        .to_string()
}

pub(super) fn forget<E: Engine>(directory: &Path, key: &KeyArgs) -> Result<ExitCode> {
    let key = key.key()?;
    with_existing_store::<E, _>(directory, async |store| {
        suggest_redrive(directory, store, &key).await;
        let operator = with_warnings(Operator::new(store.clone()), warn);
        if let Some(Decided::Refused(reason)) = refusal_to_forget(&operator, &key).await? {
            bail!("{key} was not forgotten: {reason}");
        }
        let steps_up_to = operator.prepare_step_reset(&key, Decision::Forget).await?;
        match store.forget(&key).await? {
            ForgetAnswer::Forgotten => outln!("forgotten: the next delivery of {key} runs"),
            ForgetAnswer::Absent => outln!("there is no record of {key}"),
            ForgetAnswer::RefusedLive => bail!("{key} is claimed: its handler may be running"),
            ForgetAnswer::RefusedOwed => bail!("the dead letter of {key} is not published yet"),
        }
        reset_steps(&operator, &key, steps_up_to, Decision::Forget).await?;
        operator.forget_errors(&key).await?;
        Ok(ExitCode::SUCCESS)
    })
}

pub(super) fn force<E: Engine>(directory: &Path, key: &KeyArgs, retention: Duration) -> Result<ExitCode> {
    let key = key.key()?;
    with_existing_store::<E, _>(directory, async |store| {
        suggest_redrive(directory, store, &key).await;
        let operator = with_warnings(Operator::new(store.clone()), warn);
        let steps_up_to = operator.prepare_step_reset(&key, Decision::Force(retention)).await?;
        match store.force(&key, retention_of_force(&operator, &key, retention).await?).await? {
            ForceAnswer::Forced(fence) => {
                outln!("the next delivery of {key} runs, as generation {}", fence.get());
            }
            ForceAnswer::Absent => outln!("there is no record of {key}: its next delivery runs anyway"),
            ForceAnswer::RefusedLive => bail!("{key} is claimed: its handler may be running"),
        }
        reset_steps(&operator, &key, steps_up_to, Decision::Force(retention)).await?;
        Ok(ExitCode::SUCCESS)
    })
}

async fn reset_steps(
    operator: &Operator,
    key: &DedupKey,
    up_to: Option<Fence>,
    decision: Decision,
) -> Result<()> {
    let effect = decision.effect_on_steps(None, &operator.steps(key).await?);
    operator.reset_steps(key, up_to, decision).await?;
    if let Some(effect) = effect {
        outln!("{}", sanitize(effect));
    }
    Ok(())
}

/// Points to `redrive` if `key` has failed. A read error is ignored, because `forget` also removes damaged records.
async fn suggest_redrive(directory: &Path, store: &impl DedupStore, key: &DedupKey) {
    if let Ok(Some(Record { phase: Phase::Failed(_), .. })) = store.get(key).await {
        let [directory, scope, id] =
            [&*directory.to_string_lossy(), key.scope().as_str(), key.id().as_str()].map(shell_word);
        errln!(
            "This does not run the failed message. If the store has its dead letter, redrive it:\n  \
             einmal --store {directory} redrive --scope {scope} --id {id}\n\
             If it has made a job through `on_dead_letter`, that needs --include-hooked."
        );
    }
}

/// Opens the existing store in `directory`, runs `work`, and closes the store.
fn with_existing_store<E: Engine, F>(directory: &Path, work: F) -> Result<ExitCode>
where
    F: AsyncFnOnce(&EmbeddedStore<E>) -> Result<ExitCode>,
{
    if !directory.join("einmal.started").is_file() {
        bail!("there is no store in {}", directory.display());
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.context("failed to start the Tokio runtime")?.block_on(async {
        let store = EmbeddedStore::<E>::open(EmbeddedConfig::new(directory)?).await?;
        let result = work(&store).await;
        store.close().await?;
        result
    })
}
