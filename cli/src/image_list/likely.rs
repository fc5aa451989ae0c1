//! Recognises what looks like an image in an argument, a variable or a configuration file.

use oci::{ImageName, Reference};

/// `admin:hunter2` is a valid image name too.
const SECRET_WORDS: [&str; 6] = ["secret", "passw", "token", "credential", "auth", "apikey"];
/// Besides these, only a tag with a digit counts, or labels such as `kubernetes.io/os:linux` would.
const COMMON_TAGS: [&str; 5] = ["latest", "stable", "main", "master", "edge"];

fn has_word(label: &str, words: &[&str]) -> bool {
    let label = label.to_ascii_lowercase();
    words.iter().any(|word| label.contains(word))
}

pub(super) fn names_image(label: &str) -> bool {
    has_word(label, &["image"])
}

fn is_part_of_name(letter: char) -> bool {
    // With what marks an unexpanded variable, which makes the name invalid.
    letter.is_ascii_alphanumeric() || "._-:/@+${}".contains(letter)
}

/// `label` is the key, variable or flag before the word.
fn image(label: &str, word: &str) -> Option<ImageName> {
    let word = word.trim_end_matches(['.', '}']);
    let (path, _) = word.rsplit_once(':').unwrap_or((word, ""));
    if word.contains("://") && !word.starts_with("docker://") && !word.starts_with("oci://") {
        return None;
    }
    let image = ImageName::parse(word).ok()?;
    let Reference::Tag(tag) = &image.reference else {
        return Some(image);
    };
    // The colon may be that of a port.
    if path == word || word[path.len()..].contains('/') {
        let is_labelled = label
            .trim_end_matches(':')
            .to_ascii_lowercase()
            .ends_with("image");
        return (is_labelled && image.host.is_some()).then_some(image);
    }
    let is_version = tag
        .as_str()
        .contains(|letter: char| letter.is_ascii_digit())
        || COMMON_TAGS.contains(&tag.as_str());
    let is_likely = if has_word(label, &SECRET_WORDS) {
        image.host.is_some() && is_version
    } else {
        names_image(label) || (path.contains('/') && is_version)
    };
    is_likely.then_some(image)
}

/// A name without a tag or a digest counts only with a host, and after a label that ends in "image".
pub(super) fn images(label: &str, text: &str) -> Vec<ImageName> {
    let mut found = Vec::new();
    let lines = text
        .lines()
        .filter(|line| line.contains([':', '/']) && !line.trim_start().starts_with('#'));
    for line in lines {
        // The name of a whole file says little about each of its lines.
        let mut before = if text.contains('\n') { "" } else { label };
        let words = line.split(|letter| !is_part_of_name(letter));
        for word in
            words.filter(|word| word.contains(|letter: char| letter.is_ascii_alphanumeric()))
        {
            match image(before, word) {
                Some(image) => found.push(image),
                None => before = word,
            }
        }
    }
    found
}
