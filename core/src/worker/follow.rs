//! Lets a job queue follow consumers, so that a timer does not overtake the messages that came before it.
//!
//! A due job proves that any later sample of a source's end is late enough. So a job worker takes samples while it has
//! due jobs (`sampler`), and a job starts once its consumers have passed one (`passes`) and have no earlier message
//! of its key in the store (`gate`). Only durations are compared, never the clocks of two machines.
//!
//! Invariant: A due job starts only when the messages that had reached a followed source before then have finished.
//! Tested by `due_jobs_wait_for_the_backlog_of_the_consumer_that_they_follow`.

mod accepted;
mod followed;
mod gate;
mod holds;
mod missed;
mod passes;
mod sampler;
mod source_end;
mod through_store;

pub use self::followed::{Followed, Following};
pub(crate) use self::gate::{Decision, Gate};
pub use self::source_end::{EndSampler, SourceEnd};
pub use self::through_store::ReaderSamples;
