//! Turns a handler's error into a [`Failure`]: the marks of [`ResultExt`], and classifiers.

use std::any::Any;
use std::error::Error;
use std::fmt;
use std::sync::Arc;

use einmal::__private::adapt::{AnyError, PERMANENT, UNAVAILABLE, take_error, without_error};
use einmal::{Failure, StepError};

pub(crate) type BoxError = Box<dyn Error + Send + Sync>;

/// Protects against an error that is its own cause.
const MAX_DEPTH: usize = 32;

/// Marks the error of a `Result` with what should happen to the message. An error without a mark is retried.
///
/// The mark is found anywhere in the error's chain, so context can be added before or after it. The outermost mark
/// wins. If the store's transaction failed through no fault of the message, as in a deadlock, the message is retried
/// whatever the mark says. Only functions that are wrapped in [`handler`](crate::handler()) are searched for marks.
///
/// ```
/// use einmal_app::{Json, ResultExt};
///
/// async fn import(Json(amount): Json<String>) -> anyhow::Result<()> {
///     let cents: u64 = amount.parse().permanent()?;
///     std::fs::write("/mnt/share/amount", cents.to_string()).unavailable()?;
///     Ok(())
/// }
/// ```
#[allow(clippy::missing_errors_doc, reason = "each method returns the error that it was given")]
pub trait ResultExt<T>: Sized {
    /// Dead-letters the message without a retry.
    fn permanent(self) -> Result<T, HandlerError> {
        // The error's text is not part of the reason, because the store first removes SQL values from that text.
        self.or_fail(|| Failure::reject(PERMANENT))
    }

    /// Retries the message without counting an attempt, because a dependency is
    /// [unavailable](Failure::unavailable).
    fn unavailable(self) -> Result<T, HandlerError> {
        self.or_fail(|| Failure::unavailable(UNAVAILABLE))
    }

    /// Ends the attempt with any other [`Failure`], and makes the error its cause.
    fn or_fail(self, failure: impl FnOnce() -> Failure) -> Result<T, HandlerError>;
}

impl<T, E: AnyError> ResultExt<T> for Result<T, E> {
    fn or_fail(self, failure: impl FnOnce() -> Failure) -> Result<T, HandlerError> {
        self.map_err(|error| with_error_of(failure(), to_failure(error)).into())
    }
}

/// A [`Failure`] in the form of an `Error`, so that it passes through `anyhow`, boxed errors and middleware. A handler
/// that chooses a `Failure` itself should return `Result<(), Failure>` instead.
///
/// ```
/// use einmal_app::{Context, HandlerError};
///
/// async fn export(context: Context) -> anyhow::Result<()> {
///     // `json` fails with a `Failure` that dead-letters the message.
///     let cents: u64 = context.json().map_err(HandlerError::from)?;
///     std::fs::write("amount", cents.to_string())?;
///     Ok(())
/// }
/// ```
#[derive(Debug)]
pub struct HandlerError(Mark);

/// A link of its own in the chain, because boxing an `anyhow::Error` hides the type of the outermost error.
#[derive(Debug)]
struct Mark(Failure);

impl HandlerError {
    /// Returns the failure.
    #[must_use]
    pub const fn failure(&self) -> &Failure {
        &self.0.0
    }
}

impl From<Failure> for HandlerError {
    fn from(failure: Failure) -> Self {
        Self(Mark(failure))
    }
}

impl fmt::Display for HandlerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Error for HandlerError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(&self.0)
    }
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.error() {
            Some(error) => write!(f, "{error}"),
            None => f.write_str("the handler returned a `Failure`"),
        }
    }
}

impl Error for Mark {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.0.error().map(|error| error as _)
    }
}

/// The context that was added to a boxed error inside an `anyhow::Error`.
#[derive(Debug, thiserror::Error)]
#[error("{context}")]
struct WithContext {
    context: String,
    source: BoxError,
}

/// Converts `error` into the failure that its outermost mark asks for. Every cause keeps its type, so that the store
/// recognizes its client's errors.
pub(crate) fn to_failure<E: AnyError>(error: E) -> Failure {
    let mut error = Some(error);
    let anyhow = (&mut error as &mut dyn Any).downcast_mut::<Option<anyhow::Error>>().and_then(Option::take);
    let mut failure = match error {
        Some(error) => error.into_failure(),
        None => Failure::retry(anyhow.map_or_else(|| "unknown error".into(), unwrap_anyhow)),
    };
    let mark = chain(&failure).find_map(<dyn Error>::downcast_ref::<Mark>);
    let mark = mark.filter(|mark| failure.is_retry() || surrounds_step(mark, &failure));
    let Some(marked) = mark.map(|mark| without_error(&mark.0)) else { return failure };
    match take_error(&mut failure).map(<dyn Error + Send + Sync>::downcast::<HandlerError>) {
        Some(Ok(outermost)) => outermost.0.0,
        Some(Err(error)) => marked.because(error),
        None => marked,
    }
}

/// Returns whether `mark` was added outside the step from which `failure` has its kind.
fn surrounds_step(mark: &Mark, failure: &Failure) -> bool {
    let outermost = chain(failure).next().and_then(StepError::find);
    outermost.zip(StepError::find(mark)).is_some_and(|(outermost, marked)| std::ptr::eq(outermost, marked))
}

/// Boxes `error` without hiding a type from `downcast_ref`, as `into` would.
fn unwrap_anyhow(error: anyhow::Error) -> BoxError {
    let Some(boxed) = error.downcast_ref::<BoxError>() else {
        return error.reallocate_into_boxed_dyn_error_without_backtrace();
    };
    // `anyhow!(boxed)` hides the type in the box behind a wrapper, so the chain is rebuilt without that wrapper.
    let contexts = error.chain().len().saturating_sub(anyhow::Chain::new(&**boxed).len());
    let contexts: Vec<_> = error.chain().take(contexts).map(ToString::to_string).collect();
    let boxed = error.downcast::<BoxError>().unwrap_or_else(Into::into);
    contexts.into_iter().rfold(boxed, |source, context| Box::new(WithContext { context, source }))
}

fn chain(failure: &Failure) -> impl Iterator<Item = &(dyn Error + 'static)> {
    let outermost = failure.error().map(|error| error as &(dyn Error + 'static));
    std::iter::successors(outermost, |&error| error.source()).take(MAX_DEPTH)
}

fn with_error_of(failure: Failure, mut other: Failure) -> Failure {
    match take_error(&mut other) {
        Some(error) => failure.because(error),
        None => failure,
    }
}

pub(crate) type Classifier = Arc<dyn Fn(&(dyn Error + 'static)) -> Option<Failure> + Send + Sync>;

/// Applies the first of `classifiers` that recognizes an error in the chain of an ordinary retry.
pub(crate) fn classify(classifiers: &[Classifier], failure: Failure) -> Failure {
    if !failure.is_retry() {
        return failure;
    }
    match classifiers.iter().find_map(|classifier| chain(&failure).find_map(&**classifier)) {
        Some(classified) => with_error_of(classified, failure),
        None => failure,
    }
}
