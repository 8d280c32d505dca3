//! Simulates power losses on a real file system: it copies the block device during writes, and a new process verifies
//! the copy.
//!
//! The submodules, in reading order:
//! - [`sandbox`] runs a test in a private mount namespace.
//! - [`volume`] mounts ext4 on a loop device.
//! - [`drive`] simulates the power loss.
//! - [`subject`] defines what is tested: the embedded stores, and two plain files as experimental [`control`]s.
//! - [`acks`] logs the acknowledged writes outside the volume.
//! - [`writer`] and [`read_back`] are the processes that run before and after the power loss.
//! - [`run`] repeats the cycle and builds the report.

pub mod acks;
pub mod control;
pub mod drive;
pub mod read_back;
pub mod run;
pub mod sandbox;
pub mod subject;
pub mod volume;
pub mod writer;
