//! `clusterctl mirror-config`: the files that make a client pull other registries' images from this cluster.

use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use proto::admin::enrollment_client::EnrollmentClient;
use proto::admin::sites_client::SitesClient;
use proto::admin::{AuthorityRequest, ListMirrorsRequest, Mirror};
use serde_json::json;

use super::access::read_text;
use crate::client::{CommandError, Endpoints, request};
use crate::output::{self, Format};

/// The first line of every file. Only such a file is replaced. PEM allows it too.
const MARK: &str = "# Written by clusterctl mirror-config.\n";

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Client {
    Containerd,
    /// Also Buildah, Skopeo and CRI-O.
    Podman,
    K3s,
}

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// The client to configure.
    client: Client,
    /// The directory to write to, such as the client's own.
    #[arg(long, value_name = "DIR", default_value = "mirror-config")]
    to: PathBuf,
    /// How clients reach this cluster. The default is http.external_url, or else the node's own address.
    #[arg(long, value_name = "URL")]
    url: Option<String>,
    /// The CA that clients must trust. The default is the cluster's own, if it has one.
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
}

/// This cluster as a client reaches it.
struct Target {
    is_https: bool,
    host: String,
    ca_pem: String,
}

impl Target {
    fn parse(url: &str, ca_pem: String) -> Option<Target> {
        let url = url.trim_end_matches('/').to_ascii_lowercase();
        let (scheme, host) = url.split_once("://").unwrap_or(("https", &url));
        let is_valid = matches!(scheme, "http" | "https")
            && (oci::is_host(host) || host.parse::<std::net::SocketAddr>().is_ok());
        is_valid.then(|| Target {
            is_https: scheme == "https",
            host: host.to_owned(),
            ca_pem,
        })
    }

    fn url(&self) -> String {
        format!(
            "{}://{}",
            if self.is_https { "https" } else { "http" },
            self.host
        )
    }

    fn ca(&self, path: String) -> Option<(String, String)> {
        (self.is_https && !self.ca_pem.is_empty()).then(|| (path, self.ca_pem.clone()))
    }
}

impl Client {
    fn directory(self) -> &'static str {
        match self {
            Client::Containerd => "/etc/containerd/certs.d",
            Client::Podman => "/etc/containers",
            Client::K3s => "/etc/rancher/k3s",
        }
    }

    /// Paths within [`Client::directory`], with their contents. Hosts and prefixes need no escaping.
    fn files(self, target: &Target, mirrors: &[Mirror]) -> Vec<(String, String)> {
        let (url, own, mut files) = (target.url(), &target.host, Vec::new());
        let has_ca = target.ca(String::new()).is_some();
        match self {
            Client::Containerd => {
                files = containerd_files(target, mirrors);
            }
            Client::Podman => {
                let insecure = if target.is_https {
                    ""
                } else {
                    "insecure = true\n"
                };
                let registry = |mirror: &Mirror| {
                    let places = mirror.prefixes.iter().map(|prefix| {
                        format!("[[registry.mirror]]\nlocation = \"{own}/{prefix}\"\n{insecure}")
                    });
                    format!(
                        "\n[[registry]]\nlocation = \"{}\"\n{}",
                        mirror.host,
                        String::from_iter(places)
                    )
                };
                files.push((
                    "registries.conf.d/argosy.conf".to_owned(),
                    mirrors.iter().map(registry).collect(),
                ));
                files.extend(target.ca(format!("certs.d/{own}/argosy-ca.crt")));
            }
            Client::K3s => {
                let endpoints = mirrors
                    .iter()
                    .map(|mirror| format!("  \"{}\":\n    endpoint: [\"{url}\"]\n", mirror.host));
                let tls = has_ca.then(|| {
                    format!(
                        "configs:\n  \"{own}\":\n    tls:\n      ca_file: {}/argosy-ca.crt\n",
                        self.directory()
                    )
                });
                files.push((
                    "registries.yaml".to_owned(),
                    format!(
                        "mirrors:\n{}{}",
                        String::from_iter(endpoints),
                        tls.unwrap_or_default()
                    ),
                ));
                files.extend(target.ca("argosy-ca.crt".to_owned()));
            }
        }
        files
    }
}

fn containerd_files(target: &Target, mirrors: &[Mirror]) -> Vec<(String, String)> {
    let (url, own, mut files) = (target.url(), &target.host, Vec::new());
    let ca = if target.ca(String::new()).is_some() {
        "  ca = \"argosy-ca.crt\"\n"
    } else {
        ""
    };
    let mut hosts = Vec::from_iter(mirrors.iter().map(|mirror| {
        (
            &mirror.host,
            format!("[host.\"{url}\"]\n  capabilities = [\"pull\", \"resolve\"]\n{ca}"),
        )
    }));
    hosts.retain(|(host, _)| *host != own);
    hosts.push((
        own,
        format!(
            "server = \"{url}\"\n{}\n[host.\"{url}\"]\n{ca}",
            ca.trim_start()
        ),
    ));
    for (host, text) in hosts {
        files.push((format!("{host}/hosts.toml"), text));
        files.extend(target.ca(format!("{host}/argosy-ca.crt")));
    }
    files
}

/// All of them, or none if one would replace somebody's own file.
fn write(directory: &Path, files: &[(String, String)]) -> Result<Vec<PathBuf>, CommandError> {
    let paths = Vec::from_iter(files.iter().map(|(path, _)| directory.join(path)));
    if let Some(path) = paths.iter().find(|path| {
        path.exists()
            && !std::fs::read(path).is_ok_and(|bytes| bytes.starts_with(MARK.trim_end().as_bytes()))
    }) {
        return Err(CommandError::Refused(format!(
            "{} was not written by this command; choose another --to, and merge the two",
            path.display()
        )));
    }
    for (path, (_, text)) in paths.iter().zip(files) {
        let written = std::fs::create_dir_all(path.parent().unwrap_or(directory))
            .and_then(|()| std::fs::write(path, format!("{MARK}{text}")));
        written.map_err(|error| {
            CommandError::Refused(format!("failed to write {}: {error}", path.display()))
        })?;
    }
    Ok(paths)
}

async fn authority(endpoints: &Endpoints) -> Result<String, CommandError> {
    match EnrollmentClient::new(endpoints.channel().await?)
        .authority(request(AuthorityRequest::default()))
        .await
    {
        Ok(reply) => Ok(reply.into_inner().certificate_pem),
        // The cluster is not its own CA.
        Err(status) if status.code() == tonic::Code::NotFound => Ok(String::new()),
        Err(status) => Err(status.into()),
    }
}

pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    arguments: Arguments,
) -> Result<(), CommandError> {
    let listed = SitesClient::new(endpoints.channel().await?)
        .list_mirrors(request(ListMirrorsRequest {}))
        .await?
        .into_inner();
    if listed.mirrors.is_empty() {
        return Err(CommandError::Refused(
            "the cluster has no upstream and no imported image set, so there is nothing to mirror"
                .to_owned(),
        ));
    }
    let ca_pem = match &arguments.ca_file {
        Some(path) => {
            trust::pem::read_certificates(path)
                .map_err(|error| CommandError::Usage(error.to_string()))?;
            read_text(Some(path))?
        }
        None => authority(endpoints).await?,
    };
    let target = Target::parse(arguments.url.as_ref().unwrap_or(&listed.url), ca_pem);
    let target = target.ok_or_else(|| {
        CommandError::Usage(
            "--url: expected a URL without a path, such as https://registry.example.com".to_owned(),
        )
    })?;
    let paths = write(
        &arguments.to,
        &arguments.client.files(&target, &listed.mirrors),
    )?;
    let (paths, directory) = (
        Vec::from_iter(paths.iter().map(|path| path.display().to_string())),
        arguments.client.directory(),
    );
    if format == Format::Json {
        println!(
            "{:#}",
            json!({ "url": target.url(), "directory": directory, "files": paths })
        );
    } else {
        paths
            .iter()
            .for_each(|path| println!("wrote {}", output::printable(path)));
        println!(
            "these files belong in {directory} on each machine, and send its pulls to {}",
            target.url()
        );
    }
    if listed.requires_login {
        output::remark(
            "note",
            "the files have no login; give the machines one, or grant anonymous the role pull on these images",
        );
    }
    Ok(())
}
