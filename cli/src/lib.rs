//! Empty: cargo lets the tests enable this package's optional features only if it has a library. Start at `main.rs`.
