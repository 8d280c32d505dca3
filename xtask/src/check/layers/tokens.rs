//! Flattens the token trees of a source file into a list. A path in a comment or a literal yields no tokens of its
//! own, so it is not mistaken for an import.

use proc_macro2::{Delimiter, LexError, Spacing, TokenStream, TokenTree};

/// An identifier, a keyword, `::` or a single punctuation character. In the attribute that a doc comment stands for,
/// the text is the whole comment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Token<'s> {
    pub(super) text: &'s str,
    pub(super) line: usize,
}

pub(super) fn tokenize(source: &str) -> Result<Vec<Token<'_>>, LexError> {
    Ok(flatten(source.parse()?, source))
}

fn flatten(stream: TokenStream, source: &str) -> Vec<Token<'_>> {
    let mut tokens = Vec::new();
    let mut trees = stream.into_iter().peekable();
    while let Some(tree) = trees.next() {
        let line = tree.span().start().line;
        match &tree {
            TokenTree::Literal(_) => {}
            TokenTree::Group(group) => {
                let (open, close) = match group.delimiter() {
                    Delimiter::Parenthesis => ("(", ")"),
                    Delimiter::Bracket => ("[", "]"),
                    Delimiter::Brace => ("{", "}"),
                    Delimiter::None => ("", ""),
                };
                tokens.push(Token { text: open, line });
                tokens.extend(flatten(group.stream(), source));
                tokens.push(Token { text: close, line: group.span().end().line });
            }
            TokenTree::Punct(punct)
                if is_colon(&tree)
                    && punct.spacing() == Spacing::Joint
                    && trees.peek().is_some_and(is_colon) =>
            {
                trees.next();
                tokens.push(Token { text: "::", line });
            }
            TokenTree::Punct(_) | TokenTree::Ident(_) => {
                let text = source.get(tree.span().byte_range()).unwrap_or_default();
                tokens.push(Token { text, line });
            }
        }
    }
    tokens
}

fn is_colon(tree: &TokenTree) -> bool {
    matches!(tree, TokenTree::Punct(punct) if punct.as_char() == ':')
}
