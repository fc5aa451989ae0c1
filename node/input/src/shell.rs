//! Shell quoting for the commands that messages suggest.

/// Quotes `text` if necessary, so that a POSIX shell reads it as a single word.
pub fn shell_word(text: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/._-:=,@+".contains(&byte);
    if !text.is_empty() && text.bytes().all(is_plain) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_words_stay_unquoted() {
        for (text, word) in [
            ("/var/lib/argosy", "/var/lib/argosy"),
            ("/my data", "'/my data'"),
            ("it's", r"'it'\''s'"),
            ("$(id)*~", "'$(id)*~'"),
            ("", "''"),
        ] {
            assert_eq!(shell_word(text), word);
        }
    }
}
