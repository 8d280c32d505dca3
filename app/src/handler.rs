//! [`IntoHandler`], which connects every kind of handler to a store.

use einmal::{DedupStore, Handler, Run};

/// A handler that can run on the store `S`.
pub trait IntoHandler<S: DedupStore>: Send + 'static {
    /// The form in which Einmal runs the handler.
    #[doc(hidden)]
    type Run: Run;

    /// Binds the handler to the store of its worker.
    #[doc(hidden)]
    fn into_run(self, store: &S) -> Self::Run;
}

/// Adapts an [`einmal::Handler`].
#[derive(Clone, Debug)]
pub struct Plain<H>(pub H);

impl<S: DedupStore, H: Handler> IntoHandler<S> for Plain<H> {
    type Run = H;

    fn into_run(self, _: &S) -> H {
        self.0
    }
}
