//! How long a function may be.

use proc_macro2::{Delimiter, TokenTree};

use crate::tokens::{Tokens, group, is_mark};

/// The most lines of a function, from `fn` to its closing brace.
const MAX_LINES: usize = 70;

/// Every function of a file that is too long, tests included: a test one cannot take in proves little.
///
/// This rule reads tokens, because the functions in `proptest!` and `macro_rules!` are not valid Rust syntax.
pub(crate) fn too_long(tokens: &Tokens) -> Vec<String> {
    tokens.find(|keyword, rest| {
        let name @ TokenTree::Ident(_) = rest.first().filter(|_| keyword == "fn")? else {
            return None;
        };
        let is_end =
            |token: &&TokenTree| is_mark(token, ';') || group(token, Delimiter::Brace).is_some();
        let line = keyword.span().start().line;
        let lines = rest.iter().find(is_end)?.span().end().line - line + 1;
        (lines > MAX_LINES)
            .then(|| format!("{line}: fn {name} has {lines} lines, more than {MAX_LINES}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn self_test() {
        let too_long = |text: &str| too_long(&crate::tokens::of(text));
        let function = |lines: usize| {
            format!(
                "fn f(x: [u8; 2])\nwhere X: Y {{\n{}}}\nfn g() {{}}\n",
                "x();\n".repeat(lines)
            )
        };
        assert_eq!(too_long(&function(MAX_LINES - 3)), Vec::<String>::new());
        assert_eq!(
            too_long(&function(MAX_LINES - 2)),
            ["1: fn f has 71 lines, more than 70"]
        );
        // A brace in a string ends nothing, and a type of functions is no function.
        let tricky = format!("fn f() {{ \"}}\";\n{}}}", "x();\n".repeat(80));
        assert_eq!(too_long(&tricky).len(), 1);
        assert_eq!(
            too_long(&format!("type F = fn(u8) -> u8;\n{}", "\n".repeat(80))).len(),
            0
        );
        assert_eq!(
            too_long(&format!(
                "trait T {{ fn f(&self);\n{}}}",
                "fn g(&self);\n".repeat(80)
            ))
            .len(),
            0
        );
        let in_macro = format!("proptest! {{ fn f(x in 0..9) {{{}}} }}", "\n".repeat(80));
        assert_eq!(too_long(&in_macro).len(), 1);
        // Nested functions are counted with what is around them, and by themselves.
        assert_eq!(
            too_long(&format!(
                "fn a() {{ fn b() {{\n{}}} }}",
                "x();\n".repeat(80)
            ))
            .len(),
            2
        );
    }
}
