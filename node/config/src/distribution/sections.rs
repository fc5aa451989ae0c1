//! Translates each configuration section of Docker's registry. The methods remove the settings that they handle, and
//! the remaining settings are then reported as unsupported.

use toml::{Table, Value};

use super::{Setting, Translator, refuse};
use crate::{ConfigError, Source};

type Outcome = Result<(), ConfigError>;

/// Settings that are ignored because they only tune the S3 client of Docker's registry.
const S3_TUNING: [&str; 6] = [
    "chunksize",
    "multipartcopychunksize",
    "multipartcopymaxconcurrency",
    "multipartcopythresholdsize",
    "useragent",
    "loglevel",
];

fn texts(settings: &[Setting]) -> Vec<String> {
    settings
        .iter()
        .map(|setting| setting.text.clone())
        .collect()
}

impl Translator {
    pub(super) fn log(&mut self) {
        for setting in [self.take("loglevel"), self.take("log.level")]
            .into_iter()
            .flatten()
        {
            let level = setting
                .text
                .trim()
                .to_lowercase()
                .replace("warning", "warn");
            self.set(
                "telemetry.level",
                if matches!(level.as_str(), "fatal" | "panic") {
                    "error"
                } else {
                    &level
                },
                &setting,
            );
        }
        if let Some(setting) = self.take("log.formatter") {
            self.set(
                "telemetry.format",
                if setting.text.eq_ignore_ascii_case("text") {
                    "human"
                } else {
                    "json"
                },
                &setting,
            );
        }
    }

    /// Copies a listen address. An address without a host becomes `[::]:PORT`, because Docker's registry then listens
    /// on IPv6 too.
    fn copy_address(&mut self, theirs: &str, ours: &'static str) {
        if let Some(address) = self.take(theirs) {
            let host = if address.text.starts_with(':') {
                "[::]"
            } else {
                ""
            };
            self.set(ours, format!("{host}{}", address.text), &address);
        }
    }

    pub(super) fn http(&mut self) -> Outcome {
        self.copy_address("http.addr", "http.listen");
        self.copy(&[
            ("http.prefix", "http.prefix"),
            ("http.draintimeout", "limits.drain_ms"),
        ]);
        self.accept("http.net", &["tcp"]);
        match self.take("http.host") {
            Some(host) if host.text.contains("://") => {
                // Keep only the scheme and host. A path in this URL only repeats `http.prefix`.
                let origin = Vec::from_iter(host.text.splitn(4, '/').take(3)).join("/");
                self.set("http.external_url", origin, &host);
            }
            Some(host) => self.out.warnings.push(format!(
                "{} has no scheme, such as https://, and is ignored. Docker's registry ignores it \
                 too. URLs in responses use the host name of the request instead",
                host.name("http.host")
            )),
            None => {}
        }
        if let Some((is_relative, setting)) = self.flag("http.relativeurls")? {
            self.set("http.absolute_urls", !is_relative, &setting);
        }
        if let Some((true, setting)) = self.flag("log.accesslog.disabled")? {
            self.set("telemetry.access_log", "off", &setting);
        }
        let origins = self.list("http.headers.access-control-allow-origin");
        if let Some(first) = origins.first() {
            self.set("http.cors_origins", texts(&origins), first);
        }
        if let Some((true, _)) = self.flag("http.debug.prometheus.enabled")? {
            self.copy_address("http.debug.addr", "telemetry.metrics_listen");
            self.accept("http.debug.prometheus.path", &["/metrics"]);
        }
        Ok(())
    }

    pub(super) fn tls(&mut self) -> Outcome {
        self.copy(&[
            ("http.tls.certificate", "tls.certificate_file"),
            ("http.tls.key", "tls.key_file"),
        ]);
        self.accept("http.tls.minimumtls", &["tls1.0", "tls1.1", "tls1.2"]);
        match &self.list("http.tls.clientcas")[..] {
            [] => {}
            [file] => {
                self.set("tls.client_ca_file", file.text.clone(), file);
                let is_optional = self
                    .settings
                    .0
                    .get("http.tls.clientauth")
                    .is_some_and(|mode| mode.text == "verify-client-cert-if-given");
                self.set("tls.client_certificate_required", !is_optional, file);
                self.accept(
                    "http.tls.clientauth",
                    &[
                        "verify-client-cert-if-given",
                        "require-and-verify-client-cert",
                    ],
                );
            }
            [_, second, ..] => {
                return Err(refuse(
                    "http.tls.clientcas",
                    second,
                    "this setting lists several files, but only one is supported; concatenate the \
                     certificates into one file",
                ));
            }
        }
        if self.copy(&[
            ("http.tls.letsencrypt.email", "acme.email"),
            ("http.tls.letsencrypt.directoryurl", "acme.directory_url"),
        ]) {
            let hosts = self.list("http.tls.letsencrypt.hosts");
            self.imply("acme.domains", texts(&hosts));
            // Docker's registry accepts the CA's terms of service without asking.
            self.imply("acme.accept_terms", true);
        }
        Ok(())
    }

    pub(super) fn auth(&mut self) -> Outcome {
        let (htpasswd, token) = (
            self.settings.chooses("auth", "htpasswd"),
            self.settings.chooses("auth", "token"),
        );
        self.accept("auth", &["htpasswd", "token", "none"]);
        self.accept("auth.none", &[""]);
        if let Some(scheme) = self.take("auth") {
            let message = "the value is not a known scheme for authentication; use htpasswd, token or none. \
                 If the value holds a registry client's credentials, unset this setting for the server";
            return Err(refuse("auth", &scheme, message));
        }
        if htpasswd {
            self.require("auth.htpasswd.path")?;
            self.copy(&[("auth.htpasswd.path", "auth.htpasswd_file")]);
            self.imply("auth.htpasswd_role", "maintain");
        }
        if token {
            self.require("auth.token.realm")?;
            self.accept("auth.token.autoredirect", &["false"]);
            self.copy(&[
                ("auth.token.realm", "token_server.realm"),
                ("auth.token.service", "token_server.service"),
                ("auth.token.issuer", "token_server.issuer"),
                (
                    "auth.token.rootcertbundle",
                    "token_server.certificates_file",
                ),
                ("auth.token.jwks", "token_server.jwks_file"),
            ]);
        } else if htpasswd {
            self.imply("auth.challenge", "basic");
        }
        Ok(())
    }

    /// Refuses a configuration that enables the database of GitLab's registry fork. That fork then keeps its tags in
    /// PostgreSQL, so the tags on disk are stale.
    pub(super) fn database(&mut self) -> Outcome {
        self.accept("database.enabled", &["false", "no", "off", ""]);
        let message = "with this setting, the tags are in GitLab's database, so Argosy cannot import them \
             from the storage; copy the images with `clusterctl sync`";
        self.take("database.enabled").map_or(Ok(()), |setting| {
            Err(refuse("database.enabled", &setting, message))
        })
    }

    pub(super) fn storage(&mut self) -> Outcome {
        let (s3, gcs) = (
            self.settings.chooses("storage", "s3"),
            self.settings.chooses("storage", "gcs"),
        );
        if let Some(root) = self.take("storage.filesystem.rootdirectory") {
            self.out.root = Some((root.text.into(), root.source));
        } else if self.settings.chooses("storage", "filesystem") {
            self.out.root = Some((super::IMAGE_ROOT.into(), Source::Distribution));
        }
        self.accept("storage", &["filesystem", "s3", "gcs"]);
        for section in [
            "storage.filesystem",
            "storage.delete",
            "storage.maintenance",
        ] {
            self.accept(section, &[""]);
        }
        for (theirs, ours) in [
            ("storage.delete.enabled", "registry.deletes_enabled"),
            ("storage.maintenance.readonly.enabled", "registry.read_only"),
        ] {
            if let Some((flag, setting)) = self.flag(theirs)? {
                self.set(ours, flag, &setting);
            }
        }
        if s3 {
            self.s3()?;
            self.bucket("s3", "s3")?;
        } else if gcs {
            self.bucket("gcs", "gs")?;
            self.take("storage.gcs.chunksize");
            if let Some(file) = self.take("storage.gcs.keyfile") {
                self.set(
                    "bucket.options",
                    vec![format!("service_account_path={}", file.text)],
                    &file,
                );
            }
        } else if let Some((root, _)) = &self.out.root {
            self.imply("storage.import_from", root.to_string_lossy().into_owned());
        }
        Ok(())
    }

    fn bucket(&mut self, driver: &str, scheme: &str) -> Outcome {
        self.require(&format!("storage.{driver}.bucket"))?;
        let prefix = self
            .take(&format!("storage.{driver}.rootdirectory"))
            .map(|prefix| prefix.text)
            .unwrap_or_default();
        if let Some(bucket) = self.take(&format!("storage.{driver}.bucket")) {
            self.set(
                "bucket.url",
                format!("{scheme}://{}/{}", bucket.text, prefix.trim_matches('/'))
                    .trim_end_matches('/'),
                &bucket,
            );
        }
        // Redirects to the bucket stay off unless they are enabled explicitly, because clients often cannot reach the
        // bucket at the address that the registry uses.
        if let Some((is_disabled, setting)) = self.flag("storage.redirect.disable")? {
            self.set("bucket.redirect", !is_disabled, &setting);
        }
        self.imply("storage.import_from", "bucket");
        let warning = "node.data_dir holds the registry's metadata, and must be on a persistent volume. The \
             bucket has a copy of the metadata unless bucket.metadata is false, but that copy can \
             lack the latest changes";
        self.out.warnings.push(warning.to_owned());
        Ok(())
    }

    fn s3(&mut self) -> Outcome {
        self.copy(&[
            ("storage.s3.accesskey", "bucket.access_key_id"),
            ("storage.s3.secretkey", "bucket.secret_access_key"),
            ("storage.s3.region", "bucket.region"),
        ]);
        let mut options = Vec::from_iter(self.s3_endpoint()?);
        let key = self.take("storage.s3.keyid");
        if let Some((true, setting)) = self.flag("storage.s3.encrypt")? {
            let texts = match key {
                Some(key) => vec![
                    "aws_server_side_encryption=aws:kms".to_owned(),
                    format!("aws_sse_kms_key_id={}", key.text),
                ],
                None => vec!["aws_server_side_encryption=AES256".to_owned()],
            };
            options.extend(texts.into_iter().map(|text| Setting {
                text,
                ..setting.clone()
            }));
        }
        if let Some(first) = options.first() {
            self.set("bucket.options", texts(&options), first);
        }
        // With `none`, Docker's registry sends no storage class. Argosy sends none either.
        self.accept("storage.s3.storageclass", &["none"]);
        for (key, same) in [
            ("v4auth", "true"),
            ("skipverify", "false"),
            ("accelerate", "false"),
            ("usedualstack", "false"),
            ("storageclass", "standard"),
            ("objectacl", "private"),
        ] {
            self.accept(&format!("storage.s3.{key}"), &[same]);
        }
        S3_TUNING
            .iter()
            .for_each(|key| drop(self.take(&format!("storage.s3.{key}"))));
        Ok(())
    }

    /// Translates the S3 endpoint. Returns the bucket option for virtual-hosted-style requests if they are both
    /// configured and possible.
    fn s3_endpoint(&mut self) -> Result<Option<Setting>, ConfigError> {
        let is_secure = self.flag("storage.s3.secure")?.is_none_or(|(flag, _)| flag);
        let wanted = self
            .flag("storage.s3.forcepathstyle")?
            .filter(|(is_path, _)| !is_path);
        let Some(endpoint) = self.take("storage.s3.regionendpoint") else {
            return Ok(None);
        };
        let implied = if is_secure { "https" } else { "http" };
        let (scheme, host) = endpoint
            .text
            .split_once("://")
            .unwrap_or((implied, &endpoint.text));
        let bucket = self
            .settings
            .0
            .get("storage.s3.bucket")
            .map_or("", |bucket| &bucket.text);
        // The bucket cannot be a subdomain if the endpoint is an IP address or a bare name such as `minio`, or if the
        // bucket's name contains dots.
        let name = host.split([':', '/']).next().unwrap_or_default();
        let is_possible = name.contains('.')
            && name.parse::<std::net::Ipv4Addr>().is_err()
            && !bucket.contains('.');
        let (url, option) = match wanted {
            Some((_, setting)) if is_possible => (
                format!("{scheme}://{bucket}.{host}"),
                Some(Setting {
                    text: "aws_virtual_hosted_style_request=true".to_owned(),
                    ..setting
                }),
            ),
            wanted => {
                self.out.warnings.extend(wanted.map(|(_, setting)| {
                    format!(
                        "{} is ignored: the bucket's name cannot be used as a subdomain of this \
                         endpoint, so path-style requests are used",
                        setting.name("storage.s3.forcepathstyle")
                    )
                }));
                (format!("{scheme}://{host}"), None)
            }
        };
        self.set("bucket.endpoint", url, &endpoint);
        Ok(option)
    }

    pub(super) fn proxy(&mut self) -> Outcome {
        let Some(url) = self.take("proxy.remoteurl") else {
            return Ok(());
        };
        self.set("mirror.url", url.text.clone(), &url);
        self.copy(&[
            ("proxy.username", "mirror.username"),
            ("proxy.password", "mirror.password"),
            ("proxy.ttl", "mirror.max_idle_ms"),
        ]);
        if let Some(command) = self.take("proxy.exec.command") {
            self.set(
                "mirror.credential_helpers",
                vec![format!("exec={}", command.text)],
                &command,
            );
            self.imply("mirror.credential_helper", "exec");
        }
        // Behave like Docker's registry in proxy mode: refuse pushes, and check the upstream on every pull of a tag.
        self.set("registry.read_only", true, &url);
        self.imply("mirror.ttl_ms", 0);
        // Do not import the old proxy cache. Its images would count as pushed, and would never be refreshed from the
        // upstream.
        self.out
            .values
            .retain(|(key, ..)| *key != "storage.import_from");
        Ok(())
    }

    pub(super) fn notifications(&mut self) -> Outcome {
        let (mut endpoints, mut origin) = (Vec::new(), None);
        for index in 0.. {
            let key = |rest: &str| format!("notifications.endpoints.{index}.{rest}");
            let Some(url) = self.take(&key("url")) else {
                break;
            };
            let name = self.take(&key("name")).map_or_else(
                || index.to_string(),
                |name| name.text.replace(|c: char| !c.is_ascii_alphanumeric(), "-"),
            );
            let headers =
                self.settings
                    .take_all(&key("headers."))
                    .into_iter()
                    .map(|(header, value)| {
                        format!(
                            "{}: {}",
                            header.split('.').nth(4).unwrap_or_default(),
                            value.text
                        )
                    });
            let headers: Vec<String> = headers.collect();
            // These settings are ignored, because Argosy retries a delivery until it succeeds.
            ["timeout", "threshold", "backoff"]
                .iter()
                .for_each(|tuning| drop(self.take(&key(tuning))));
            // Operators usually ignore media types in order to get only manifest events. If any media type is ignored,
            // the webhook therefore gets the default actions, which exclude blob events.
            let types = [
                self.list(&key("ignoredmediatypes")),
                self.list(&key("ignore.mediatypes")),
            ]
            .concat();
            let actions = if types.is_empty() {
                vec!["manifest.*", "tag.*", "blob.*"]
            } else {
                Vec::new()
            };
            if self
                .flag(&key("disabled"))?
                .is_none_or(|(is_disabled, _)| !is_disabled)
            {
                let fields = [
                    ("name", name.into()),
                    ("url", url.text.clone().into()),
                    ("headers", headers.into()),
                    ("actions", actions.into()),
                ];
                endpoints.push(Value::Table(
                    fields
                        .into_iter()
                        .map(|(key, value): (&str, Value)| (key.to_owned(), value))
                        .collect::<Table>(),
                ));
                origin = Some(url);
            }
        }
        origin
            .iter()
            .for_each(|origin| self.set("notifications.endpoints", endpoints.clone(), origin));
        Ok(())
    }
}
