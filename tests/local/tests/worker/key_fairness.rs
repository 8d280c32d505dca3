//! Tests that an incident of some keys under `order_by_key` leaves the other keys and partitions their share.

mod partitions;
mod unavailable;
