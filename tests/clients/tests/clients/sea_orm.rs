//! Compiles the tests of the SeaORM inbox once for each version.

#![allow(clippy::duplicate_mod)]

#[path = "sea_orm"]
mod v1 {
    use sea_orm as orm;
    mod suite;

    /// In sqlx 0.8, a nested `begin` that fails rolls back the whole transaction.
    const AFTER_FAILED_BEGIN: &str = "ended_in_its_handler";
}

#[cfg(feature = "sea-orm-2")]
#[path = "sea_orm"]
mod v2 {
    use sea_orm_2 as orm;
    mod suite;

    /// In sqlx 0.9, a nested `begin` that fails rolls back to a savepoint that does not exist.
    const AFTER_FAILED_BEGIN: &str = "3B001";
}
