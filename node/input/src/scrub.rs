//! Redacts the parts of URLs and command lines that may contain secrets, wherever they occur in a message.

const HIDDEN: &str = "(hidden)";
/// A command-line flag's value is redacted if the flag's name contains one of these words.
const SECRET_FLAGS: [&str; 7] = [
    "token", "password", "secret", "key", "header", "auth", "user",
];

/// Returns the offset at which the first word ends. Double quotes, backticks and backslashes also end a word, so that
/// redacting it keeps JSON and TOML valid.
fn word_end(text: &str) -> usize {
    let ends = |c: char| c.is_whitespace() || matches!(c, '"' | '\\' | '`');
    text.find(ends).unwrap_or(text.len())
}

/// Redacts the credentials and query of every URL in `text`. The path is redacted too unless `shows_path` returns true.
/// That callback receives two arguments: the text before `://`, and the URL's path.
fn rewrite_urls(text: &str, shows_path: impl Fn(&str, &str) -> bool) -> String {
    let (mut done, mut rest) = (String::with_capacity(text.len()), text);
    while let Some((before, after)) = rest.split_once("://") {
        let word = &after[..word_end(after)];
        let url = word.trim_end_matches([')', ',', ';', ':', '.', '\'']);
        // The credentials end at the last `@`, because a password may contain an unescaped slash. An `@` that
        // introduces a digest is skipped.
        let login = url.rmatch_indices('@').find(|(at, _)| {
            !["@sha256:", "@sha512:"]
                .iter()
                .any(|one| url[*at..].starts_with(one))
        });
        let place = &url[login.map_or(0, |(at, _)| at)..];
        let (place, query) = place.split_at(place.find(['?', '#']).unwrap_or(place.len()));
        let (host, path) = place.split_at(place.find('/').unwrap_or(place.len()));
        done.extend([before, "://", login.map_or("", |_| HIDDEN), host]);
        if path.len() < 2 || shows_path(before, path) {
            done.push_str(path);
        } else {
            done.extend(["/", HIDDEN]);
        }
        if !query.is_empty() {
            done.extend(["?", HIDDEN]);
        }
        rest = &after[url.len()..];
    }
    done + rest
}

/// Returns the text with the credentials and queries of its URLs redacted.
pub fn without_logins(text: &str) -> String {
    rewrite_urls(text, |_, _| true)
}

/// Redacts text that will be shared with third parties. In addition to what [`without_logins`] hides, this hides the
/// values of flags such as `--token`. It also hides HTTP paths outside `/v2/`, because a webhook's path often acts as
/// its password.
pub fn scrubbed(text: &str) -> String {
    let text = rewrite_urls(text, |scheme, path| {
        let is_http = scheme.ends_with("http") || scheme.ends_with("https");
        !is_http || path.starts_with("/v2/")
    });
    let (mut done, mut rest) = (String::with_capacity(text.len()), &*text);
    while let Some((before, after)) = rest.split_once("--") {
        let is_name = |c: char| c.is_ascii_alphanumeric() || c == '-';
        let (name, after) = after.split_at(after.find(|c| !is_name(c)).unwrap_or(after.len()));
        done.extend([before, "--", name]);
        rest = after;
        let is_secret = SECRET_FLAGS.iter().any(|part| name.contains(part));
        if is_secret
            && !name.ends_with("-file")
            && let Some(value) = after.strip_prefix([' ', '='])
            && word_end(value) > 0
            && !value.starts_with("--")
        {
            done.extend([&after[..1], HIDDEN]);
            rest = &value[word_end(value)..];
        }
    }
    done + rest
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn secrets_go_and_what_helps_stays() {
        for (text, expected) in [
            (
                "GET http://u:p/w@s3:9000/v2/a?X-Amz-Signature=1 failed",
                "GET http://(hidden)@s3:9000/v2/a?(hidden) failed",
            ),
            (
                r#"{"e": "(https://hooks.test/T1/B2): 500"}"#,
                r#"{"e": "(https://hooks.test/(hidden)): 500"}"#,
            ),
            (
                "s3://images/prod, https://a/",
                "s3://images/prod, https://a/",
            ),
            ("oci://a/b@sha256:1", "oci://a/b@sha256:1"),
            (
                "trivy --token abc --custom-headers=k:v --quiet x",
                "trivy --token (hidden) --custom-headers=(hidden) --quiet x",
            ),
            ("pass --secret-file F", "pass --secret-file F"),
        ] {
            assert_eq!(scrubbed(text), expected);
        }
        assert_eq!(
            without_logins("http://u:p@a/b?c"),
            "http://(hidden)@a/b?(hidden)"
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(76), ..ProptestConfig::default() })]
        #[test]
        fn no_login_survives(before in "[a-zé :/@?=-]{0,12}", password in "[A-Z]{4}[A-Z/@:?#]{0,4}", after in "[a-zé :/@?=-]{0,12}") {
            let text = scrubbed(&format!("{before} http://u:{password}@host{after}"));
            prop_assert!(!text.contains(&password[..4]), "{text}");
        }
    }
}
