//! Builds a custom HTTP client from the `object_store` settings. The library's own client cannot trust a self-signed
//! server certificate, and does not expose upload progress.

use std::str::FromStr;
use std::time::Duration;

use object_store::{ClientConfigKey as Key, ClientOptions, Result};
use reqwest::{ClientBuilder, NoProxy, Proxy};
use trust::web::CertificateDer;

use crate::invalid;

type Setter<T> = fn(ClientBuilder, T) -> ClientBuilder;

const DURATIONS: [(Key, Setter<Duration>); 5] = [
    (Key::Timeout, ClientBuilder::timeout),
    (Key::ConnectTimeout, ClientBuilder::connect_timeout),
    (Key::PoolIdleTimeout, ClientBuilder::pool_idle_timeout),
    (
        Key::Http2KeepAliveInterval,
        ClientBuilder::http2_keep_alive_interval,
    ),
    (
        Key::Http2KeepAliveTimeout,
        ClientBuilder::http2_keep_alive_timeout,
    ),
];

fn parsed<T: FromStr>(options: &ClientOptions, key: Key) -> Result<Option<T>> {
    let value = options.get_config_value(&key).map(|text| text.parse());
    let refused = |_| invalid(format!("the setting {} is invalid", key.as_ref()));
    value.transpose().map_err(refused)
}

pub(crate) fn duration(options: &ClientOptions, key: Key) -> Result<Option<Duration>> {
    Ok(parsed::<humantime::Duration>(options, key)?.map(Into::into))
}

pub(crate) fn build(
    options: &ClientOptions,
    certificates: &[CertificateDer<'static>],
) -> Result<reqwest::Client> {
    let text = |key| options.get_config_value(&key);
    let is_on = |key| {
        text(key).is_some_and(|value| {
            matches!(&*value.to_lowercase(), "1" | "true" | "on" | "yes" | "y")
        })
    };
    let mut certificates = certificates.to_vec();
    if let Some(pem) = text(Key::ProxyCaCertificate) {
        certificates.extend(trust::pem::certificates(pem.as_bytes()).map_err(invalid)?);
    }
    let mut builder = trust::web::client(&certificates)
        .redirect(reqwest::redirect::Policy::default())
        .https_only(!is_on(Key::AllowHttp))
        .danger_accept_invalid_certs(is_on(Key::AllowInvalidCertificates))
        .http2_keep_alive_while_idle(is_on(Key::Http2KeepAliveWhileIdle))
        .http2_max_frame_size(parsed::<u32>(options, Key::Http2MaxFrameSize)?)
        .pool_max_idle_per_host(parsed(options, Key::PoolMaxIdlePerHost)?.unwrap_or(usize::MAX))
        // Decompression would change the sizes of objects.
        .no_gzip()
        .no_brotli()
        .no_zstd()
        .no_deflate();
    if is_on(Key::Http2Only) {
        builder = builder.http2_prior_knowledge();
    } else if is_on(Key::Http1Only) {
        builder = builder.http1_only();
    }
    if let Some(agent) = text(Key::UserAgent) {
        builder = builder.user_agent(agent);
    }
    if let Some(url) = text(Key::ProxyUrl) {
        let excluded = text(Key::ProxyExcludes).and_then(|hosts| NoProxy::from_string(&hosts));
        builder = builder
            .no_proxy()
            .proxy(Proxy::all(url).map_err(invalid)?.no_proxy(excluded));
    }
    for (key, set) in DURATIONS {
        if let Some(value) = duration(options, key)? {
            builder = set(builder, value);
        }
    }
    builder.build().map_err(invalid)
}
