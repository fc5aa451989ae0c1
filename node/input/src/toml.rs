//! Checks TOML against the limits by scanning its tokens. The TOML parser has one depth limit for nested brackets and
//! another for dotted keys, but no limit for their combination. A document that combines both can therefore overflow
//! the stack.

use toml_parser::Source;
use toml_parser::lexer::TokenKind;

use crate::limits::{InputError, Limits, at_most};

impl Limits {
    /// Checks a TOML document against the limits. Syntax errors are ignored, because the caller's parser reports them.
    pub fn check_toml(&self, text: &str) -> Result<(), InputError> {
        self.check_length(text.len())?;
        // `open` holds the nesting depth at each open bracket. `depth` is the depth of the current value, and `header`
        // is the depth of the last table header.
        let (mut open, mut depth, mut header) = (Vec::new(), 0, 0);
        // `dots` counts the dots since the last separator, and `longest` is the length of the longest token since that
        // separator. These tokens form a key, a table header or a number.
        let (mut dots, mut longest) = (0, 0);
        let (mut values, mut tables, mut is_header, mut starts_line) = (0, 0, false, true);
        for token in Source::new(text).lex() {
            let kind = token.kind();
            match kind {
                TokenKind::Whitespace | TokenKind::Comment => continue,
                TokenKind::Dot => dots += 1,
                TokenKind::LeftSquareBracket | TokenKind::LeftCurlyBracket => {
                    if starts_line && open.is_empty() {
                        (is_header, depth) = (true, 0);
                    }
                    tables += usize::from(
                        starts_line && is_header || kind == TokenKind::LeftCurlyBracket,
                    );
                    depth += 1;
                    open.push(depth);
                    values += 1;
                }
                TokenKind::Equals | TokenKind::RightSquareBracket
                    if kind == TokenKind::Equals || is_header =>
                {
                    at_most(longest, self.key_bytes, InputError::KeyTooLong)?;
                    (depth, tables, values) = (depth + dots, tables + dots, values + 1);
                    if is_header {
                        header = depth;
                        open.pop();
                    }
                    (dots, longest) = (0, 0);
                }
                TokenKind::RightSquareBracket | TokenKind::RightCurlyBracket => drop(open.pop()),
                TokenKind::Comma => {
                    (depth, dots, longest) = (open.last().copied().unwrap_or(depth), 0, 0);
                    values += 1;
                }
                TokenKind::Newline if open.is_empty() => {
                    (depth, dots, longest, is_header) = (header, 0, 0, false);
                }
                _ => longest = longest.max(token.span().len()),
            }
            starts_line = kind == TokenKind::Newline;
            // Do not count the first dot as nesting, because it may be a decimal point.
            at_most(
                depth + dots.saturating_sub(1),
                self.depth,
                InputError::TooDeep,
            )?;
            at_most(values, self.values, InputError::TooManyValues)?;
            at_most(tables, self.tables, InputError::TooManyTables)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn brackets_and_dotted_keys_add_up() {
        let key = ["a"; 20].join(".");
        for text in [
            format!("{key}={{{key}={{x=1}}}}"),
            format!("[{key}]\n{key}=1"),
            format!("[[{key}]]\nx=[\n{{{key}=1}}]"),
            format!("{key}.{key}"),
            format!("x={}", "[".repeat(40)),
        ] {
            let checked = Limits::SMALL.check_toml(&text);
            assert_matches!(checked, Err(InputError::TooDeep(_)), "{text}");
        }
    }

    #[test]
    fn long_keys_and_many_values_are_refused() {
        let long = "k".repeat(2000);
        for (text, message) in [
            (format!("{long}=[1]"), "key"),
            (format!("[['{long}']]"), "key"),
            (format!("x=[{}]", "1,".repeat(60_000)), "values"),
            (format!("x=[{}]", "{},".repeat(6000)), "tables"),
            ("[[x]]\n".repeat(6000), "tables"),
        ] {
            let error = Limits::SMALL.check_toml(&text).unwrap_err();
            assert!(error.to_string().contains(message), "{error}");
        }
    }

    proptest! {
        #[test]
        fn flat_documents_pass_whatever_their_strings_hold(noise in r"[\[{.=,a]{0,2000}", entries in 1_usize..60) {
            let entry = format!("[[a.b]] # {noise}\r\nx = '{noise}'\r\ny.z = [1.5, 2.5, {{ w = \"{noise}\" }}, {{ v = 1 }}]\r\n");
            prop_assert!(Limits::SMALL.check_toml(&entry.repeat(entries)).is_ok());
        }
    }
}
