//! Spawns tasks as trait objects. Tokio's task machinery would otherwise be compiled for each type of future.

use futures_util::future::BoxFuture;
use tokio::runtime::Handle;

pub(crate) fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    spawn_on(&Handle::current(), task);
}

pub(crate) fn spawn_on(runtime: &Handle, task: impl Future<Output = ()> + Send + 'static) {
    runtime.spawn::<BoxFuture<'static, ()>>(Box::pin(task));
}
