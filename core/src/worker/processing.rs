//! Stage 3 of the worker: passes deliveries to the flow in their order, and settles each one once its outcome is durable.

pub(super) mod key_gate;
pub(super) mod lane;
pub(super) mod pipeline;
mod run_capacity;
pub(super) mod task_queues;
pub(super) mod unordered;
