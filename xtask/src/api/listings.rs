//! Turns the Rust listings of a Markdown page into a module. Doc tests would need a full build of every dependency.

/// Returns Rust code that has each listing of `page` on its original lines, so that an error's line number is the
/// page's. Like rustdoc, it reveals the hidden lines, and puts a listing without `fn main` into a function.
pub(super) fn to_module(page: &str) -> String {
    let mut module = String::new();
    let mut lines = page.lines().zip(1..);
    while let Some((line, number)) = lines.next() {
        let Some(language) = line.trim_start().strip_prefix("```") else {
            module.push('\n');
            continue;
        };
        let block = lines.by_ref().map(|(line, _)| line).take_while(|line| line.trim() != "```");
        let code: String = block.map(|line| format!("{}\n", reveal(line))).collect();
        if !language.starts_with("rust") {
            module += &"\n".repeat(code.lines().count() + 2);
            continue;
        }
        let opening = if code.contains("fn main(") {
            format!("mod line_{number}")
        } else if code.trim_end().ends_with("(())") {
            format!("fn line_{number}() -> ::core::result::Result<(), impl ::core::fmt::Debug>")
        } else {
            format!("fn line_{number}()")
        };
        module += &format!("{opening} {{\n{code}}}\n");
    }
    module
}

fn reveal(line: &str) -> &str {
    match line.trim_start() {
        "#" => "",
        trimmed => trimmed.strip_prefix("# ").unwrap_or(line),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listings_keep_their_line_numbers_and_other_text_is_dropped() {
        let page = "# Title\n```toml\na = 1\n```\n```rust,no_run\n# use a::b;\n#\n#[c]\nfn main() {}\n```\n";
        assert_eq!(to_module(page), "\n\n\n\nmod line_5 {\nuse a::b;\n\n#[c]\nfn main() {}\n}\n");
    }

    #[test]
    fn statements_become_a_function_that_may_return_an_error() {
        assert_eq!(to_module("  ```rust\n  a();\n  ```"), "fn line_1() {\n  a();\n}\n");
        assert!(to_module("```rust\na()?;\n# Ok::<(), E>(())\n```").starts_with("fn line_1() -> "));
    }
}
