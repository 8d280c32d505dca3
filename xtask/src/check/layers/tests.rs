//! Runs the layer check on small crates with two layers.

use super::*;

const TWO_LAYERS: &[(&str, &[&str])] = &[("lower", &["low", "peer"]), ("upper", &["high"])];
const CRATE: Layering = Layering { layers: TWO_LAYERS, ..CORE };
const UPWARD: &str = "`low` (lower) must not use `high` (upper), which is in a higher layer";

/// Returns the violations in a crate with the modules `low`, `peer` and `high`. They are empty unless `files` has
/// their source.
fn violations(files: &[(&str, &str)]) -> Vec<String> {
    violations_of(&CRATE, files)
}

fn violations_of(layering: &Layering, files: &[(&str, &str)]) -> Vec<String> {
    let src = tempfile::tempdir().unwrap();
    let lib = "mod low; mod peer; pub mod high; pub use high::Mode; pub mod json { pub use crate::high::X; }";
    for (name, source) in
        [("lib.rs", lib), ("low.rs", ""), ("peer.rs", ""), ("high.rs", "")].iter().chain(files)
    {
        let path = src.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, source).unwrap();
    }
    find_violations(src.path(), layering).unwrap()
}

#[test]
fn imports_from_the_same_or_a_lower_layer_pass() {
    let low = "use crate::peer::{high, X}; pub(crate) mod inner; pub(super) fn f() { crate::low::f::<u8>() }";
    let inner = "use super::high; use super::super::peer::X; pub(in crate::low) struct S;";
    let high = "use crate::{low::X as Mode, peer::{self, Y}};";
    assert_eq!(violations(&[("low.rs", low), ("low/inner.rs", inner), ("high.rs", high)]), [""; 0]);
}

#[test]
fn upward_import_is_reported_with_file_and_line() {
    for source in [
        "\nuse crate::high::X;",
        "\nuse crate::high;",
        "\nfn f<'a>(x: &'a crate::high::X<'a>) {}",
        "\nmacro_rules! m { () => { $crate::high::f() }; }",
        "\nfn f() { crate::peer::g::<crate::high::X>() }",
    ] {
        assert_eq!(violations(&[("low.rs", source)]), [format!("low.rs:2: {UPWARD}")], "{source}");
    }
}

#[test]
fn every_member_of_a_grouped_import_is_checked() {
    let source = "use crate::{\npeer::{A, b::{C}},\nhigh::{X, Y},\npeer as p,\n{high as h},\n};";
    assert_eq!(violations(&[("low.rs", source)]), [3, 5].map(|line| format!("low.rs:{line}: {UPWARD}")));
}

#[test]
fn super_path_that_leaves_its_top_level_module_is_checked() {
    let low = "mod inner;\nmod inline { use super::high; fn f() {} use super::super::high::X; }\nuse super::high::Y;";
    let inner = "use super::high;\nuse super::{X, super::high::Y};";
    assert_eq!(
        violations(&[("low.rs", low), ("low/inner/mod.rs", inner)]),
        ["low/inner/mod.rs:2", "low.rs:2", "low.rs:3"].map(|location| format!("{location}: {UPWARD}"))
    );
}

#[test]
fn re_exports_of_the_crate_root_are_refused() {
    for (source, name) in [
        ("use crate::Mode;", "Mode"),
        ("use crate::{low::X, Mode};", "Mode"),
        ("use super::*;", "*"),
        ("use crate::json::X;", "json"),
    ] {
        let found = violations(&[("high.rs", source)]);
        let expected = format!("high.rs:1: `crate::{name}` is not a module of any layer");
        assert!(found.len() == 1 && found[0].starts_with(&expected), "{source}: {found:?}");
    }
}

#[test]
fn comments_and_literals_are_exempt() {
    let source = r##"//! [`X`](crate::high::X), and an unpaired "
        /* crate::high /* nested */ crate::high */
        const A: (char, u8, char, &str) = ('"', b'\'', '{', "\" crate::high \\");
        const B: &[u8] = br#"" crate::high \"#;
        use crate::high::X;"##;
    assert_eq!(violations(&[("low.rs", source)]), [format!("low.rs:5: {UPWARD}")]);
}

#[test]
fn test_code_is_exempt_but_the_code_after_it_is_not() {
    for test_code in [
        "#[cfg(test)] mod tests;",
        "#[cfg(test)] #[allow(unused)] mod tests { use crate::{Mode, high::X}; fn f() {} }",
        "#[cfg(all(test, feature = \"sled\"))] use crate::high::X;",
        "#[cfg(test)] pub(crate) fn f<A, B>(_: [u8; 1]) -> crate::high::X {}",
        "struct S { #[cfg(test)] a: crate::high::X, b: u8, #[cfg(test)] c: crate::high::X }",
    ] {
        let source = format!("{test_code}\n#[cfg(not(test))] use super::high::Y;");
        let files = [("low.rs", source.as_str()), ("low/tests.rs", "use crate::high::X;")];
        assert_eq!(violations(&files), [format!("low.rs:2: {UPWARD}")], "{test_code}");
    }
}

#[test]
fn top_level_module_without_a_layer_fails() {
    let found = violations(&[("lib.rs", "mod low;\npub mod new;\n#[cfg(test)] mod tests;"), ("new.rs", "")]);
    assert_eq!(found, ["lib.rs:2: the module `new` is in no layer; add it to the layers in xtask"]);
}

#[test]
fn layers_within_a_module_refuse_upward_imports_and_its_own_items_below_the_top() {
    let exceptions = &[("worker/peer.rs", "high")];
    let layering = Layering { layers: TWO_LAYERS, exceptions, ..WORKER };
    let files = [
        ("worker.rs", "mod low; mod peer; mod high; use self::high::X; pub struct Worker;"),
        (
            "worker/low.rs",
            "use crate::{high::X, worker::peer::Y};\nuse super::high::X;\nuse crate::worker::Worker;",
        ),
        ("worker/peer.rs", "use crate::worker::high::X;"),
        ("worker/high.rs", "use crate::worker::{Worker, low::X};"),
    ];
    let hidden = "`crate::worker::Worker` is not a module of any layer; import the item from the module that defines it";
    assert_eq!(
        violations_of(&layering, &files),
        [format!("worker/low.rs:2: {UPWARD}"), format!("worker/low.rs:3: {hidden}")]
    );
}
