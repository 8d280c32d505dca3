//! What a worker runs on behalf of [operators](crate::operator). The loops in `worker/operator_agent` call it.
//!
//! - `reports` stores the worker's status while an operator is watching.
//! - `history` records the worker's activity, and compacts the old rows.
//! - `redrive` executes the redrives that operators have planned.
//!
//! The stored formats, and the rules that both sides apply, are in `operator`.

pub(crate) mod history;
pub(crate) mod redrive;
pub(crate) mod reports;
