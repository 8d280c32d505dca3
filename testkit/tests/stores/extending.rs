//! Runs the conformance suites against the examples in `docs/extending`. Their tests would not run in a doctest.

mod broker_adapter;
mod store;

#[test]
fn pages_show_the_tested_code() {
    for (page, code) in [
        ("broker-adapter.md", include_str!("extending/broker_adapter.rs")),
        ("store.md", include_str!("extending/store.rs")),
    ] {
        let path = format!("{}/../docs/extending/{page}", env!("CARGO_MANIFEST_DIR"));
        let (_module_comment, code) = code.split_once("\n\n").unwrap();
        let text = std::fs::read_to_string(path).unwrap();
        assert!(text.contains(&format!("```rust\n{code}```")), "{page} differs from its tested example");
    }
}
