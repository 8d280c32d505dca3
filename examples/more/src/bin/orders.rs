//! Launches the example in `examples/more/orders`, so that the command line of version 0.1.0 keeps working.

fn main() -> std::process::ExitCode {
    einmal_examples::launch::launch("einmal-orders", cfg!(feature = "zstd").then_some("zstd"))
}
