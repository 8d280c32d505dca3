//! A minimal Rust lexer for the layer check. It drops comments and literals, so that a path inside them is not
//! mistaken for an import.

/// An identifier, a keyword, a number, `::` or a single punctuation character.
#[derive(Clone, Copy, Debug)]
pub(super) struct Token<'s> {
    pub(super) text: &'s str,
    pub(super) line: usize,
}

pub(super) fn tokenize(source: &str) -> Vec<Token<'_>> {
    let (mut tokens, mut rest, mut line) = (Vec::new(), source, 1);
    while let Some(first) = rest.chars().next() {
        let ignored_len = comment_len(rest).or_else(|| string_len(rest)).or_else(|| char_len(rest));
        let len =
            ignored_len.unwrap_or_else(|| match rest.find(|c: char| !c.is_alphanumeric() && c != '_') {
                Some(0) if rest.starts_with("::") => 2,
                Some(0) => first.len_utf8(),
                end => end.unwrap_or(rest.len()),
            });
        let (text, after) = rest.split_at(len);
        if ignored_len.is_none() && !first.is_whitespace() {
            tokens.push(Token { text, line });
        }
        line += text.matches('\n').count();
        rest = after;
    }
    tokens
}

/// Returns the length of the comment at the start of `text`. Block comments can be nested.
fn comment_len(text: &str) -> Option<usize> {
    if text.starts_with("//") {
        return Some(text.find('\n').unwrap_or(text.len()));
    }
    let mut rest = text.strip_prefix("/*")?;
    while !rest.starts_with("*/") {
        let len = if rest.starts_with("/*") { comment_len(rest)? } else { rest.chars().next()?.len_utf8() };
        rest = rest.get(len..)?;
    }
    Some(text.len() - rest.len() + 2)
}

/// Returns the length of the string literal at the start of `text`, which can be a raw, byte or C string.
fn string_len(text: &str) -> Option<usize> {
    let literal = text.strip_prefix(['b', 'c']).unwrap_or(text);
    let rest = match literal.strip_prefix('r') {
        Some(raw) => {
            let (hashes, quoted) = raw.split_at(raw.find(|c| c != '#')?);
            quoted.strip_prefix('"')?.split_once(&format!("\"{hashes}"))?.1
        }
        None => after_closing_quote(literal.strip_prefix('"')?, '"')?,
    };
    Some(text.len() - rest.len())
}

/// Returns the length of the character literal at the start of `text`. A lifetime is not a literal.
fn char_len(text: &str) -> Option<usize> {
    let content = text.strip_prefix('\'')?;
    if !content.starts_with('\\') && content.chars().nth(1) != Some('\'') {
        return None;
    }
    Some(text.len() - after_closing_quote(content, '\'')?.len())
}

/// Returns the text that follows the first unescaped `quote`.
fn after_closing_quote(content: &str, quote: char) -> Option<&str> {
    let mut chars = content.chars();
    loop {
        match chars.next()? {
            '\\' => _ = chars.next(),
            c if c == quote => return Some(chars.as_str()),
            _ => {}
        }
    }
}
