//! The peers that a node asks to let it in: those in `cluster.members` and in `cluster.peers_file`.

use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::path::Path;
use std::time::Duration;

use proto::admin::enrollment_client::EnrollmentClient;
use tonic::transport::Channel;
use trust::{ANY_NODE, Bearer, ClusterSecret, Credentials, Dialer};

use crate::config::Config;
use crate::volume;

const FILE_MAX_BYTES: u64 = 64 << 10;
const PEERS_MAX: usize = 32;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const CALL_TIMEOUT: Duration = Duration::from_secs(12);

/// A comment for version 0.3.0.
const VOLUME: &str = "# volume: ";

fn load(config: &Config) -> Result<Vec<u8>, String> {
    let (path, mut bytes) = (&config.raw.cluster.peers_file, Vec::new());
    match File::open(path).and_then(|file| file.take(FILE_MAX_BYTES).read_to_end(&mut bytes)) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(format!("{}: {error}", path.display()))
        }
        _ => Ok(bytes),
    }
}

pub(crate) fn read(config: &Config) -> Result<BTreeSet<String>, String> {
    Ok(parse(&load(config)?)
        .into_iter()
        .chain(config.seeds.clone())
        .filter(|address| *address != config.grpc_advertise)
        .collect())
}

/// Why an empty data directory must not be used: the file remembers a volume that is not mounted.
pub(crate) fn missing_volume(config: &Config) -> Option<String> {
    let bytes = load(config).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let volume = text
        .split(['\r', '\n'])
        .find_map(|line| line.strip_prefix(VOLUME))?
        .trim();
    // A directory that has since been configured on another volume is meant to be there.
    let is_elsewhere = volume::of(&config.raw.node.data_dir)
        .is_some_and(|now| !Path::new(volume).starts_with(now));
    (volume::is_missing(volume) && !is_elsewhere).then(|| {
        format!(
            "its volume is not mounted at {volume}; mount it, or delete the line `{}` from {} to rejoin without it",
            VOLUME.trim(),
            config.raw.cluster.peers_file.display()
        )
    })
}

fn parse(bytes: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(bytes);
    let lines = text
        .split(['\r', '\n'])
        .filter_map(|line| line.split('#').next());
    let words = lines.flat_map(|line| line.split(|c: char| !c.is_ascii_graphic() || c == ','));
    words
        .filter(|word| !word.is_empty())
        .take(PEERS_MAX)
        .map(str::to_owned)
        .collect()
}

pub(crate) fn text(addresses: &[String]) -> String {
    format!(
        "# Members to ask after a loss of the data directory. The node rewrites this file.\n{}\n",
        addresses.join("\n")
    )
}

/// In place, because the service may not write the directory.
pub(crate) fn write(path: &Path, addresses: &[String], data: &Path) -> io::Result<()> {
    let (mut file, text) = (
        OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .open(path)?,
        text(addresses)
            + &String::from_iter(volume::of(data).map(|volume| format!("{VOLUME}{volume}\n"))),
    );
    file.write_all(text.as_bytes())?;
    file.set_len(text.len() as u64)?;
    file.sync_all()
}

/// As an operator: peers refuse the certificate of a removed node.
pub(crate) fn dialer(secret: &ClusterSecret) -> Result<Dialer, trust::TrustError> {
    Ok(Dialer::new(&Credentials::issue(secret, Bearer::Operator)?))
}

pub(crate) async fn connect(
    address: &str,
    dialer: &Dialer,
) -> Result<EnrollmentClient<Channel>, String> {
    let failed = |error: tonic::transport::Error| trust::no_connection(&error);
    let endpoint = dialer.endpoint(address, ANY_NODE).map_err(failed)?;
    Ok(EnrollmentClient::new(
        endpoint
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(CALL_TIMEOUT)
            .connect()
            .await
            .map_err(failed)?,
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
