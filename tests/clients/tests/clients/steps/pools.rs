//! One interface to the pools of all drivers and versions, so that each test is compiled once.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};

use anyhow::Context;
use einmal_app::{StepError, Steps, step_table};
use einmal_testkit::check_step_database;
use futures_util::TryFutureExt;
use futures_util::future::{BoxFuture, LocalBoxFuture};
use tokio::sync::watch;

use super::BOOK;

/// A line of a script at which the test can stop polling the handler.
pub(super) const PAUSE: &str = "pause";
/// A line of a script at which the handler waits while [`Probe::is_holding`] is set.
pub(crate) const HOLD: &str = "hold";
/// A line of a script that begins and commits a nested transaction.
pub(super) const NESTED: &str = "nested";
/// A line of a script that keeps the transaction open for 50 ms.
pub(super) const SLOW: &str = "slow";
pub(super) const PANIC: &str = "panic";
pub(super) const VERSIONS: &[u8] = if cfg!(feature = "sqlx-0_9") { &[8, 9] } else { &[8] };

thread_local! {
    /// Whether the steps of this test return a result. Otherwise they return `None`, which is stored like `()`.
    pub(super) static HAS_RESULT: Cell<bool> = const { Cell::new(true) };
}

/// What a handler tells its test.
#[derive(Default)]
pub(crate) struct Probe {
    pub(super) has_paused: AtomicBool,
    pub(super) last_error: Mutex<String>,
    pub(crate) is_holding: watch::Sender<bool>,
    /// How many handlers have reached [`HOLD`].
    pub(crate) held: AtomicUsize,
}

impl Probe {
    pub(crate) async fn hold(&self) {
        self.held.fetch_add(1, SeqCst);
        self.is_holding.subscribe().wait_for(|is_holding| !is_holding).await.unwrap();
    }
}

pub(crate) trait Pool: Send + Sync {
    /// Runs the statements of `script` in a step. The prefix `?` ignores a statement's error, `&` runs it on the pool, and
    /// `$` prepares it. The result is the number of the ledger's next row, so it differs if a step runs twice.
    fn step<'a>(
        &'a self,
        steps: &'a Steps,
        script: &'a [String],
        probe: &'a Probe,
    ) -> BoxFuture<'a, Result<i64, StepError>>;
    fn execute<'a>(&'a self, sql: &'a str) -> LocalBoxFuture<'a, ()>;
    fn number(&self, sql: &'static str) -> LocalBoxFuture<'_, i64>;
    fn numbers<'a>(&'a self, sql: &'a str) -> LocalBoxFuture<'a, Vec<i32>>;
    fn create_table(&self) -> LocalBoxFuture<'_, ()>;
    fn check_contract(&self) -> LocalBoxFuture<'_, ()>;
    fn size(&self) -> u32;
    fn idle(&self) -> usize;

    fn rows(&self) -> LocalBoxFuture<'_, i64> {
        self.number("SELECT count(*) FROM ledger")
    }
}

macro_rules! implement {
    ($connect:ident, $sqlx:ident, $raw:path, $($scheme:literal $driver:ident)+) => {
        fn $connect(url: &str, size: u32) -> Arc<dyn Pool> {
            $(if url.starts_with($scheme) {
                let options = $sqlx::pool::PoolOptions::<$sqlx::$driver>::new().max_connections(size);
                return Arc::new(options.connect_lazy(url).unwrap());
            })+
            panic!("unknown scheme")
        }

        $(impl Pool for $sqlx::Pool<$sqlx::$driver> {
            fn step<'a>(
                &'a self,
                steps: &'a Steps,
                script: &'a [String],
                probe: &'a Probe,
            ) -> BoxFuture<'a, Result<i64, StepError>> {
                let step = steps.transaction(self, "book", move |tx| Box::pin(async move {
                    let next: i64 = $sqlx::query_scalar("SELECT count(*) + 1 FROM ledger").fetch_one(&mut **tx).await?;
                    for line in script {
                        assert_ne!(line, PANIC);
                        if line == PAUSE {
                            probe.has_paused.store(true, SeqCst);
                            tokio::task::yield_now().await;
                        } else if line == HOLD {
                            probe.hold().await;
                        } else if line == SLOW {
                            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
                        } else if line == NESTED {
                            $sqlx::Connection::begin(&mut **tx).await?.commit().await?;
                        } else if let Some(sql) = line.strip_prefix('&') {
                            $sqlx::Executor::execute(self, $raw(sql)).await?;
                        } else if let Some(sql) = line.strip_prefix('$') {
                            $sqlx::query($raw(sql)).execute(&mut **tx).await?;
                        } else {
                            let result = $sqlx::Executor::execute(&mut **tx, $raw(line.trim_start_matches('?'))).await;
                            if !line.starts_with('?') {
                                result.context("booking")?;
                            }
                        }
                    }
                    anyhow::Ok(HAS_RESULT.get().then_some(next))
                }));
                Box::pin(step.map_ok(Option::unwrap_or_default))
            }

            fn execute<'a>(&'a self, sql: &'a str) -> LocalBoxFuture<'a, ()> {
                Box::pin(async move { $sqlx::Executor::execute(self, $raw(sql)).await.map(drop).expect(sql) })
            }

            fn number(&self, sql: &'static str) -> LocalBoxFuture<'_, i64> {
                Box::pin(async move { $sqlx::query_scalar(sql).persistent(false).fetch_one(self).await.expect(sql) })
            }

            fn numbers<'a>(&'a self, sql: &'a str) -> LocalBoxFuture<'a, Vec<i32>> {
                Box::pin(async move { $sqlx::query_scalar($raw(sql)).persistent(false).fetch_all(self).await.expect(sql) })
            }

            fn create_table(&self) -> LocalBoxFuture<'_, ()> {
                Box::pin(async { step_table::create(self).await.unwrap() })
            }

            fn check_contract(&self) -> LocalBoxFuture<'_, ()> {
                Box::pin(check_step_database(
                    self,
                    async |tx| $sqlx::query(BOOK).execute(tx).await.map(drop).unwrap(),
                    async || self.rows().await.cast_unsigned(),
                ))
            }

            fn size(&self) -> u32 {
                self.size()
            }

            fn idle(&self) -> usize {
                self.num_idle()
            }
        })+
    };
}

implement!(connect_0_8, sqlx, std::convert::identity, "sqlite" Sqlite "mysql" MySql "postgres" Postgres);
#[cfg(feature = "sqlx-0_9")]
implement!(connect_0_9, sqlx_0_9, sqlx_0_9::AssertSqlSafe, "sqlite" Sqlite "mysql" MySql "postgres" Postgres);

pub(crate) fn connect(version: u8, url: &str, size: u32) -> Arc<dyn Pool> {
    match version {
        8 => connect_0_8(url, size),
        #[cfg(feature = "sqlx-0_9")]
        9 => connect_0_9(url, size),
        _ => panic!("unknown version"),
    }
}
