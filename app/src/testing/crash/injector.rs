//! Names the points that a handler passes, and injects a fault at one of them.

use std::collections::BTreeMap;
use std::future::{pending, poll_fn};
use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{self, Poll, Wake, Waker};

use async_trait::async_trait;
use einmal::__private::Effect;
use einmal::__private::adapt::{AttemptTimer, LookupStore, Running};
use einmal::__private::tx_capacity::TxCapacity;
use einmal::claim::Claim;
use einmal::{Context, Failure, InvalidSetting, Policy, Run};
use futures_util::task::AtomicWaker;
use tokio_util::sync::CancellationToken;

use crate::testing::lock;

tokio::task_local! {
    static INJECTOR: Arc<Injector>;
    /// Set while the step store wakes the handler.
    static STORE_WAKES: ();
}

/// Marks `effect` in a mock as a call to another service. A [`CrashTest`](super::CrashTest) crashes before it, crashes
/// after it, loses its request, and loses its response. Anywhere else, including a spawned task, this only awaits
/// `effect`.
///
/// Without it, a mock that is ready immediately can't be interrupted.
///
/// # Errors
/// Returns a timeout when the test loses the request or the response. As with a real timeout, the error does not say
/// whether the effect has happened.
///
/// ```
/// # use std::sync::Mutex;
/// # use einmal_app::testing::mock_call;
/// struct MockMail(Mutex<Vec<String>>);
///
/// impl MockMail {
///     async fn send(&self, text: String) -> std::io::Result<()> {
///         mock_call("send", async { self.0.lock().unwrap().push(text) }).await
///     }
/// }
/// ```
pub async fn mock_call<T>(name: &str, effect: impl Future<Output = T>) -> io::Result<T> {
    let Ok(injector) = INJECTOR.try_with(Arc::clone) else { return Ok(effect.await) };
    injector.crash_point(&format!("before the call `{name}`")).await;
    let timeout = || io::Error::new(io::ErrorKind::TimedOut, format!("the call `{name}` timed out"));
    if injector.reach(format!("lost request to the call `{name}`")) {
        return Err(timeout());
    }
    let response = effect.await;
    injector.crash_point(&format!("after the call `{name}`")).await;
    match injector.reach(format!("lost response to the call `{name}`")) {
        true => Err(timeout()),
        false => Ok(response),
    }
}

pub(super) fn suspension(number: usize) -> String {
    format!("crash at suspension {number}")
}

/// The fault injector of one simulated process. The default injects nothing.
#[derive(Debug, Default)]
pub(super) struct Injector {
    target: Option<String>,
    pub(super) crashed: CancellationToken,
    trace: Mutex<Trace>,
}

#[derive(Debug, Default)]
struct Trace {
    named_points: Vec<String>,
    occurrences: BTreeMap<String, usize>,
    suspensions: usize,
    has_fired: bool,
    claim: Option<Claim>,
}

impl Injector {
    pub(super) fn failing_at(point: &str) -> Self {
        Self { target: Some(point.to_owned()), ..Self::default() }
    }

    pub(super) fn named_points(&self) -> Vec<String> {
        lock(&self.trace).named_points.clone()
    }

    pub(super) fn has_fired(&self) -> bool {
        lock(&self.trace).has_fired
    }

    /// Returns the claim of the latest attempt.
    pub(super) fn claim(&self) -> Option<Claim> {
        lock(&self.trace).claim.clone()
    }

    /// Never returns if the process crashes here, or has crashed in a concurrent branch of the handler.
    pub(super) async fn crash_point(&self, place: &str) {
        if self.reach(format!("crash {place}")) {
            self.crashed.cancel();
        }
        if self.crashed.is_cancelled() {
            pending::<()>().await;
        }
    }

    /// Records a named point, and returns whether it is the target.
    fn reach(&self, name: String) -> bool {
        let mut trace = lock(&self.trace);
        let point = match *trace.occurrences.entry(name.clone()).and_modify(|n| *n += 1).or_insert(1) {
            1 => name,
            occurrence => format!("{name} #{occurrence}"),
        };
        let is_target = self.target.as_ref() == Some(&point);
        trace.has_fired |= is_target;
        trace.named_points.push(point);
        is_target
    }

    fn reach_suspension(&self) {
        let mut trace = lock(&self.trace);
        trace.suspensions += 1;
        if self.target == Some(suspension(trace.suspensions)) {
            trace.has_fired = true;
            self.crashed.cancel();
        }
    }

    /// Polls `run` only when it was woken, so that other futures of the task don't shift the numbers of its
    /// suspensions. A crash comes at the end of a suspension, so that the awaited request can't race the redelivery.
    async fn drive(&self, mut run: Running<'_>) -> Result<Effect, Failure> {
        let flag = Arc::new(WakeFlag::default());
        let waker = Waker::from(Arc::clone(&flag));
        let mut has_started = false;
        poll_fn(|context| {
            flag.task.register(context.waker());
            if std::mem::replace(&mut has_started, true) {
                if !flag.is_woken.swap(false, Ordering::SeqCst) {
                    return Poll::Pending;
                }
                if flag.ends_suspension.swap(false, Ordering::SeqCst) {
                    self.reach_suspension();
                }
            }
            match self.crashed.is_cancelled() {
                true => Poll::Pending,
                false => run.as_mut().poll(&mut task::Context::from_waker(&waker)),
            }
        })
        .await
    }
}

#[derive(Default)]
struct WakeFlag {
    is_woken: AtomicBool,
    /// Whether something other than the step store has woken the handler.
    ends_suspension: AtomicBool,
    task: AtomicWaker,
}

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.ends_suspension.fetch_or(STORE_WAKES.try_with(|()| ()).is_err(), Ordering::SeqCst);
        self.is_woken.store(true, Ordering::SeqCst);
        self.task.wake();
    }
}

/// Awaits a call to the step store, whose waits don't count as suspensions. A write has named points around it, and
/// counting would tie the numbers to the disk's speed. The waits of concurrent branches still count.
pub(super) async fn uncounted<T>(call: impl Future<Output = T>) -> T {
    let mut call = pin!(call);
    poll_fn(|context| {
        let waker = Waker::from(Arc::new(StoreWaker(context.waker().clone())));
        call.as_mut().poll(&mut task::Context::from_waker(&waker))
    })
    .await
}

struct StoreWaker(Waker);

impl Wake for StoreWaker {
    fn wake(self: Arc<Self>) {
        STORE_WAKES.sync_scope((), || self.0.wake_by_ref());
    }
}

/// A handler that runs under an injector, one message at a time.
pub(super) struct Interruptible {
    pub(super) inner: Box<dyn Run>,
    pub(super) injector: Arc<Injector>,
}

#[async_trait]
impl Run for Interruptible {
    fn run_within<'a>(
        &'a self,
        context: Context,
        claim: &'a Claim,
        timer: &'a AttemptTimer<'a>,
    ) -> Running<'a> {
        lock(&self.injector.trace).claim = Some(claim.clone());
        Box::pin(INJECTOR.scope(Arc::clone(&self.injector), async move {
            let result = self.injector.drive(self.inner.run_within(context, claim, timer)).await;
            let place = if result.is_ok() { "before the commit" } else { "before the failure is recorded" };
            self.injector.crash_point(place).await;
            result
        }))
    }

    fn skip(&self, delivery: &einmal::Delivery) -> Option<einmal::Failure> {
        self.inner.skip(delivery)
    }

    fn commits_on_server(&self) -> bool {
        self.inner.commits_on_server()
    }

    fn lookup_store(&self) -> Option<Arc<dyn LookupStore>> {
        self.inner.lookup_store()
    }

    fn tx_capacity(&self, context: &Context) -> Option<&TxCapacity> {
        self.inner.tx_capacity(context)
    }

    fn uses_transactions(&self) -> bool {
        self.inner.uses_transactions()
    }

    fn check(&self, policy: &Policy) -> Result<(), InvalidSetting> {
        self.inner.check(policy)
    }
}
