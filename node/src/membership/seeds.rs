//! The seed peers that a node contacts to join its cluster. They come from `cluster.members` and `cluster.peers_file`.

use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use input::peers::parse;
use proto::admin::enrollment_client::EnrollmentClient;
use storage::layout::assigned::SUBDIRECTORIES;
use tonic::transport::Channel;
use trust::link::Network;
use trust::{ANY_NODE, Bearer, ClusterSecret, Credentials, Dialer};

use crate::config::Config;
use crate::host::volume;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const CALL_TIMEOUT: Duration = Duration::from_secs(12);

/// Returns the directories whose volumes are recorded in the peers file, each with the prefix of its line in that file.
/// The lines start with `#` so that version 0.3.0 ignores them.
fn volume_lines(data: &Path) -> impl Iterator<Item = (PathBuf, String)> {
    let parts = SUBDIRECTORIES.map(|name| (data.join(name), format!("# volume of {name}: ")));
    std::iter::once((data.to_owned(), "# volume: ".to_owned())).chain(parts)
}

fn load(config: &Config) -> Result<Vec<u8>, String> {
    let path = &config.raw.cluster.peers_file;
    match input::peers::load(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        loaded => loaded.map_err(|error| format!("{}: {error}", path.display())),
    }
}

pub(crate) fn read(config: &Config) -> Result<BTreeSet<String>, String> {
    Ok(parse(&load(config)?)
        .into_iter()
        .chain(config.seeds.clone())
        .filter(|address| *address != config.grpc_advertise)
        .collect())
}

/// Returns an error message if the peers file records a volume that is not mounted. The data directory must not be used
/// then, whether it is empty or has older data.
pub(crate) fn missing_volume(config: &Config) -> Option<String> {
    let bytes = load(config).ok()?;
    let text = input::lossy_text(&bytes);
    volume_lines(&config.raw.node.data_dir).find_map(|(directory, prefix)| {
        let mut lines = text.split(['\r', '\n']);
        let volume = lines.find_map(|line| line.strip_prefix(&prefix))?.trim();
        // If the directory is now on a different volume, assume that the operator moved it on purpose.
        let is_elsewhere =
            volume::of(&directory).is_some_and(|now| !Path::new(volume).starts_with(now));
        (volume::is_missing(volume) && !is_elsewhere).then(|| {
            format!(
                "this node's data volume is not mounted at {volume}; mount it, or delete the line \
                 `{}` from {} to start without that volume",
                prefix.trim(),
                config.raw.cluster.peers_file.display()
            )
        })
    })
}

/// Returns the lines that record the volume of the data directory, and of each subdirectory on a separate volume.
fn volumes_text(data: &Path) -> String {
    let whole = volume::of(data);
    let lines = volume_lines(data).filter_map(|(directory, prefix)| {
        let volume = volume::of(&directory)?;
        (directory == data || Some(&volume) != whole.as_ref())
            .then(|| format!("{prefix}{volume}\n"))
    });
    lines.collect()
}

pub(crate) fn text(addresses: &[String]) -> String {
    format!(
        "# Members to ask after a loss of the data directory. The node rewrites this file.\n{}\n",
        addresses.join("\n")
    )
}

/// Writes the peers file. It is overwritten in place, because the service may lack permission to create files in its
/// directory.
pub(crate) fn write(path: &Path, addresses: &[String], data: &Path) -> io::Result<()> {
    let (mut file, text) = (
        OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .open(path)?,
        text(addresses) + &volumes_text(data),
    );
    file.write_all(text.as_bytes())?;
    file.set_len(text.len() as u64)?;
    file.sync_all()
}

/// Returns a dialer with an operator certificate, because peers would refuse this node's own certificate if it was
/// removed.
pub(crate) fn dialer(
    secret: &ClusterSecret,
    network: Arc<dyn Network>,
) -> Result<Dialer, trust::TrustError> {
    Ok(Dialer::new(&Credentials::issue(secret, Bearer::Operator)?).over(network))
}

pub(crate) async fn connect(
    address: &str,
    dialer: &Dialer,
) -> Result<EnrollmentClient<Channel>, String> {
    let failed = |error: tonic::transport::Error| trust::no_connection(&error);
    let endpoint = dialer.endpoint(address, ANY_NODE).map_err(failed)?;
    let endpoint = endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(CALL_TIMEOUT);
    Ok(EnrollmentClient::new(
        dialer.connect(endpoint).await.map_err(failed)?,
    ))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_file_is_read_however_it_was_saved(addresses in prop::collection::vec("[a-z0-9.]{1,9}:[0-9]{1,4}", 0..9), end in " ?(# note)?(\r\n|\n|\r)", mark in "\u{feff}?") {
            prop_assert_eq!(parse((mark + &text(&addresses).replace('\n', &end)).as_bytes()), addresses);
        }
    }
}
