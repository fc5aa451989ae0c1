//! Merges explicit settings with environment variables. Explicit settings take precedence, and credentials from the two
//! sources are never mixed.

use std::collections::BTreeMap;
use std::path::Path;
use std::str::FromStr;

use object_store::aws::AmazonS3ConfigKey;
use object_store::azure::AzureConfigKey;
use object_store::gcp::GoogleConfigKey;
use object_store::{ClientConfigKey, Result};
use trust::web::CertificateDer;

use crate::{Options, Profile, invalid};

const CA_BUNDLE: &str = "aws_ca_bundle";
const SINGLE_DELETES: &str = "aws_disable_bulk_delete";
const CHECKSUM: &str = "aws_checksum_algorithm";
const ACCOUNT: &str = "azure_storage_account_name";
/// The settings that select an authentication method. Role and client ID settings are not listed, because they may be
/// combined with the environment variables of a workload identity.
const CREDENTIALS: &[&str] = &[
    "aws_access_key_id",
    "aws_secret_access_key",
    "aws_session_token",
    "aws_web_identity_token_file",
    "aws_container_credentials_relative_uri",
    "aws_container_credentials_full_uri",
    "aws_skip_signature",
    "azure_storage_account_key",
    "azure_storage_client_secret",
    "azure_storage_sas_key",
    "azure_storage_token",
    "azure_federated_token_file",
    "azure_use_azure_cli",
    "azure_fabric_session_token",
    "azure_skip_signature",
    "google_service_account",
    "google_service_account_key",
    "google_application_credentials",
    "google_bearer_token",
    "google_skip_signature",
];
const ENDPOINTS: &[&str] = &[
    "aws_endpoint",
    "aws_endpoint_url_s3",
    "azure_storage_endpoint",
    "google_base_url",
];
const REGIONS: &[&str] = &["aws_region", "aws_default_region"];
/// The settings that are specific to one Azure storage account, and must not be used with a different account name.
const OF_ACCOUNT: &[&str] = &[
    "azure_storage_account_key",
    "azure_storage_sas_key",
    "azure_storage_endpoint",
];

/// The settings that contain no secret and cannot redirect requests to another server.
const HARMLESS: &[&str] = &[
    "aws_server_side_encryption",
    "aws_sse_kms_key_id",
    "aws_sse_bucket_key_enabled",
    CHECKSUM,
    "aws_conditional_put",
    "aws_disable_tagging",
    "aws_request_payer",
    "aws_s3_express",
    "aws_unsigned_payload",
    "aws_virtual_hosted_style_request",
];

type Settings = Vec<(String, String)>;

/// Returns the canonical name of a setting, which may have several aliases.
fn canonical(scheme: &str, name: &str) -> Result<String> {
    Ok(match scheme {
        "gs" => name.parse::<GoogleConfigKey>()?.as_ref().to_owned(),
        "az" => name.parse::<AzureConfigKey>()?.as_ref().to_owned(),
        _ => name.parse::<AmazonS3ConfigKey>()?.as_ref().to_owned(),
    })
}

fn known(scheme: &str, given: impl IntoIterator<Item = (String, String)>) -> Settings {
    let set = given
        .into_iter()
        .filter(|(_, value)| !value.trim().is_empty());
    set.filter_map(|(name, value)| Some((canonical(scheme, &name).ok()?, value)))
        .collect()
}

fn has_any(settings: &Settings, group: &[&str]) -> bool {
    settings.iter().any(|(name, _)| group.contains(&&**name))
}

fn account(settings: &Settings) -> Option<&str> {
    let found = settings.iter().rfind(|(name, _)| name == ACCOUNT);
    found.map(|(_, value)| value.trim())
}

/// Returns true if the environment variable `name` must be ignored because it conflicts with the explicit settings.
fn is_overridden(name: &str, explicit: &Settings, variables: &Settings) -> bool {
    let is_other_account = account(explicit)
        .zip(account(variables))
        .is_some_and(|(one, other)| one != other);
    [CREDENTIALS, ENDPOINTS, REGIONS]
        .iter()
        .any(|group| group.contains(&name) && has_any(explicit, group))
        || (is_other_account && OF_ACCOUNT.contains(&name))
}

fn merge(
    scheme: &str,
    profile: Profile,
    explicit: &[(String, String)],
    variables: Settings,
) -> Settings {
    let (explicit, variables) = (known(scheme, explicit.to_vec()), known(scheme, variables));
    let mut merged = variables.clone();
    merged.retain(|(name, _)| match name.parse() {
        Ok(ClientConfigKey::AllowHttp) => false,
        Ok(_) => profile == Profile::Command,
        Err(_) => !is_overridden(name, &explicit, &variables),
    });
    merged.extend(explicit);
    // Enable SHA-256 checksums on Amazon S3, where Object Lock requires a checksum. Request signing computes this hash
    // anyway. Some other S3 servers do not support it.
    let is_amazon = merged
        .iter()
        .filter(|(name, _)| ENDPOINTS.contains(&&**name))
        .all(|(_, url)| url.contains(".amazonaws.com"));
    if scheme == "s3" && is_amazon && !has_any(&merged, &[CHECKSUM]) {
        merged.push((CHECKSUM.to_owned(), "sha256".to_owned()));
    }
    merged
}

pub(crate) fn choose<K: FromStr + AsRef<str>>(
    scheme: &str,
    options: &Options,
    variables: Settings,
) -> Result<Vec<(K, String)>> {
    for (name, _) in &options.settings {
        canonical(scheme, name)?;
    }
    let mut merged = merge(scheme, options.profile, &options.settings, variables);
    // Disable bulk deletes by default. Some servers do not support them, and `object_store` reports their permission
    // errors as untyped errors.
    if scheme == "s3" && !has_any(&merged, &[SINGLE_DELETES]) {
        merged.push((SINGLE_DELETES.to_owned(), "true".to_owned()));
    }
    input::cloud::settings(merged).map_err(invalid)
}

/// Returns true if a setting's value is safe to display, and safe to accept from data stored in a bucket.
pub fn is_harmless(name: &str) -> bool {
    HARMLESS.contains(&name)
}

/// Returns the settings that a node's client would use, other than the store's address and the credentials. The
/// settings come from `explicit` and from the environment. A setting's value is left empty unless [`is_harmless`]
/// returns true for that setting.
pub fn further_settings(url: &str, explicit: &[(String, String)]) -> BTreeMap<String, String> {
    let scheme = url.split_once("://").unwrap_or_default().0;
    further(scheme, explicit, input::cloud::variables(scheme))
}

fn further(
    scheme: &str,
    explicit: &[(String, String)],
    variables: Settings,
) -> BTreeMap<String, String> {
    let usual = [CREDENTIALS, ENDPOINTS, REGIONS, &[ACCOUNT, SINGLE_DELETES]].concat();
    let mut settings = merge(scheme, Profile::Node, explicit, variables);
    settings.retain(|(name, _)| !usual.contains(&&**name));
    for (name, value) in &mut settings {
        *value = String::from_iter(is_harmless(name).then(|| value.trim()));
    }
    BTreeMap::from_iter(settings)
}

/// Returns the names of the `inherited` environment variables to remove when a child process is started with the
/// `given` variables.
///
/// Only the `given` variables may set the endpoint. If the `given` variables include credentials, all inherited store
/// settings are removed, except the machine's CA bundle.
pub fn overridden_variables(url: &str, given: Settings, inherited: Settings) -> Vec<String> {
    let scheme = url.split_once("://").unwrap_or_default().0;
    let lower = |(name, value): (String, String)| (name.to_ascii_lowercase(), value);
    let given = known(scheme, given.into_iter().map(lower));
    let variables = known(scheme, inherited.iter().cloned().map(lower));
    let must_go = |name: &String| {
        canonical(scheme, &name.to_ascii_lowercase()).is_ok_and(|name| {
            has_any(&given, CREDENTIALS)
                || ENDPOINTS.contains(&&*name)
                || has_any(&given, &[&name])
                || is_overridden(&name, &given, &variables)
        })
    };
    let names = inherited.into_iter().map(|(name, _)| name);
    names
        .filter(|name| !given.is_empty() && must_go(name))
        .collect()
}

pub(crate) fn certificates(
    ca_file: Option<&Path>,
    variables: &Settings,
) -> Result<Vec<CertificateDer<'static>>> {
    let bundle = variables
        .iter()
        .find(|(name, value)| name == CA_BUNDLE && !value.trim().is_empty());
    match (ca_file, bundle) {
        (Some(path), _) => trust::pem::read_certificates(path).map_err(invalid),
        (None, Some((_, path))) => trust::pem::read_certificates(Path::new(path.trim()))
            .map_err(|error| invalid(format!("AWS_CA_BUNDLE: {error}"))),
        (None, None) => Ok(Vec::new()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(words: &str) -> Settings {
        let pairs = words.split(' ').filter_map(|word| word.split_once('='));
        pairs
            .map(|(name, value)| (name.into(), value.into()))
            .collect()
    }

    #[test]
    fn explicit_settings_beat_variables_and_credentials_do_not_mix() {
        for (scheme, explicit, variables, expected) in [
            (
                "s3",
                "endpoint=own access_key_id=a secret_access_key=b",
                "aws_endpoint_url_s3=other aws_session_token=t aws_region=r aws_allow_invalid_certificates=true",
                "aws_region=r aws_endpoint=own aws_access_key_id=a aws_secret_access_key=b",
            ),
            (
                "s3",
                "endpoint=own role_arn=r",
                "aws_web_identity_token_file=f",
                "aws_web_identity_token_file=f aws_endpoint=own aws_role_arn=r",
            ),
            (
                "s3",
                "web_identity_token_file=f",
                "aws_access_key_id=a aws_secret_access_key=b aws_proxy_url=p",
                "aws_web_identity_token_file=f aws_checksum_algorithm=sha256",
            ),
            (
                "s3",
                "",
                "aws_endpoint_url=e aws_proxy_url=p aws_allow_http=false aws_profile=x",
                "aws_endpoint=e proxy_url=p",
            ),
            (
                "az",
                "account_name=own",
                "azure_storage_account_name=other azure_storage_account_key=k azure_federated_token_file=f",
                "azure_storage_account_name=other azure_federated_token_file=f azure_storage_account_name=own",
            ),
            (
                "gs",
                "service_account_path=own",
                "google_service_account_key=k google_application_credentials=f",
                "google_service_account=own",
            ),
        ] {
            let profile = if explicit.is_empty() {
                Profile::Command
            } else {
                Profile::Node
            };
            let merged = merge(scheme, profile, &pairs(explicit), pairs(variables));
            assert_eq!(merged, pairs(expected), "{explicit}");
        }
    }

    #[test]
    fn stored_variables_say_where_a_backup_goes() {
        let node =
            "AWS_ENDPOINT_URL_S3=own AWS_SESSION_TOKEN=t AWS_ROLE_ARN=r AWS_CA_BUNDLE=f HOME=h";
        for (given, expected) in [
            ("", ""),
            ("AWS_REGION=r", "AWS_ENDPOINT_URL_S3"),
            (
                "AWS_ACCESS_KEY_ID=a",
                "AWS_ENDPOINT_URL_S3 AWS_SESSION_TOKEN AWS_ROLE_ARN",
            ),
        ] {
            let names = overridden_variables("s3://b", pairs(given), pairs(node));
            assert_eq!(names.join(" "), expected);
        }
    }

    #[test]
    fn further_settings_have_only_harmless_values() {
        let explicit = pairs("endpoint=own secret_access_key=s aws_sse_customer_key_base64=k");
        let variables = pairs("aws_server_side_encryption=AES256 aws_region=r");
        assert_eq!(
            Vec::from_iter(further("s3", &explicit, variables)),
            pairs("aws_server_side_encryption=AES256 aws_sse_customer_key_base64=")
        );
    }

    #[test]
    fn the_groups_use_the_names_of_the_library() {
        for name in [
            CREDENTIALS,
            ENDPOINTS,
            REGIONS,
            OF_ACCOUNT,
            HARMLESS,
            &[ACCOUNT],
        ]
        .concat()
        {
            let spellings = ["s3", "gs", "az"].map(|scheme| canonical(scheme, name).ok());
            assert!(spellings.contains(&Some(name.to_owned())), "{name}");
        }
    }
}
