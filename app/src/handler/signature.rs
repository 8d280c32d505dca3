//! The traits that derive a handler's kind from the signature of its function.
//!
//! Each trait checks one thing and has one matching implementation, so that the compiler names the faulty argument or
//! return type instead of the whole function.

use std::marker::PhantomData;

use einmal::{Context, Failure};

use super::output::Returned;
use crate::extract::{FromContext, Prepared, State};

/// Finds the argument types of a function.
#[diagnostic::on_unimplemented(
    message = "a handler must be an async function with at most eight extractors",
    label = "not a function, or one with too many arguments"
)]
pub trait Function<Args> {}

/// Finds the role of one argument.
#[diagnostic::on_unimplemented(
    message = "`{Self}` can't be an argument of a handler",
    label = "this function takes `{Self}`",
    note = "the payload type in `Json<T>` must implement `Deserialize`",
    note = "a batch is a `Vec` of extractors, such as `Vec<Json<T>>` or `Vec<(MessageId, Json<T>)>`",
    note = "axum's `Json` needs the feature `http` of einmal-app and axum 0.8; otherwise, and for actix-web's `Json`, use `einmal_app::Json`",
    note = "a transaction is taken as `&mut Tx`"
)]
pub trait Argument<Role, St> {}

/// Finds the roles of all arguments.
pub trait Arguments<Roles, St> {}

/// Checks the order of the roles, and finds the kind of handler that they make.
#[diagnostic::on_unimplemented(
    message = "the arguments of this handler are in the wrong order",
    note = "the transaction (`&mut Tx`) must be the last argument",
    note = "a batch (`Vec<_>`) must be the first argument, and only `State<T>` and the transaction can follow it",
    note = "`Prepared<T>` must be the first argument, and needs a transaction"
)]
pub trait Order {
    /// The kind of handler.
    type Kind;
}

/// The role of an extractor, and the kind of a plain handler.
#[derive(Debug)]
pub struct Single;

/// The role of a transaction, and the kind of a transactional handler.
#[derive(Debug)]
pub struct WithTx<Tx>(PhantomData<Tx>);

/// The role of a batch, and the kind of a plain batch handler.
#[derive(Debug)]
pub struct Many<T>(PhantomData<T>);

/// The kind of a transactional batch handler.
#[derive(Debug)]
pub struct ManyWithTx<T, Tx>(PhantomData<(T, Tx)>);

/// The kind of a transactional handler that needs the result `T` of `prepare`.
#[derive(Debug)]
pub struct NeedsStep<T, Tx>(PhantomData<(T, Tx)>);

/// Says what a kind of handler receives apart from its extractors.
pub trait Kind: 'static {
    /// The first argument, or `()`.
    type Input: Send;
    /// The transaction, or `()`.
    type Tx: Send;
}

impl Kind for Single {
    type Input = ();
    type Tx = ();
}

impl<Tx: Send + 'static> Kind for WithTx<Tx> {
    type Input = ();
    type Tx = Tx;
}

impl<T: Send + 'static> Kind for Many<T> {
    type Input = Vec<T>;
    type Tx = ();
}

impl<T: Send + 'static, Tx: Send + 'static> Kind for ManyWithTx<T, Tx> {
    type Input = Vec<T>;
    type Tx = Tx;
}

impl<T: Send + 'static, Tx: Send + 'static> Kind for NeedsStep<T, Tx> {
    type Input = Prepared<T>;
    type Tx = Tx;
}

// Without `do_not_recommend`, the compiler names the cause, such as a missing `Deserialize`. It can't for a batch, because
// two of these implementations could apply to a `Vec`.
impl<St, T: FromContext<St>> Argument<Single, St> for T {}
#[diagnostic::do_not_recommend]
impl<St, Tx> Argument<WithTx<Tx>, St> for &'static mut Tx {}
#[diagnostic::do_not_recommend]
impl<St, T: FromContext<St>> Argument<Many<T>, St> for Vec<T> {}
#[diagnostic::do_not_recommend]
impl<St, T> Argument<Prepared<T>, St> for Prepared<T> {}

/// An argument that is the same for all messages of a batch.
#[diagnostic::on_unimplemented(
    message = "`{Self}` belongs to one message, so a batch handler can't take it as a separate argument",
    note = "move it into the batch's elements, as in `Vec<(Json<T>, Sender)>`"
)]
pub trait SharedByBatch {}

impl<T> SharedByBatch for State<T> {}
#[cfg(feature = "http")]
impl<T> SharedByBatch for axum::extract::State<T> {}

/// The state that a handler has been given, if it is the state that the handler needs.
#[diagnostic::on_unimplemented(
    message = "the handler needs state of type `{St}`",
    label = "call `.with_state(..)` on this handler"
)]
pub trait Provides<St>: Send + Sync + 'static {
    /// Returns the state.
    fn get(&self) -> &St;
}

#[diagnostic::do_not_recommend]
impl<St: Send + Sync + 'static> Provides<St> for St {
    fn get(&self) -> &St {
        self
    }
}

/// The transaction that a handler takes, if it is the store's transaction `StoreTx`.
#[diagnostic::on_unimplemented(
    message = "the handler takes `&mut {Self}`, but the store's transaction is `{StoreTx}`",
    label = "change the handler's last argument, or use another store"
)]
pub trait SameTx<StoreTx>: Send + 'static {
    /// Returns `tx` unchanged.
    fn cast(tx: &mut StoreTx) -> &mut Self;
}

#[diagnostic::do_not_recommend]
impl<Tx: Send + 'static> SameTx<Tx> for Tx {
    fn cast(tx: &mut Tx) -> &mut Self {
        tx
    }
}

/// Calls a function with its extractors. The future is not boxed.
#[diagnostic::on_unimplemented(
    message = "this function can't be called as a handler",
    note = "it must be an async function that takes extractors, returns a `Result`, and has a `Send` future"
)]
pub trait Call<Args, K: Kind, St>: Send + Sync + 'static {
    /// The function's value on success.
    type Value;

    /// Whether the function takes `Steps` beside a transaction. The elements of a batch are not included.
    const TAKES_STEPS_IN_TX: bool = false;

    /// Extracts the arguments, calls the function, and converts its error.
    fn call<'a>(
        &'a self,
        input: K::Input,
        context: &'a Context,
        state: &'a St,
        tx: &'a mut K::Tx,
    ) -> impl Future<Output = Result<Self::Value, Failure>> + Send + 'a;
}

/// A function whose future borrows its last argument. `Fn` bounds alone can't name such a future.
#[diagnostic::on_unimplemented(
    message = "a transactional handler must be an `async fn` whose future is `Send`",
    note = "write a closure as `async |.., tx: &mut Tx| {{ .. }}`, without captured variables"
)]
pub trait TxFunction<'a, Args, Tx>: Send + Sync + 'static {
    /// The output of the future.
    type Output;
    /// The future.
    type Future: Future<Output = Self::Output> + Send + 'a;

    /// Calls the function.
    fn start(&self, args: Args, tx: &'a mut Tx) -> Self::Future;
}

/// Expands to the role of an extractor, once for each argument.
macro_rules! single {
    ($argument:ident) => {
        Single
    };
}

/// Implements the traits that only depend on the number of arguments.
macro_rules! arity {
    ($($arg:ident $role:ident)*) => {
        #[diagnostic::do_not_recommend]
        impl<F: FnOnce($($arg),*) -> R, R, $($arg),*> Function<($($arg,)*)> for F {}

        impl<St, $($role, $arg: Argument<$role, St>),*> Arguments<($($role,)*), St> for ($($arg,)*) {}

        impl<'a, F, Fut, Tx: 'a, $($arg),*> TxFunction<'a, ($($arg,)*), Tx> for F
        where
            F: Fn($($arg,)* &'a mut Tx) -> Fut + Send + Sync + 'static,
            Fut: Future + Send + 'a,
        {
            type Output = Fut::Output;
            type Future = Fut;

            #[allow(non_snake_case, reason = "the values are named after their types")]
            fn start(&self, ($($arg,)*): ($($arg,)*), tx: &'a mut Tx) -> Fut {
                self($($arg,)* tx)
            }
        }
    };
}

/// Implements [`Order`] and [`Call`] for one kind of handler. `first` is the argument before the extractors.
macro_rules! kind {
    (plain $kind:ty, [$($t:ident, $input:ident: $first:ty, $role:ty)?], $($arg:ident $(: $bound:ident)?),*) => {
        #[diagnostic::do_not_recommend]
        impl<$($t)?> Order for ($($role,)? $(single!($arg),)*) {
            type Kind = $kind;
        }

        impl<F, Fut, St: Sync, $($t: Send + 'static,)? $($arg: FromContext<St> $(+ $bound)?),*>
            Call<($($first,)? $($arg,)*), $kind, St> for F
        where
            F: Fn($($first,)? $($arg),*) -> Fut + Send + Sync + 'static,
            Fut: Future<Output: Returned> + Send,
        {
            type Value = <Fut::Output as Returned>::Value;

            #[allow(non_snake_case, unused_variables, clippy::manual_async_fn, reason = "generated for every arity")]
            fn call<'a>(
                &'a self,
                input: <$kind as Kind>::Input,
                context: &'a Context,
                state: &'a St,
                _: &'a mut (),
            ) -> impl Future<Output = Result<Self::Value, Failure>> + Send + 'a {
                async move {
                    $(let $input = input;)?
                    $(let $arg = $arg::from_context(context, state)?;)*
                    self($($input,)? $($arg),*).await.into_result()
                }
            }
        }
    };
    (tx $kind:ty, [$($t:ident, $input:ident: $first:ty, $role:ty)?], $($arg:ident $(: $bound:ident)?),*) => {
        #[diagnostic::do_not_recommend]
        impl<Tx, $($t)?> Order for ($($role,)? $(single!($arg),)* WithTx<Tx>,) {
            type Kind = $kind;
        }

        impl<F, R, St: Sync, Tx: Send + 'static, $($t: Send + 'static,)? $($arg: FromContext<St> $(+ $bound)?),*>
            Call<($($first,)? $($arg,)* &'static mut Tx,), $kind, St> for F
        where
            F: for<'a> TxFunction<'a, ($($first,)? $($arg,)*), Tx, Output = R>,
            R: Returned,
        {
            type Value = R::Value;

            const TAKES_STEPS_IN_TX: bool = false $(|| <$arg as FromContext<St>>::__PRIVATE_HAS_STEPS)*;

            #[allow(non_snake_case, unused_variables, clippy::manual_async_fn, reason = "generated for every arity")]
            fn call<'a>(
                &'a self,
                input: <$kind as Kind>::Input,
                context: &'a Context,
                state: &'a St,
                tx: &'a mut Tx,
            ) -> impl Future<Output = Result<Self::Value, Failure>> + Send + 'a {
                async move {
                    $(let $input = input;)?
                    $(let $arg = $arg::from_context(context, state)?;)*
                    self.start(($($input,)? $($arg,)*), tx).await.into_result()
                }
            }
        }
    };
}

/// Implements everything for these extractors, and for each shorter list.
macro_rules! extractors {
    (@one $($arg:ident $role:ident)*) => {
        arity!($($arg $role)*);
        kind!(plain Single, [], $($arg),*);
        kind!(tx WithTx<Tx>, [], $($arg),*);
        kind!(tx NeedsStep<T, Tx>, [T, first: Prepared<T>, Prepared<T>], $($arg),*);
    };
    () => {
        extractors!(@one);
    };
    ($head:ident $head_role:ident $($arg:ident $role:ident)*) => {
        extractors!(@one $head $head_role $($arg $role)*);
        extractors!($($arg $role)*);
    };
}

extractors!(A1 R1 A2 R2 A3 R3 A4 R4 A5 R5 A6 R6 A7 R7 A8 R8);
// Eight extractors can be joined by a transaction and by the result of `prepare`.
arity!(A1 R1 A2 R2 A3 R3 A4 R4 A5 R5 A6 R6 A7 R7 A8 R8 A9 R9);
arity!(A1 R1 A2 R2 A3 R3 A4 R4 A5 R5 A6 R6 A7 R7 A8 R8 A9 R9 A10 R10);

kind!(plain Many<T>, [T, first: Vec<T>, Many<T>],);
kind!(plain Many<T>, [T, first: Vec<T>, Many<T>], A1: SharedByBatch);
kind!(tx ManyWithTx<T, Tx>, [T, first: Vec<T>, Many<T>],);
kind!(tx ManyWithTx<T, Tx>, [T, first: Vec<T>, Many<T>], A1: SharedByBatch);
