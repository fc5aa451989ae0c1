//! Formats counts with singular or plural nouns.

use std::fmt::Display;

/// Formats a count with a regular English noun, such as "1 blob" or "2 blobs". If `noun` has several words, only the
/// last is pluralised.
pub fn counted(count: impl Display, noun: &str) -> String {
    let stem = noun
        .strip_suffix('y')
        .filter(|stem| !stem.ends_with(['a', 'e', 'o', 'u']));
    let many = match stem {
        Some(stem) => format!("{stem}ies"),
        None if noun.ends_with(['s', 'x']) || noun.ends_with("ch") => format!("{noun}es"),
        None => format!("{noun}s"),
    };
    plural(count, noun, &many)
}

/// Formats the count followed by `one` if it is 1, and by `many` otherwise. Use it for phrases with a verb, such as "1
/// blob is".
pub fn plural(count: impl Display, one: &str, many: &str) -> String {
    let count = count.to_string();
    format!("{count} {}", if count == "1" { one } else { many })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_is_singular() {
        assert_eq!(counted(1, "missing copy"), "1 missing copy");
        assert_eq!(plural(11, "tag is", "tags are"), "11 tags are");
        assert_eq!(
            ["blob", "repository", "day", "index", "patch"].map(|noun| counted(0, noun)),
            [
                "0 blobs",
                "0 repositories",
                "0 days",
                "0 indexes",
                "0 patches"
            ]
        );
    }
}
