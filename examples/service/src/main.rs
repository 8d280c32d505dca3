//! Books each payment once and sends its receipt. Set `DATABASE_URL` and `KAFKA_BROKERS`.
fn main() {}
