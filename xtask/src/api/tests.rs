//! Compares the listings of a small crate before and after a change. The installed rustdoc generates them.

use super::*;

const RELEASED: &str = "
    mod private { #[derive(Clone)] pub struct Moved(u8); }
    pub use private::Moved;
    pub struct Closed { pub a: u8 }
    #[non_exhaustive] pub struct Open { pub a: u8 }
    pub struct Opaque { hidden: u8 }
    pub enum Fixed { A, B { x: u8 } }
    #[non_exhaustive] pub enum Growing { A }
    pub trait Store { fn get(&self) -> Moved; }
    impl Opaque { pub fn new(limit: u32) -> Self { todo!() } pub const fn len(&self) -> u8 { 0 } }
    pub fn spawn<T: Send>(task: T) {}
    pub fn removed() {}
    pub struct Old;
    pub fn make() -> Option<Old> { None }
    pub mod module { pub fn function() {} }
    #[doc(hidden)] pub mod internal { pub fn helper() {} }
    #[doc(hidden)] pub mod __private { pub fn for_siblings() {} }
";

/// Returns a folder that has the rustdoc JSON of `source` in `lib.json`.
fn document(source: &str) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("lib.rs"), source).unwrap();
    let mut rustdoc = Command::new("rustdoc");
    rustdoc.args(["lib.rs", "--edition=2024"]).args(RUSTDOC_FLAGS).arg("-o").arg(folder.path());
    capture(rustdoc.current_dir(folder.path()).env("RUSTC_BOOTSTRAP", "1")).unwrap();
    folder
}

fn listing_after(changes: &[(&str, &str)]) -> Listing {
    let change = |source: String, (from, to): &(&str, &str)| {
        assert!(source.contains(from), "{from}");
        source.replace(from, to)
    };
    let folder = document(&changes.iter().fold(RELEASED.to_owned(), change));
    let mut listing = Listing::default();
    listing.add_crate(&folder.path().join("lib.json")).unwrap();
    listing
}

fn broken_by(changes: &[(&str, &str)]) -> Vec<String> {
    let released = with_release("", "0.1.0", &listing_after(&[]).lines).unwrap();
    let broken = missing(&released, &listing_after(changes)).unwrap();
    broken.into_iter().map(|(_, line)| line.to_owned()).collect()
}

#[test]
fn release_only_adds_lines_and_a_removed_item_names_its_first_release() {
    let first = with_release("", "0.1.0", &listing_after(&[]).lines).unwrap();
    // The second release lacks an item of the first, which must stay in the listing.
    let second = with_release(&first, "0.1.1", &listing_after(&[("fn removed", "fn added")]).lines).unwrap();
    let added = second.strip_prefix(&first).unwrap();
    assert!(added.lines().all(|line| line.starts_with("0.1.1 lib::added ")), "{added}");

    let broken = missing(&second, &listing_after(&[("pub fn removed() {}", "")])).unwrap();
    let item = |(version, line): (&str, &str)| format!("{version} {}", line.split(' ').next().unwrap());
    let items = BTreeSet::from_iter(broken.into_iter().map(item));
    assert_eq!(Vec::from_iter(items), ["0.1.0 lib::removed", "0.1.1 lib::added"]);
}

#[test]
fn compatible_changes_break_no_promise() {
    let changes = [
        (" private", " renamed"),
        ("pub fn for_siblings() {}", ""),
        ("Open { pub a: u8", "Open { pub b: u8, pub a: u8"),
        ("hidden: u8", "hidden: u8, more: String"),
        ("Growing { A", "Growing { A, B"),
        ("-> Moved;", "-> Moved; fn put(&self) {}"),
        ("pub fn new(limit", "pub const fn new(max"),
        ("<T: Send>(task: T)", "<T>(task: T) where T: Send"),
        ("pub fn removed", "pub fn added() {} pub fn removed"),
    ];
    assert_eq!(broken_by(&changes), [""; 0]);
}

#[test]
fn hiding_an_item_is_compatible() {
    let changes = [
        ("pub use private", "#[doc(hidden)] pub use private"),
        ("Closed { pub a", "Closed { #[doc(hidden)] pub a"),
        ("Fixed { A", "Fixed { #[doc(hidden)] A"),
        ("fn get", "#[doc(hidden)] fn get"),
        ("pub fn new", "#[doc(hidden)] pub fn new"),
        ("pub mod module", "#[doc(hidden)] pub mod module"),
    ];
    assert_eq!(broken_by(&changes), [""; 0]);
}

#[test]
fn renaming_is_compatible_if_the_old_name_is_re_exported() {
    let changes = [
        ("pub struct Old;", "pub struct New; #[doc(hidden)] pub use New as Old;"),
        ("Option<Old>", "Option<New>"),
        ("pub trait Store", "#[doc(hidden)] pub use Storage as Store; pub trait Storage"),
        ("pub fn removed", "#[doc(hidden)] pub use renamed as removed; pub fn renamed"),
        ("pub mod module", "#[doc(hidden)] pub use other as module; pub mod other"),
    ];
    assert_eq!(broken_by(&changes), [""; 0]);
    let broken = broken_by(&[("Old", "New")]);
    assert!(broken.iter().any(|line| line == "lib::Old struct"), "{broken:?}");
}

#[test]
fn breaking_changes_to_hidden_items_are_reported() {
    let changes = [
        ("Closed { pub a", "Closed { #[doc(hidden)] pub b: u8, pub a"),
        ("Fixed { A", "Fixed { #[doc(hidden)] Hidden, A"),
        ("-> Moved;", "-> Moved; #[doc(hidden)] fn put(&self);"),
        ("pub fn helper() {}", ""),
    ];
    let expected = [
        "lib::Closed fields are exactly {a}",
        "lib::Fixed variants are exactly {A, B}",
        "lib::Store requires exactly {get}",
        "lib::internal::helper fn()",
    ];
    assert_eq!(broken_by(&changes), expected);
}

#[test]
fn each_breaking_change_is_reported() {
    let changes = [
        ("#[derive(Clone)]", ""),
        ("Closed { pub a: u8", "Closed { hidden: u8, pub a: u8"),
        ("Open { pub a: u8", "Open { pub a: u16"),
        ("Opaque { hidden: u8", "Opaque { hidden: std::sync::mpsc::Receiver<u8>"),
        ("A, B { x: u8 }", "A, B { x: u8, y: u8 }, C"),
        ("-> Moved;", "-> Moved; fn put<T>(&self);"),
        ("limit: u32", "limit: u64"),
        ("const fn len", "fn len"),
        ("T: Send", "T: Send + Sync"),
        ("pub fn removed() {}", ""),
    ];
    let expected = [
        "lib::Closed fields are exactly {a}",
        "lib::Fixed variants are exactly {A, B}",
        "lib::Fixed::B fields are exactly {x}",
        "lib::Moved impl Clone for Moved",
        "lib::Opaque impl Sync",
        "lib::Opaque::len const fn",
        "lib::Opaque::new fn(u32) -> Self",
        "lib::Open::a field u8",
        "lib::Store dyn-compatible",
        "lib::Store requires exactly {get}",
        "lib::removed fn()",
        "lib::spawn fn<T>(T) where T: Send",
    ];
    assert_eq!(broken_by(&changes), expected);
}

#[test]
fn front_page_is_refused_if_its_visible_names_exceed_the_limit() {
    let folder = document(
        "pub mod module { pub struct A; pub struct B; pub struct C; }
        mod private { pub struct D; }
        pub use {module::A, private::D, std::time::Duration};
        impl D { pub fn method() {} }
        pub fn function() {}
        #[doc(hidden)] pub use {module::{B, C}, std::time::Instant};
        #[doc(hidden)] pub fn hidden() {}",
    );
    let file = folder.path().join("lib.json");
    front_page::check(&file, 5).unwrap();
    let error = front_page::check(&file, 4).unwrap_err().to_string();
    assert!(error.contains("lib has 5 names, and its limit is 4"), "{error}");
}

#[test]
fn front_page_with_a_glob_re_export_is_refused() {
    let folder = document("pub use std::time::*;");
    let error = front_page::check(&folder.path().join("lib.json"), 5).unwrap_err().to_string();
    assert!(error.contains("`std::time::*`"), "{error}");
}
