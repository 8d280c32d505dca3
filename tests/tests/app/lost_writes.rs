//! A Kafka consumer whose store loses writes, in a failover or a restore, and the deployments that only look like that.

mod correct;
mod failovers;
mod gaps;
mod new_processes;
mod program;
mod restores;
mod site;
mod steps;
