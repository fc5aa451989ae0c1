//! Validates settings for the `object_store` crate, which panics on its first request if a setting is not valid in an
//! HTTP header or URL.

use std::str::FromStr;

use url::Url;

/// The error for an invalid setting. It omits the value, which may be a secret.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the setting {name} {problem}")]
pub struct SettingError {
    name: String,
    problem: &'static str,
}

/// The error for an object store URL that contains credentials or query parameters. It omits the URL, which may contain
/// secrets.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a store's URL takes no login and no query parameters; set them in the provider's environment \
     variables, such as AWS_ACCESS_KEY_ID"
)]
pub struct LoginInUrl;

/// The URL schemes of Amazon S3, Google Cloud Storage and Azure Blob Storage.
pub const SCHEMES: [&str; 3] = ["s3", "gs", "az"];

/// Whether `url` begins with one of [`SCHEMES`] and `://`.
pub fn is_bucket_url(url: &str) -> bool {
    url.split_once("://")
        .is_some_and(|(scheme, _)| SCHEMES.contains(&scheme))
}

/// Returns the local directory if `url` is a plain path or a `file://` URL, and `None` otherwise.
pub fn directory_of(url: &str) -> Option<&str> {
    match url.split_once("://") {
        // A mistyped bucket URL such as `s3:/bucket` must not be treated as a local directory.
        None => match url.split_once(':') {
            Some((scheme, _)) if SCHEMES.contains(&scheme) => None,
            _ => Some(url),
        },
        Some(("file", path)) => Some(path),
        Some(_) => None,
    }
}

/// Refuses an object store URL that contains credentials or query parameters, so that secrets are neither stored nor
/// repeated in an error message from `object_store`.
pub fn require_no_login(url: &str) -> Result<(), LoginInUrl> {
    let (_, path) = url.split_once("://").unwrap_or_default();
    let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
    // An `@` without a colon is allowed, because Azure URLs can have the form `CONTAINER@ACCOUNT`.
    let has_login = bucket.contains(':') && (bucket.contains('@') || prefix.contains('@'));
    let has_settings = path
        .split_once('?')
        .is_some_and(|(_, query)| query.contains('='));
    if !url.starts_with("file:") && (has_login || has_settings) {
        return Err(LoginInUrl);
    }
    Ok(())
}

/// Returns the environment variables for the cloud provider of `scheme`, such as `AWS_*`. Their names are converted to
/// lower case to match the keys of `object_store`.
pub fn variables(scheme: &str) -> Vec<(String, String)> {
    let (prefix, other) = match scheme {
        "gs" => ("GOOGLE_", "SERVICE_ACCOUNT"),
        "az" => ("AZURE_", "IDENTITY_ENDPOINT"),
        _ => ("AWS_", ""),
    };
    let mut found: Vec<_> = std::env::vars_os()
        .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
        .filter(|(name, _)| name.starts_with(prefix) || name == other)
        .map(|(name, value)| (name.to_ascii_lowercase(), value))
        .collect();
    // Later entries override earlier ones. This order prefers GOOGLE_SERVICE_ACCOUNT to SERVICE_ACCOUNT, and
    // IDENTITY_ENDPOINT to AZURE_MSI_ENDPOINT.
    found.sort_by_key(|(name, _)| (name != "service_account", name.clone()));
    found
}

/// Validates the settings and returns the last non-empty value of each known key. Values are trimmed, because secrets
/// read from files often end in a newline.
pub fn settings<K: FromStr + AsRef<str>>(
    given: impl IntoIterator<Item = (String, String)>,
) -> Result<Vec<(K, String)>, SettingError> {
    let mut settings: Vec<(K, String)> = Vec::new();
    for (name, value) in given {
        if let Some(key) = name.parse::<K>().ok().filter(|_| !value.trim().is_empty()) {
            settings.retain(|(earlier, _)| earlier.as_ref() != key.as_ref());
            settings.push((key, value.trim().to_owned()));
        }
    }
    for (key, value) in &settings {
        if let Some(problem) = problem(key.as_ref(), value) {
            let name = key.as_ref().to_owned();
            return Err(SettingError { name, problem });
        }
    }
    Ok(settings)
}

fn problem(key: &str, value: &str) -> Option<&'static str> {
    let has = |parts: &[&str]| parts.iter().any(|part| key.contains(part));
    let consists_of = |punctuation: &str| {
        value
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
    };
    if has(&["_region", "account_name"]) {
        (!consists_of("-_.")).then_some("may only have letters, digits and -_.")
    } else if has(&["_endpoint", "base_url"]) && !has(&["_use_"]) {
        let is_url = Url::parse(value).is_ok_and(|url| matches!(url.scheme(), "http" | "https"));
        (!is_url || !value.contains("://") || !consists_of("-_.~:/[]%@+=?&"))
            .then_some("must be an http or https URL")
    } else if has(&["service_account_key", "certificate"]) {
        None
    } else {
        value
            .contains(char::is_control)
            .then_some("must be one line")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(given: &[(&str, &str)]) -> Result<Vec<(String, String)>, SettingError> {
        settings(
            given
                .iter()
                .map(|(key, value)| ((*key).into(), (*value).into())),
        )
    }

    #[test]
    fn only_a_path_or_a_file_url_names_a_directory() {
        assert_eq!(directory_of("/a/b"), Some("/a/b"));
        assert_eq!(directory_of("file:///a/b"), Some("/a/b"));
        assert_eq!(directory_of("s3://bucket/a"), None);
        assert_eq!(directory_of("s3:/bucket/a"), None);
    }

    #[test]
    fn values_are_trimmed_and_the_last_one_counts() {
        let given = [
            ("aws_region", "no good"),
            ("aws_region", "eu-1\r\n"),
            ("aws_token", "\n"),
        ];
        assert_eq!(read(&given), Ok(vec![("aws_region".into(), "eu-1".into())]));
    }

    #[test]
    fn what_fits_no_header_or_url_is_refused_by_name() {
        for (key, value) in [
            ("aws_access_key_id", "two\nlines"),
            ("aws_default_region", "eu 1"),
            ("aws_endpoint", "minio:9000"),
            ("aws_endpoint", "http://minio:99999"),
            ("google_base_url", "http://a/b c"),
        ] {
            let message = read(&[(key, value)]).unwrap_err().to_string();
            assert!(
                message.contains(key) && !message.contains(value),
                "{message}"
            );
        }
    }
}
