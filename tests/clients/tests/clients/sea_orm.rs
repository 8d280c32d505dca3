//! Compiles the tests of the SeaORM inbox once for each version.

#![allow(clippy::duplicate_mod)]

#[path = "sea_orm"]
mod v1 {
    use sea_orm as orm;
    mod suite;
}

#[cfg(feature = "sea-orm-2")]
#[path = "sea_orm"]
mod v2 {
    use sea_orm_2 as orm;
    mod suite;
}
