//! A Kafka consumer whose store loses writes, in a failover or a restore, and the deployments that only look like that.

mod correct;
mod failovers;
mod program;
mod restores;
mod site;
