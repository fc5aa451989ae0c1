//! Detects unknown parameters that look like a misspelled dry-run option or filter. Ignoring such a parameter would
//! delete more than the caller intended.

/// Substrings that suggest that a parameter asks for a dry run. They are matched against the lowercased letters of its
/// name.
const DRY_RUNS: [&str; 8] = [
    "dry", "preview", "simulat", "noop", "whatif", "pretend", "validate", "strict",
];
const SELECTIONS: [&str; 16] = [
    "repo",
    "tag",
    "pattern",
    "namespace",
    "project",
    "filter",
    "digest",
    "image",
    "prefix",
    "select",
    "only",
    "match",
    "exclude",
    "include",
    "keep",
    "older",
];

fn letters(name: &str) -> String {
    name.chars()
        .filter(char::is_ascii_alphabetic)
        .take(64)
        .collect::<String>()
        .to_ascii_lowercase()
}

fn is_near(name: &str, known: &str) -> bool {
    strsim::osa_distance(name, &letters(known)) <= known.len() / 3
}

/// Returns true if `text` contains "dry run", ignoring case and separators. This matches less than
/// [`resembles_dry_run`], so it can be used on free text.
pub(super) fn names_dry_run(text: &str) -> bool {
    text.to_ascii_lowercase()
        .replace(['-', '_', ' '], "")
        .contains("dryrun")
}

/// Returns true if a parameter's value seems to ask for a dry run, as in `mode=preview` or `apply=false`.
pub(super) fn asks_for_dry_run(name: &str, value: &str) -> bool {
    let (name, word) = (letters(name), letters(value));
    names_dry_run(value)
        || [
            "dry", "preview", "plan", "simulate", "noop", "whatif", "check", "validate",
        ]
        .contains(&word.as_str())
        || (word == "false" && ["apply", "commit", "confirm", "execute"].contains(&name.as_str()))
}

pub(super) fn resembles_dry_run(name: &str) -> bool {
    let name = letters(name);
    DRY_RUNS.iter().any(|word| name.contains(word))
        || ["test", "check", "checkonly", "planid"].contains(&name.as_str())
        || ["dryrun", "plan"].iter().any(|known| is_near(&name, known))
}

/// Returns true if `name` looks like a filter, or like a misspelling of one of the operation's `known` parameters.
pub(super) fn resembles_selection<'k>(
    name: &str,
    mut known: impl Iterator<Item = &'k String>,
) -> bool {
    let name = letters(name);
    SELECTIONS.iter().any(|word| name.contains(word))
        || [
            "q", "search", "name", "names", "path", "rule", "scope", "team", "target",
        ]
        .contains(&name.as_str())
        || known.any(|known| is_near(&name, known))
}

#[cfg(test)]
mod tests {
    use proptest::test_runner::{Config, RngSeed};

    use super::*;

    #[test]
    fn the_spellings_of_other_tools_are_caught_and_cache_busters_are_not() {
        for name in [
            "dryRun",
            "dry-run",
            "DRY_RUN",
            "x-dry-run",
            "what-if",
            "validate_only",
            "dry_run: true",
            "Plan",
        ] {
            assert!(resembles_dry_run(name), "{name}");
        }
        let known = ["prune".to_owned()];
        for name in ["repository", "repos", "Tags", "keep_last", "prun", "name"] {
            assert!(resembles_selection(name, known.iter()), "{name}");
        }
        for name in ["_", "t", "request_id", "reason", "force", "utm_source"] {
            assert!(
                !resembles_dry_run(name) && !resembles_selection(name, known.iter()),
                "{name}"
            );
        }
    }

    proptest::proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(57), ..Config::default() })]

        #[test]
        fn one_slip_of_the_finger_is_caught(at in 0_usize..7, typed in "[a-z]?") {
            let mut name = "dry_run".to_owned();
            name.replace_range(at..=at, &typed);
            assert!(resembles_dry_run(&name), "{name}");
        }
    }
}
