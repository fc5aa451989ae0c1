//! Rust source as token trees, for rules that also apply inside macros, whose bodies `syn` does not parse.

use proc_macro2::{Delimiter, Group, Ident, TokenStream, TokenTree};

/// The top-level tokens of a file, followed by the tokens inside each pair of brackets.
pub(crate) struct Tokens(Vec<Vec<TokenTree>>);

impl Tokens {
    pub(crate) fn new(stream: TokenStream) -> Tokens {
        let (mut levels, mut pending) = (Vec::new(), vec![stream]);
        while let Some(stream) = pending.pop() {
            let level = Vec::from_iter(stream);
            pending.extend(level.iter().rev().filter_map(|token| match token {
                TokenTree::Group(group) => Some(group.stream()),
                _ => None,
            }));
            levels.push(level);
        }
        Tokens(levels)
    }

    /// Calls `rule` for every identifier, with the tokens that follow it up to the end of the enclosing brackets.
    pub(crate) fn find<T>(&self, rule: impl Fn(&Ident, &[TokenTree]) -> Option<T>) -> Vec<T> {
        let mut found = Vec::new();
        for mut rest in self.0.iter().map(Vec::as_slice) {
            while let Some(token) = rest.split_off_first() {
                if let TokenTree::Ident(word) = token {
                    found.extend(rule(word, rest));
                }
            }
        }
        found
    }
}

/// Tokenizes the snippet of a self-test.
pub(crate) fn of(text: &str) -> Tokens {
    Tokens::new(text.parse().expect(text))
}

pub(crate) fn is_word(token: &TokenTree, word: &str) -> bool {
    matches!(token, TokenTree::Ident(ident) if ident == word)
}

pub(crate) fn is_mark(token: &TokenTree, mark: char) -> bool {
    matches!(token, TokenTree::Punct(punct) if punct.as_char() == mark)
}

pub(crate) fn group(token: &TokenTree, delimiter: Delimiter) -> Option<&Group> {
    match token {
        TokenTree::Group(group) if group.delimiter() == delimiter => Some(group),
        _ => None,
    }
}
