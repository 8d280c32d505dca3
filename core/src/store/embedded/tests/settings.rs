//! Tests that the builder validates the settings of an embedded store.

use super::*;

#[test]
fn out_of_range_setting_is_named_in_the_error() {
    let field = |builder: ConfigBuilder| builder.build().unwrap_err().field();
    let ok = || Config::builder("x");
    assert_eq!(field(Config::builder("")), "path");
    assert_eq!(field(ok().cache_bytes(1)), "cache_bytes");
    assert_eq!(field(ok().log_bytes(1)), "log_bytes");
    assert_eq!(field(ok().max_keys(0)), "max_keys");
    assert_eq!(field(ok().max_keys_per_scope(0)), "max_keys_per_scope");
    assert_eq!(field(ok().max_bytes(1)), "max_bytes");
    assert_eq!(field(ok().max_value((1 << 20) + 1)), "max_value");
    assert!(ok().build().is_ok());
}
