//! Escapes and redacts text, so that it is safe to print.

use std::borrow::Cow;
use std::fmt::Write as _;

/// Returns true for control characters and for Unicode characters that change the text's direction.
fn steers(c: char) -> bool {
    c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes the characters that `is_escaped` selects, using sequences that are valid in both JSON and TOML strings.
fn escape(text: &str, is_escaped: impl Fn(char) -> bool) -> Cow<'_, str> {
    if !text.contains(&is_escaped) {
        return text.into();
    }
    let mut escaped = String::with_capacity(text.len() + 8);
    for c in text.chars() {
        match c {
            c if !is_escaped(c) => escaped.push(c),
            '\n' | '\r' | '\t' => escaped.extend(c.escape_default()),
            c => drop(write!(escaped, "\\u{:04x}", u32::from(c))),
        }
    }
    escaped.into()
}

/// Escapes control characters, including line breaks, so that the text is a single line that is safe to print to a
/// terminal.
pub fn printable(text: &str) -> Cow<'_, str> {
    escape(text, steers)
}

/// Like [`printable`], but keeps line breaks and tabs.
pub fn printable_lines(text: &str) -> Cow<'_, str> {
    escape(text, |c| steers(c) && !matches!(c, '\n' | '\t'))
}

/// Redacts the credentials in a URL. The user name is redacted too, because some services use a token as the user name.
pub fn without_password(url: &str) -> Cow<'_, str> {
    let start = url.find("://").map(|at| at + 3);
    // The credentials end at the last `@` of the whole URL, because a password may contain an unescaped slash.
    match start.zip(url.rfind('@')).filter(|(start, at)| start < at) {
        Some((start, at)) => format!("{}(hidden){}", &url[..start], &url[at..]).into(),
        None => url.into(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_the_login_of_a_url_is_hidden() {
        for (url, shown) in [
            ("http://u:p@host:1/x", "http://(hidden)@host:1/x"),
            ("https://u:p/q@r@host", "https://(hidden)@host"),
            ("https://host/x", "https://host/x"),
            ("ann@example.com", "ann@example.com"),
        ] {
            assert_eq!(without_password(url), shown);
        }
    }

    proptest! {
        #[test]
        fn escaped_json_means_the_same(text in "[a\\\\\"\u{0}-\u{1f}\u{7f}-\u{9f}\u{202e}é]{0,20}") {
            let json = format!("{:#}", serde_json::json!([text]));
            let shown = printable_lines(&json);
            prop_assert!(!shown.replace('\n', "").contains(steers) && !printable(&text).contains(steers));
            prop_assert_eq!(serde_json::from_str::<[String; 1]>(&shown).unwrap(), [text]);
        }
    }
}
