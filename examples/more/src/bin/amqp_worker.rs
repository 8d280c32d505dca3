//! Launches the example in `examples/more/amqp_worker`, so that the command line of version 0.1.0 keeps working.

fn main() -> std::process::ExitCode {
    einmal_examples::launch::launch("einmal-amqp-worker", cfg!(feature = "tls").then_some("tls"))
}
