//! A harness whose type, and whose store's type, are erased.
//!
//! The macros and [`cases`](super::cases) run every case on this harness, so a test program compiles each case once,
//! however many harnesses it has. This library instantiates no case, so a program without a suite pays for none.

use std::any::Any;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use einmal::claim::Rules;
use einmal::{DedupKey, DedupStore};
use futures_util::future::LocalBoxFuture;

use super::{Bounds, Harness};

/// A store that can be converted back to its own type.
pub trait AnyStore: DedupStore + Any {}

impl<S: DedupStore> AnyStore for S {}

type Store = Arc<dyn AnyStore>;

/// A case that runs on any harness.
pub type ErasedCase = fn(&ErasedHarness) -> LocalBoxFuture<'_, ()>;

/// Forwards every call to a harness of any type.
pub struct ErasedHarness(Box<dyn Harness<Store = Store>>);

impl ErasedHarness {
    /// Erases the type of `harness`.
    pub fn new<H: Harness>(harness: Arc<H>) -> Self {
        Self(Box::new(StoreEraser(harness)))
    }

    /// Runs `case`, and then drops the harness.
    pub fn run(self, case: ErasedCase) -> LocalBoxFuture<'static, ()> {
        Box::pin(async move { case(&self).await })
    }
}

impl fmt::Debug for ErasedHarness {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("ErasedHarness").finish_non_exhaustive()
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl Harness for ErasedHarness {
    type Store = Store;

    async fn open(&self, bounds: Bounds) -> Store {
        self.0.open(bounds).await
    }

    async fn advance(&self, by: Duration) {
        self.0.advance(by).await;
    }

    fn rules(&self) -> Rules {
        self.0.rules()
    }

    fn lists(&self) -> bool {
        self.0.lists()
    }

    async fn step_wall(&self, seconds: i64) -> bool {
        self.0.step_wall(seconds).await
    }

    async fn reopen(&self, store: Store) -> Option<Store> {
        self.0.reopen(store).await
    }

    async fn crash(&self, store: Store) -> Option<Store> {
        self.0.crash(store).await
    }

    async fn another(&self, store: &Store) -> Option<Store> {
        self.0.another(store).await
    }

    async fn hold_sync(&self, store: &Store) -> bool {
        self.0.hold_sync(store).await
    }

    async fn wait_held(&self, store: &Store) {
        self.0.wait_held(store).await;
    }

    async fn release_sync(&self, store: &Store) {
        self.0.release_sync(store).await;
    }

    async fn damage(&self, store: &Store, key: &DedupKey) -> bool {
        self.0.damage(store, key).await
    }
}

/// Converts the stores of `H` to trait objects and back.
struct StoreEraser<H>(Arc<H>);

fn downcast_ref<S: DedupStore>(store: &Store) -> &S {
    let store: &dyn Any = &**store;
    store.downcast_ref().expect("the store belongs to another harness")
}

fn downcast<S: DedupStore>(store: Store) -> S {
    let store: Arc<dyn Any + Send + Sync> = store;
    let store = store.downcast().expect("the store belongs to another harness");
    Arc::into_inner(store).expect("the cases are generic, so they cannot clone a store")
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl<H: Harness> Harness for StoreEraser<H> {
    type Store = Store;

    async fn open(&self, bounds: Bounds) -> Store {
        Arc::new(self.0.open(bounds).await)
    }

    async fn advance(&self, by: Duration) {
        self.0.advance(by).await;
    }

    fn rules(&self) -> Rules {
        self.0.rules()
    }

    fn lists(&self) -> bool {
        self.0.lists()
    }

    async fn step_wall(&self, seconds: i64) -> bool {
        self.0.step_wall(seconds).await
    }

    async fn reopen(&self, store: Store) -> Option<Store> {
        Some(Arc::new(self.0.reopen(downcast(store)).await?))
    }

    async fn crash(&self, store: Store) -> Option<Store> {
        Some(Arc::new(self.0.crash(downcast(store)).await?))
    }

    async fn another(&self, store: &Store) -> Option<Store> {
        Some(Arc::new(self.0.another(downcast_ref(store)).await?))
    }

    async fn hold_sync(&self, store: &Store) -> bool {
        self.0.hold_sync(downcast_ref(store)).await
    }

    async fn wait_held(&self, store: &Store) {
        self.0.wait_held(downcast_ref(store)).await;
    }

    async fn release_sync(&self, store: &Store) {
        self.0.release_sync(downcast_ref(store)).await;
    }

    async fn damage(&self, store: &Store, key: &DedupKey) -> bool {
        self.0.damage(downcast_ref(store), key).await
    }
}
