//! Starts the example in `examples/amqp_worker`.

fn main() -> std::process::ExitCode {
    einmal_examples::launch::launch("einmal-amqp-worker", cfg!(feature = "tls").then_some("tls"))
}
