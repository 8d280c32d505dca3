//! Einmal for NATS JetStream.
