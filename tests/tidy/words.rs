//! Unfinished work that clippy does not report.

use proc_macro2::{Ident, TokenTree};

use crate::tokens::{self, Tokens, is_mark};

const MACROS: [&str; 3] = ["todo", "dbg", "unimplemented"];
const NOTES: [&str; 2] = ["FIXME", "XXX"];

/// Returns every note in a file. It searches the text, including strings, because tokens omit comments.
pub(crate) fn notes(text: &str) -> Vec<String> {
    let mut violations = Vec::new();
    for (line, text) in (1..).zip(text.lines()) {
        let notes = NOTES.iter().filter(|note| text.contains(**note));
        violations.extend(notes.map(|note| format!("{line}: {note}")));
    }
    violations
}

/// Returns every `unwrap` and unfinished macro in a `macro_rules!` body. Clippy checks the code outside such bodies.
pub(crate) fn in_macros(tokens: &Tokens) -> Vec<String> {
    let banned = |word: &Ident, rest: &[TokenTree]| {
        let is_macro = MACROS.iter().any(|name| word == name) && is_mark(rest.first()?, '!');
        (is_macro || word == "unwrap").then(|| format!("{}: {word}", word.span().start().line))
    };
    let found = tokens.find(|keyword, rest| match rest {
        [_, _, TokenTree::Group(body), ..] if keyword == "macro_rules" => {
            Some(Tokens::new(body.stream()).find(banned))
        }
        _ => None,
    });
    found.concat()
}

#[test]
fn self_test() {
    assert_eq!(notes("// FIXME later"), ["1: FIXME"]);
    assert_eq!(notes("/*\n XXX */ fn f() {}"), ["2: XXX"]);
    assert!(notes("fn f() {} // This is finished.").is_empty());
    let text = r#"macro_rules! m { () => { x.unwrap(); dbg!(y); x.unwrap_or("todo!()") } }"#;
    assert_eq!(in_macros(&tokens::of(text)), ["1: unwrap", "1: dbg"]);
}
