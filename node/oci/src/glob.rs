//! Patterns in which `*` stands for any characters.

/// Whether all of `text` matches `pattern`.
pub fn glob_matches(pattern: &str, text: &str) -> bool {
    let mut pieces = pattern.split('*');
    let first = pieces.next().unwrap_or_default();
    let Some(mut rest) = text.strip_prefix(first) else {
        return false;
    };
    let Some(last) = pieces.next_back() else {
        return rest.is_empty();
    };
    // The leftmost place of each piece leaves the most for those behind it.
    for piece in pieces {
        match rest.find(piece) {
            Some(at) => rest = &rest[at + piece.len()..],
            None => return false,
        }
    }
    rest.ends_with(last)
}

/// Whether some text matches both patterns.
pub fn globs_overlap(one: &str, other: &str) -> bool {
    if !one.contains('*') || !other.contains('*') {
        return glob_matches(one, other) || glob_matches(other, one);
    }
    // The stars of each absorb the middle of the other, so only the ends can disagree.
    let is_literal = |(a, b): &(u8, u8)| *a != b'*' && *b != b'*';
    let starts = one.bytes().zip(other.bytes()).take_while(is_literal);
    let ends = one
        .bytes()
        .rev()
        .zip(other.bytes().rev())
        .take_while(is_literal);
    starts.chain(ends).all(|(a, b)| a == b)
}
