//! Matches text against patterns in which `*` stands for any sequence of characters.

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
    // Match each piece at its leftmost position, which leaves the most text for the following pieces.
    for piece in pieces {
        match rest.find(piece) {
            Some(at) => rest = &rest[at + piece.len()..],
            None => return false,
        }
    }
    rest.ends_with(last)
}

/// Returns true if there is any text that matches both patterns.
pub fn globs_overlap(one: &str, other: &str) -> bool {
    if !one.contains('*') || !other.contains('*') {
        return glob_matches(one, other) || glob_matches(other, one);
    }
    // Each pattern's `*` can match the whole middle of the other pattern, so only their literal prefixes and suffixes
    // can conflict.
    let is_literal = |(a, b): &(u8, u8)| *a != b'*' && *b != b'*';
    let starts = one.bytes().zip(other.bytes()).take_while(is_literal);
    let ends = one
        .bytes()
        .rev()
        .zip(other.bytes().rev())
        .take_while(is_literal);
    starts.chain(ends).all(|(a, b)| a == b)
}
