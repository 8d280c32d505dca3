//! The listing of a small crate, before and after a change, made by the installed rustdoc.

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
";

fn listing_after(changes: &[(&str, &str)]) -> BTreeSet<String> {
    let change = |source: String, (from, to): &(&str, &str)| {
        assert!(source.contains(from), "{from}");
        source.replace(from, to)
    };
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("lib.rs"), changes.iter().fold(RELEASED.to_owned(), change)).unwrap();
    let mut rustdoc = Command::new("rustdoc");
    rustdoc
        .args(["lib.rs", "--edition=2024", "-Zunstable-options", "--output-format=json", "-o"])
        .arg(folder.path());
    capture(rustdoc.current_dir(folder.path()).env("RUSTC_BOOTSTRAP", "1")).unwrap();
    listing::from_file(&folder.path().join("lib.json")).unwrap()
}

fn broken_by(changes: &[(&str, &str)]) -> Vec<String> {
    let released = listing_after(&[]);
    missing(released.iter().map(String::as_str), &listing_after(changes))
        .into_iter()
        .map(str::to_owned)
        .collect()
}

#[test]
fn compatible_changes_break_no_promise() {
    let changes = [
        ("private", "renamed"),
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
