//! Starts the example in `examples/orders`.

fn main() -> std::process::ExitCode {
    einmal_examples::launch::launch("einmal-orders", cfg!(feature = "zstd").then_some("zstd"))
}
