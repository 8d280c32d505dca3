//! Tests of the optional database clients. They share this program, because each program costs a build.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing, clippy::panic)]

mod inbox;
mod incidents;
mod sea_orm;
#[cfg(feature = "sqlx-0_9")]
mod sqlx_0_9;
mod steps;
