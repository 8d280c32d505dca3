//! [`CrashTest`], which interrupts a handler at each possible point and compares its effects with those of a clean
//! run.

mod injector;
mod process;
mod store;

use std::fmt;
use std::rc::Rc;
use std::sync::Arc;

use einmal::{DedupStore, Delivery, Run};
use futures_util::future::LocalBoxFuture;
use serde::Serialize;

pub use self::injector::mock_call;
use self::injector::{Injector, suspension};
use self::process::{End, Input, Process};
use super::{Harness, or_panic};

/// Each suspension costs one run, so the test's time grows with the square of their number.
const MAX_SUSPENSIONS: usize = 200;

/// Makes one run from fresh state, and returns its effects or why the message was not handled.
type RunOnce<'a, T> = dyn Fn(Plan) -> LocalBoxFuture<'a, Result<(End, T), String>> + 'a;
type Predicate<'a, T> = dyn Fn(&T) -> bool + 'a;

struct Plan {
    input: Input,
    injector: Arc<Injector>,
    allows_parking: bool,
}

impl<S: DedupStore + Clone, R: Run> Harness<S, R> {
    /// Creates a test of whether a handler is safe to interrupt. See [`CrashTest`] for an example.
    ///
    /// - `setup` creates what survives a crash, such as mocks of other services, and the store if the handler needs a
    ///   particular one. It is called for each run, and must return fresh state.
    /// - `start` creates the harness and the handler's in-memory state. It is called again after the crash, and the
    ///   new harness continues on the store of the first.
    /// - `observe` returns the effects to compare, once the message is settled.
    pub fn crash_test<'a, W: 'a, T: 'a>(
        setup: impl AsyncFn() -> W + 'a,
        start: impl Fn(&W) -> Self + 'a,
        observe: impl AsyncFn(&W, &Self) -> T + 'a,
    ) -> CrashTest<'a, T> {
        let functions = Rc::new((setup, start, observe));
        let run_once = move |plan: Plan| -> LocalBoxFuture<'a, Result<(End, T), String>> {
            let functions = Rc::clone(&functions);
            Box::pin(async move {
                let (setup, start, observe) = &*functions;
                let world = setup().await;
                let first = start(&world);
                let restart = || Process::new(&first, &start(&world), Arc::default());
                let end = Process::new(&first, &first, plan.injector).run(&plan.input, &restart).await?;
                match end {
                    End::Parked(reason) if !plan.allows_parking => Err(format!(
                        "the message was parked ({reason}); if you expect that after a crash, call `allow_parking`"
                    )),
                    end => Ok((end, observe(&world, &first).await)),
                }
            })
        };
        CrashTest { run_once: Box::new(run_once), only: None, accepts_parked: None }
    }
}

/// Checks that a handler has the same effects whether or not it is interrupted. [`Harness::crash_test`] creates it.
///
/// After two clean runs, it makes one run for each of these points. Each run starts from fresh state, fails at its
/// point, and redelivers the message until it is settled.
///
/// - A crash at each suspension, which is an `.await` that has to wait.
/// - A crash on each side of each write of a step. For a transactional step, that includes both sides of its commit.
/// - A crash on each side of each [`mock_call`], and a timeout of that call, both with and without its effect.
/// - A crash after the handler has returned, before its outcome is committed.
///
/// This checks one input with one fault at a time, and is not a proof. A crash drops the handler's future. Unlike a
/// real crash, that runs destructors, and neither stops spawned tasks nor resets statics.
///
/// Leave random values and times out of the effects, and deduplicate those that may repeat. A key made from the time in
/// seconds passes, because the redelivery is immediate. For a transactional handler, open or connect the store in
/// `setup`, and empty your tables there. For a transactional step, also empty `einmal_step_results`.
///
/// ```
/// use std::sync::Arc;
/// use std::sync::atomic::{AtomicI64, Ordering::SeqCst};
///
/// use einmal_app::testing::Harness;
/// use einmal_app::{Json, State, handler};
///
/// async fn credit(Json(cents): Json<i64>, State(balance): State<Arc<AtomicI64>>) {
///     balance.fetch_add(cents, SeqCst);
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
/// let test = Harness::crash_test(
///     async || Arc::new(AtomicI64::new(0)),
///     |balance| Harness::new(handler(credit).with_state(balance.clone())),
///     async |balance, _| balance.load(SeqCst),
/// );
/// let error = test.check("p1", &100).await.unwrap_err();
/// assert_eq!(error.point(), Some("crash before the commit"));
/// # }
/// ```
#[must_use = "call `check` to run the test"]
pub struct CrashTest<'a, T> {
    run_once: Box<RunOnce<'a, T>>,
    only: Option<String>,
    accepts_parked: Option<Box<Predicate<'a, T>>>,
}

impl<'a, T: PartialEq + fmt::Debug> CrashTest<'a, T> {
    /// Tests only `point`, as a failure names it.
    pub fn only(mut self, point: impl Into<String>) -> Self {
        self.only = Some(point.into());
        self
    }

    /// Lets an interrupted message be parked, as a step that must not repeat does. Its work is then incomplete, so
    /// `is_acceptable` judges its effects. By default, every dead letter fails the test.
    pub fn allow_parking(mut self, is_acceptable: impl Fn(&T) -> bool + 'a) -> Self {
        self.accepts_parked = Some(Box::new(is_acceptable));
        self
    }

    /// Runs the test with the message that [`Harness::deliver`] would deliver.
    ///
    /// # Errors
    /// At the first point after which the effects differ or the message is not handled. Also if the clean runs fail
    /// or differ from each other, or the handler is suspended more than 200 times.
    pub async fn check(
        &self,
        id: &str,
        payload: &(impl Serialize + ?Sized),
    ) -> Result<CrashReport<T>, CrashError> {
        let payload = or_panic(serde_json::to_vec(payload));
        self.check_input(&Input::Json { id: id.to_owned(), payload }).await
    }

    /// Runs the test with a message that has any topic, headers and payload.
    ///
    /// # Errors
    /// As for [`check`](Self::check).
    pub async fn check_delivery(&self, delivery: &Delivery) -> Result<CrashReport<T>, CrashError> {
        self.check_input(&Input::Delivery(delivery.clone())).await
    }

    async fn check_input(&self, input: &Input) -> Result<CrashReport<T>, CrashError> {
        let (effects, named_points) = self.run_cleanly(input).await?;
        let (second, _) = self.run_cleanly(input).await?;
        if effects != second {
            return Err(CrashError::unusable(format!(
                "two clean runs have different effects; create all state in `setup`, and leave random values and \
                 times out of what you observe\n   first: {effects:?}\n  second: {second:?}"
            )));
        }
        let mut report = CrashReport { effects, points: Vec::new() };
        if let Some(point) = &self.only {
            return match self.test_point(input, point, &mut report).await? {
                true => Ok(report),
                false => Err(CrashError::unusable(format!(
                    "the handler did not reach {point:?}; besides its suspensions, its points are {named_points:?}"
                ))),
            };
        }
        for point in &named_points {
            self.test_point(input, point, &mut report).await?;
        }
        // Real I/O suspends a varying number of times, so the count of a clean run would not do.
        for number in 1..=MAX_SUSPENSIONS + 1 {
            if !self.test_point(input, &suspension(number), &mut report).await? {
                return Ok(report);
            }
        }
        Err(CrashError::unusable(format!(
            "the handler is suspended more than {MAX_SUSPENSIONS} times; use a smaller input, or mock its I/O"
        )))
    }

    /// Returns the effects, and the points other than suspensions that the handler has passed.
    async fn run_cleanly(&self, input: &Input) -> Result<(T, Vec<String>), CrashError> {
        let injector = Arc::<Injector>::default();
        let plan = Plan { input: input.clone(), injector: Arc::clone(&injector), allows_parking: false };
        let problem = match (self.run_once)(plan).await {
            Ok((End::Handled, effects)) => return Ok((effects, injector.named_points())),
            Ok(_) => "the message was skipped".to_owned(),
            Err(problem) => problem,
        };
        Err(CrashError::unusable(format!("in a clean run, {problem}")))
    }

    /// Returns whether the handler has reached `point`.
    async fn test_point(
        &self,
        input: &Input,
        point: &str,
        report: &mut CrashReport<T>,
    ) -> Result<bool, CrashError> {
        // This names the point even if the user's function panics.
        eprintln!("testing {point:?}");
        let injector = Arc::new(Injector::failing_at(point));
        let accepts_parked = &self.accepts_parked;
        let allows_parking = accepts_parked.is_some();
        let plan = Plan { input: input.clone(), injector: Arc::clone(&injector), allows_parking };
        let problem = match (self.run_once)(plan).await {
            Ok((End::Parked(_), effects)) if accepts_parked.as_ref().is_some_and(|f| f(&effects)) => None,
            Ok((End::Parked(_), effects)) => {
                Some(format!("the message was parked with effects that `allow_parking` refuses: {effects:?}"))
            }
            Ok((_, effects)) => (effects != report.effects).then(|| {
                format!("the effects differ\n  clean run: {:?}\n   this run: {effects:?}", report.effects)
            }),
            Err(problem) => Some(problem),
        };
        let point = injector.has_fired().then(|| point.to_owned());
        match problem {
            Some(problem) if point.is_some() => Err(CrashError { point, problem }),
            Some(problem) => Err(CrashError::unusable(format!("in a run without a fault, {problem}"))),
            None => {
                report.points.extend(point);
                Ok(injector.has_fired())
            }
        }
    }
}

impl<T> fmt::Debug for CrashTest<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CrashTest").field("only", &self.only).finish_non_exhaustive()
    }
}

/// The result of a [`CrashTest`] that has passed.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CrashReport<T> {
    /// The effects of a clean run. Assert that they are right, because a handler without effects also passes.
    pub effects: T,
    /// The points that were tested.
    pub points: Vec<String>,
}

/// Why a [`CrashTest`] has failed. `Debug` prints the same text as `Display`, so that `unwrap` is readable.
#[derive(Clone)]
pub struct CrashError {
    point: Option<String>,
    problem: String,
}

impl CrashError {
    const fn unusable(problem: String) -> Self {
        Self { point: None, problem }
    }

    /// Returns the point to pass to [`CrashTest::only`], or `None` if no fault caused the failure.
    #[must_use]
    pub fn point(&self) -> Option<&str> {
        self.point.as_deref()
    }
}

impl fmt::Display for CrashError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let problem = &self.problem;
        match &self.point {
            Some(point) => write!(f, "{point}: {problem}\nrerun this point with .only({point:?})"),
            None => write!(f, "the crash test can't check this handler: {problem}"),
        }
    }
}

impl fmt::Debug for CrashError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for CrashError {}
