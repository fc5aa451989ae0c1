//! Counts with their nouns.

use std::fmt::Display;

/// "1 blob" or "2 blobs", for a regular English noun. Words before the noun stay as they are.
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

/// The count, followed by `one` or `many`: for a phrase with a verb.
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
