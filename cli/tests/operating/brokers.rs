//! Dead letters that only a real broker has: collected, and given back to a worker that runs meanwhile.

#[cfg(feature = "kafka")]
mod kafka;
#[cfg(feature = "rabbitmq")]
mod rabbitmq;
mod fixture;
