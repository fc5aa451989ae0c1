//! Implements `clusterctl mirror-config`, which writes the configuration files that make a client use this cluster as a
//! mirror of other registries.

mod existing;
mod files;
mod hosts;
mod merge;
mod podman;
#[cfg(test)]
mod tests;

use std::fs::Permissions;
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use clap::Args;
use oci::DOCKER_HUB;
use proto::admin::enrollment_client::EnrollmentClient;
use proto::admin::sites_client::SitesClient;
use proto::admin::{AuthorityRequest, GetAuthorityRequest, ListMirrorsRequest, Mirror, Mirrors};
use serde_json::json;

use self::files::{Client, Content, Generated, Target};
use crate::client::{CommandError, Endpoints, request};
use crate::output::{self, Format, remark};
use crate::small_files::read_certificates;

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// The client to configure.
    client: Client,
    /// The directory to write the files to. If this is the client's configuration directory, or a copy of it, the
    /// generated files keep the settings that are there.
    #[arg(long, value_name = "DIR", default_value = "mirror-config")]
    to: PathBuf,
    /// The URL at which clients reach this cluster. The default is http.external_url. If that is not set, the default
    /// is built from the registry's host name.
    #[arg(long, value_name = "URL")]
    url: Option<String>,
    /// The CA certificate that clients must trust. The default is the cluster's own CA, if it has one.
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
}

fn generate(
    client: Client,
    directory: &Path,
    target: &Target,
    mirrors: &[Mirror],
) -> Result<Generated, String> {
    match client {
        Client::Containerd | Client::Docker => hosts::generate(client, directory, target, mirrors),
        Client::Podman => podman::generate(directory, target, mirrors),
        Client::K3s => Ok(files::k3s(target, mirrors)),
    }
}

/// Writes `files` into `directory`, merging them with existing files, and returns their paths. Writes nothing if any
/// existing file cannot be merged, for example because it was written by hand.
fn write(
    directory: &Path,
    generated: &Generated,
    target: &Target,
) -> Result<Vec<PathBuf>, CommandError> {
    let mut texts = Vec::new();
    for file in &generated.files {
        let path = directory.join(&file.path);
        let text = match std::fs::read(&path).and_then(|bytes| input::text(&bytes)) {
            Ok(existing) => merge::text(Some(&existing), &file.content, target),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                merge::text(None, &file.content, target)
            }
            Err(error) => Err(format!("the file cannot be read: {error}")),
        };
        let text = text
            .map_err(|problem| CommandError::Refused(format!("{}: {problem}", path.display())))?;
        let is_derived = matches!(file.content, Content::Entries(_));
        texts.push((
            path,
            text,
            if is_derived {
                generated.withheld_mode
            } else {
                0
            },
        ));
    }
    for (path, text, withheld_mode) in &texts {
        let written = std::fs::create_dir_all(path.parent().unwrap_or(directory))
            .and_then(|()| save(path, text, *withheld_mode));
        written.map_err(|error| {
            CommandError::Refused(format!("failed to write {}: {error}", path.display()))
        })?;
    }
    Ok(texts.into_iter().map(|(path, ..)| path).collect())
}

/// Writes a file without the permission bits in `withheld_mode`.
fn save(path: &Path, text: &str, withheld_mode: u32) -> std::io::Result<()> {
    let mut options = std::fs::File::options();
    options.write(true).create(true).truncate(true);
    let mut file = options.mode(0o666 & !withheld_mode).open(path)?;
    let mode = file.metadata()?.permissions().mode();
    if mode & withheld_mode != 0 {
        file.set_permissions(Permissions::from_mode(mode & !withheld_mode))?;
    }
    file.write_all(text.as_bytes())
}

/// Warns of each upstream that is left out, and fails if nothing remains to be mirrored.
fn check_mirrors(listed: &Mirrors) -> Result<(), CommandError> {
    for name in &listed.omitted_upstreams {
        remark(
            "warning",
            &format!(
                "the upstream {name} is left out, because clients select a mirror by host name and \
                 the upstream has none; if it mirrors a whole registry, repeat its `upstream add` command with \
                 --replace --namespace HOST, where HOST names that registry"
            ),
        );
    }
    if listed.mirrors.is_empty() {
        return Err(CommandError::Refused(
            "the cluster has no upstream with a host name and no imported image set, so there is \
             nothing to mirror"
                .to_owned(),
        ));
    }
    Ok(())
}

fn explain_docker(listed: &Mirrors) {
    remark(
        "note",
        "restart Docker to apply these files. With the classic image store, Docker pulls only \
         Docker Hub images through the cluster, and only while it is not logged in to Docker Hub",
    );
    remark(
        "note",
        "only Docker 28 or later with the containerd image store reads hosts.toml for pulls. Other Docker \
         installations use the cluster only for docker.io, and pull directly from every other registry, \
         including registry-1.docker.io. To make those installations pull through the cluster, put the \
         cluster's name in front of the image's name",
    );
    let Some(hub) = listed
        .mirrors
        .iter()
        .find(|mirror| mirror.host == DOCKER_HUB)
    else {
        return remark(
            "warning",
            "the cluster has no images from Docker Hub, the only registry for which Docker's \
             classic image store uses a mirror; only the containerd image store of Docker 28 or \
             later will use these files",
        );
    };
    if hub.lacks_default {
        remark(
            "warning",
            "Docker Hub is not the default upstream, so Docker's classic image store can pull only \
             the images that were imported into the cluster. To serve all Docker Hub images, run \
             your `clusterctl upstream add` command for Docker Hub again, and add --replace --default",
        );
    }
    if listed.requires_login {
        for pattern in &hub.repositories {
            let command = format!("clusterctl grant add anonymous pull '{pattern}'");
            remark(
                "note",
                &format!(
                    "Docker does not log in to a mirror, so allow anonymous pulls with `{command}`"
                ),
            );
        }
    }
}

/// Tells the operator whether the client can bypass the cluster. When a mirror refuses a pull, clients treat that as a
/// failure of the mirror and fall back to the original registry.
fn explain_fallback(client: Client, listed: &Mirrors, can_fall_back: bool) {
    let (name, remedy) = match client {
        Client::Containerd => (
            "containerd",
            "set `server` in each hosts.toml to the cluster's URL",
        ),
        Client::Docker => ("Docker", "block the registries in the firewall"),
        Client::Podman => ("podman", "add `blocked = true` to each registry"),
        Client::K3s => ("k3s", "start k3s with --disable-default-registry-endpoint"),
    };
    if client == Client::Docker || can_fall_back {
        remark(
            if listed.has_pull_rules {
                "warning"
            } else {
                "note"
            },
            &format!(
                "when the cluster refuses an image or is down, {name} falls back to the original \
                 registry, which bypasses the scan and signature rules; to prevent that, {remedy}"
            ),
        );
    }
}

async fn authority(endpoints: &Endpoints) -> Result<String, CommandError> {
    let mut client = EnrollmentClient::new(endpoints.connection().await?);
    // Operators call `Authority`, because nodes of version 0.6.0 lack `GetAuthority`.
    let reply = if endpoints.server().is_some() {
        client.get_authority(request(GetAuthorityRequest {})).await
    } else {
        client.authority(request(AuthorityRequest::default())).await
    };
    match reply {
        Ok(reply) => Ok(reply.into_inner().certificate_pem),
        // The cluster has no built-in CA, so there is no CA certificate to give to clients.
        Err(status) if status.code() == tonic::Code::NotFound => Ok(String::new()),
        Err(status) => Err(status.into()),
    }
}

pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    arguments: Arguments,
) -> Result<(), CommandError> {
    let listed = SitesClient::new(endpoints.connection().await?)
        .list_mirrors(request(ListMirrorsRequest {}))
        .await?
        .into_inner();
    check_mirrors(&listed)?;
    let ca_pem = match &arguments.ca_file {
        Some(path) => read_certificates(Some(path))?,
        None => authority(endpoints).await?,
    };
    let target = Target::parse(arguments.url.as_ref().unwrap_or(&listed.url), ca_pem);
    let target = target.ok_or_else(|| {
        CommandError::Usage(
            "--url: expected a URL without a path, such as https://registry.example.com".to_owned(),
        )
    })?;
    let client = arguments.client;
    let generated =
        generate(client, &arguments.to, &target, &listed.mirrors).map_err(CommandError::Refused)?;
    let paths = write(&arguments.to, &generated, &target)?;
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
            "these files belong in {directory} on each machine; they make the client send its \
             pulls to {}",
            target.url()
        );
    }
    generated
        .warnings
        .iter()
        .for_each(|text| remark("warning", text));
    generated.notes.iter().for_each(|text| remark("note", text));
    explain_fallback(client, &listed, generated.can_fall_back);
    if client == Client::Docker {
        explain_docker(&listed);
    } else if listed.requires_login {
        remark(
            "note",
            "this command adds no login for the cluster to the files; configure credentials on each \
             machine, or grant `anonymous` the role `pull` on these images",
        );
    }
    Ok(())
}
