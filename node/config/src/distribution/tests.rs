use proptest::test_runner::{Config, RngSeed};

use super::*;
use crate::{Loaded, load_with_distribution};

fn load(yaml: Option<&str>, variables: &[(&str, &str)]) -> Result<Loaded, ConfigError> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, yaml.unwrap_or_default()).unwrap();
    let variables = variables
        .iter()
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    load_with_distribution(None, yaml.map(|_| file.path()), variables, &[])
}

#[test]
fn variables_override_the_file_and_argosys_own_settings_override_both() {
    let yaml = "\u{feff}version: 0.1\r\nhttp:\r\n  Addr: :443\r\n  host: https://r.example/p/\r\nlog:\r\n  level: debug\r\nstorage:\r\n  filesystem:\r\n    rootdirectory: /srv/r\r\n";
    let variables = [
        ("REGISTRY_HTTP_ADDR", "127.0.0.1:5001"),
        ("REGISTRY_LOG_LEVEL", "warning"),
        ("ARGOSY__TELEMETRY__LEVEL", "error"),
    ];
    let raw = load(Some(yaml), &variables).unwrap().config.raw;
    assert_eq!(
        (raw.http.listen.as_str(), raw.http.external_url.as_str()),
        ("127.0.0.1:5001", "https://r.example")
    );
    assert_eq!(
        (raw.telemetry.level.as_str(), raw.node.data_dir.to_str()),
        ("error", Some("/srv/r/argosy"))
    );
    assert!(raw.http.absolute_urls && !raw.registry.deletes_enabled);
}

#[test]
fn an_address_without_a_host_takes_ipv6_too() {
    let yaml =
        "version: 0.1\nhttp: {addr: ':5000', debug: {addr: ':5001', prometheus: {enabled: true}}}";
    let raw = load(Some(yaml), &[]).unwrap().config.raw;
    assert_eq!(
        [raw.http.listen, raw.telemetry.metrics_listen],
        ["[::]:5000", "[::]:5001"]
    );
}

#[test]
fn variables_are_yaml() {
    for (written, root) in [
        ("\"/srv/r\"", "/srv/r"),
        ("'/srv/a b'\n", "/srv/a b"),
        ("/srv/r \r\n", "/srv/r"),
        ("/srv/r # old", "/srv/r"),
    ] {
        let loaded = load(
            None,
            &[("REGISTRY_STORAGE_FILESYSTEM_ROOTDIRECTORY", written)],
        )
        .unwrap();
        assert_eq!(loaded.config.raw.storage.import_from, root);
    }
    for (written, password) in [
        ("\"a b\"", "a b"),
        ("a #b\n", "a #b"),
        ("007", "007"),
        ("\"a", "\"a"),
        ("*a", "*a"),
    ] {
        let variables = [
            ("REGISTRY_PROXY_REMOTEURL", "https://r.example\n"),
            ("REGISTRY_PROXY_USERNAME", "me"),
            ("REGISTRY_PROXY_PASSWORD", written),
        ];
        assert_eq!(
            load(None, &variables).unwrap().config.raw.mirror.password.0,
            password
        );
    }
}

#[test]
fn the_habits_of_its_files_are_taken() {
    let yaml = "http: {addr: ':1', prefix: /p/}\nhttp: {addr: ':2', host: r.example}\nhttp:\n\
                storage: {s3: {bucket: b}}\nstorage: {filesystem: {rootdirectory: /a, rootdirectory: /b}}\n\
                database: {enabled: false}";
    let Loaded {
        config, warnings, ..
    } = load(Some(yaml), &[]).unwrap();
    let (http, raw) = (&config.raw.http, &config.raw);
    assert_eq!(
        [&http.listen, &http.prefix, &http.external_url],
        ["[::]:2", "/p/", ""]
    );
    assert_eq!([&raw.storage.import_from, &raw.bucket.url], ["/b", ""]);
    assert!(warnings[0].contains("has no scheme"));
}

#[test]
fn virtual_hosts_are_used_where_they_can_exist() {
    for (endpoint, url, options) in [
        ("oss.example.com", "https://b.oss.example.com", 2),
        ("http://minio:9000", "http://minio:9000", 1),
        ("http://10.0.0.1:9000", "http://10.0.0.1:9000", 1),
    ] {
        let yaml = format!(
            "storage: {{s3: {{bucket: b, regionendpoint: '{endpoint}', forcepathstyle: false, encrypt: true, storageclass: NONE}}}}"
        );
        let bucket = load(Some(&yaml), &[]).unwrap().config.raw.bucket;
        assert_eq!(
            (bucket.endpoint.as_str(), bucket.options.len()),
            (url, options)
        );
    }
}

#[test]
fn unrelated_variables_change_nothing() {
    let loaded = load(
        None,
        &[
            ("REGISTRY_USER", "ci"),
            ("REGISTRY_AUTH_TOKEN", "abc"),
            ("REGISTRY_AUTH", "Y2k6YS1sb25nLXBhc3N3b3Jk"),
            ("REGISTRY_PORT", "tcp://10.0.0.1:5000"),
            ("REGISTRY_AUTH_FILE", "/run/auth.json"),
            ("REGISTRY_AUTH_SERVICE_HOST", "10.0.0.2"),
            ("REGISTRY_AUTH_PORT", "tcp://10.0.0.2:5001"),
            ("REGISTRY_STORAGE_PORT_9000_TCP_ADDR", "10.0.0.3"),
        ],
    )
    .unwrap();
    assert!(loaded.sources.is_empty());
    let named = loaded
        .warnings
        .iter()
        .flat_map(|warning| warning.split(' ').next());
    assert_eq!(
        Vec::from_iter(named),
        ["REGISTRY_AUTH", "REGISTRY_AUTH_FILE", "REGISTRY_AUTH_TOKEN"]
    );
    assert!(!loaded.warnings.concat().contains("Y2k6"));
}

#[test]
fn what_could_expose_or_hide_data_stops_the_start_by_name() {
    for (yaml, variables, named) in [
        (
            None,
            &[("REGISTRY_AUTH", "htpasswd")][..],
            "REGISTRY_AUTH_HTPASSWD_PATH",
        ),
        (
            None,
            &[("REGISTRY_STORAGE", "inmemory")],
            "REGISTRY_STORAGE",
        ),
        (
            None,
            &[("REGISTRY_STORAGE_DELETE_ENABLED", "maybe")],
            "REGISTRY_STORAGE_DELETE_ENABLED",
        ),
        (Some("auth:\n  htpasswd:\n"), &[], "auth.htpasswd.path"),
        (Some("database: {enabled: prefer}"), &[], "GitLab"),
        (None, &[("REGISTRY_DATABASE_ENABLED", "true")], "GitLab"),
        (
            Some("auth:\n  htpassword:\n    path: /a\n"),
            &[],
            "auth.htpassword.path",
        ),
        (Some("storage:\n  inmemory:\n"), &[], "storage.inmemory"),
        (
            Some("storage:\n  azure:\n    container: c\n"),
            &[],
            "storage.azure.container",
        ),
        (
            Some("http:\n  tls:\n    minimumtls: tls1.3\n"),
            &[],
            "http.tls.minimumtls",
        ),
        (
            Some("middleware:\n  storage:\n    - name: cloudfront\n"),
            &[],
            "middleware.storage.0.name",
        ),
        // Indentation lost in a copy: the keys of `auth` land at the top.
        (
            Some("version: 0.1\nauth:\nhtpasswd:\npath: /a\n"),
            &[],
            "htpasswd",
        ),
        (Some("[http]\nlisten = \":1\"\n"), &[], ""),
    ] {
        let error = load(yaml, variables).unwrap_err().to_string();
        assert!(error.contains(named), "{error}");
    }
    let loaded = load(Some("redis:\n  addr: r:6379\n"), &[]).unwrap();
    assert!(loaded.warnings[0].starts_with("redis.addr in "));
}

#[test]
fn no_scheme_in_registry_auth_is_ignored() {
    for value in [
        "silly",
        "ci:hunter2",
        "basic-authentication",
        "{silly: {realm: a, service: b}}",
        "{silly: {realm: ''}}",
        "tcp://a:1",
    ] {
        let error = load(None, &[("REGISTRY_AUTH", value)])
            .unwrap_err()
            .to_string();
        assert!(error.contains("REGISTRY_AUTH"), "{value}: {error}");
    }
}

#[test]
fn an_empty_variable_neither_opens_the_registry_nor_moves_it() {
    let yaml = Some(
        "auth: {htpasswd: {path: /a}}\nstorage: {filesystem: {rootdirectory: /srv}}\nhttp: {tls: {clientcas: [/c]}}",
    );
    for name in [
        "REGISTRY_AUTH",
        "REGISTRY_HTTP_TLS",
        "REGISTRY_STORAGE",
        "REGISTRY_STORAGE_FILESYSTEM_ROOTDIRECTORY",
    ] {
        for blank in ["", " \n", "[]", "{}", "\"\"", "~"] {
            let error = load(yaml, &[(name, blank)]).unwrap_err().to_string();
            assert!(
                error.contains(name) && error.contains("is empty"),
                "{error}"
            );
        }
    }
    assert!(load(None, &[("REGISTRY_AUTH", "")]).is_ok());
    let opened = load(
        Some("auth: {htpasswd: {path: /a}}"),
        &[("REGISTRY_AUTH", "none")],
    )
    .unwrap();
    assert!(opened.warnings[0].contains("turns off the authentication"));
}

#[test]
fn the_password_in_a_url_is_not_shown() {
    let listed = load(
        None,
        &[("ARGOSY__SCAN__ARGUMENTS", "--server=http://u:hunter2@trivy")],
    );
    assert!(!listed.unwrap().describe().contains("hunter2"));
    let loaded = load(
        None,
        &[(
            "ARGOSY__TELEMETRY__OTLP_ENDPOINT",
            "http://u:hunter2@collector:4318",
        )],
    );
    assert!(
        loaded
            .unwrap()
            .describe()
            .contains("\"http://(hidden)@collector:4318\"")
    );
}

#[test]
fn secrets_are_converted_but_never_shown() {
    let variables = [
        ("REGISTRY_PROXY_REMOTEURL", "https://registry-1.docker.io"),
        ("REGISTRY_PROXY_USERNAME", "me"),
        ("REGISTRY_PROXY_PASSWORD", "[hunter2]"),
        (
            "REGISTRY_NOTIFICATIONS_ENDPOINTS",
            "- {name: My Hook, url: 'http://h/hunter2', headers: {Authorization: [Bearer hunter2]}}",
        ),
    ];
    let loaded = load(None, &variables).unwrap();
    assert!(!format!("{}{loaded:?}", loaded.describe()).contains("hunter2"));
    let converted: crate::RawConfig = toml::from_str(&loaded.converted()).unwrap();
    assert_eq!(converted, loaded.config.raw);
    assert_eq!(converted.mirror.password.0, "[hunter2]");
    assert_eq!(
        converted.notifications.endpoints[0].headers[0].0,
        "authorization: Bearer hunter2"
    );
}

#[test]
fn aliases_nesting_and_long_keys_are_bounded() {
    let aliases = format!(
        "a: &x !t {}\nb:\n{}",
        "x".repeat(100_000),
        "- *x\n".repeat(5000)
    );
    for (yaml, message) in [
        (aliases, "larger than"),
        (format!("a: {}", "[".repeat(500_000)), "brackets"),
        (format!("a:\n {}x", "- ".repeat(100)), "nested"),
        (format!("{}: [1]", "k".repeat(1000)), "key"),
    ] {
        let error = load(Some(&yaml), &[]).unwrap_err().to_string();
        assert!(error.contains(message), "{error}");
    }
    let nested = format!("{{{}=", ["a"; 78].join(".")).repeat(78) + "1" + &"}".repeat(78);
    assert!(load(None, &[("ARGOSY__NODE__ID", &nested)]).is_err());
}

proptest::proptest! {
    #![proptest_config(Config { rng_seed: RngSeed::Fixed(21), ..Config::default() })]

    #[test]
    fn no_auth_setting_is_ever_dropped(key in "[a-z]{1,8}(\\.[a-z]{1,8})?", value in "\\PC{1,20}") {
        let name = format!("REGISTRY_AUTH_{}", key.to_uppercase().replace('.', "_"));
        proptest::prop_assume!(!["file", "token", "user", "username", "password"].contains(&key.as_str()) && !value.contains(['[', '{', '-', ':', '?']));
        assert!(load(None, &[(&name, &value)]).is_err());
    }

    #[test]
    fn any_text_is_parsed_or_refused(text in "[a-z:&*!<\\-\\[\\]{}, \n]{0,80}") {
        let mut settings = Settings::default();
        if settings.parse(&text, &Source::Distribution).is_err() {
            assert!(settings.0.is_empty());
        }
    }
}
