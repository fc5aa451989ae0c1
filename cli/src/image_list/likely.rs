//! Heuristics that recognise image names in command arguments, environment variables and configuration files.

use oci::{ImageName, Reference};

/// Words in a key that suggest that its value is a credential. Such values are checked more strictly, because
/// `admin:hunter2` is also a valid image name.
const SECRET_WORDS: [&str; 6] = ["secret", "passw", "token", "credential", "auth", "apikey"];
/// Tags that are recognised although they contain no digit. Accepting every tag would mistake labels such as
/// `kubernetes.io/os:linux` for images.
const COMMON_TAGS: [&str; 5] = ["latest", "stable", "main", "master", "edge"];

fn has_word(label: &str, words: &[&str]) -> bool {
    let label = label.to_ascii_lowercase();
    words.iter().any(|word| label.contains(word))
}

pub(super) fn names_image(label: &str) -> bool {
    has_word(label, &["image"])
}

fn is_part_of_name(letter: char) -> bool {
    // Include `$`, `{` and `}`, so that a name with an unexpanded variable stays one word and is rejected as a whole.
    letter.is_ascii_alphanumeric() || "._-:/@+${}".contains(letter)
}

/// Returns `word` as an image name if it is likely to be one. `label` is the key, variable or flag before the word.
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
    // The word has no tag if it has no colon, or if its last colon introduces a port, as in `host:5000/app`.
    if path == word || word[path.len()..].contains('/') {
        let is_labelled = label
            .trim_end_matches(':')
            .to_ascii_lowercase()
            .ends_with("image");
        return ((is_labelled || word.starts_with("oci://")) && image.host.is_some())
            .then_some(image);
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

/// Returns the likely image names in `text`. A name without a tag or digest is accepted only if it has a host and
/// follows a key or flag that ends in "image".
pub(super) fn images(label: &str, text: &str) -> Vec<ImageName> {
    let mut found = Vec::new();
    let lines = text
        .lines()
        .filter(|line| line.contains([':', '/']) && !line.trim_start().starts_with('#'));
    for line in lines {
        // If the text has several lines, ignore its label. The label is then usually a file name, which says little
        // about the individual lines.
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
