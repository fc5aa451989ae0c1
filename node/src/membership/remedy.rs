//! What to do about a data directory that a node refuses: the commands, with this node's own paths and addresses.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use consensus::StartError;
use metadata::ids::NodeId;
use storage::error::{BlobError, StorageError};
use storage::layout;
use storage::offline::OfflineDir;

use crate::config::Config;
use crate::host::credentials;
use crate::startup_error::StartupError;

const IF_DAMAGED: &str = "only if fsck finds the directory damaged";
const IF_QUORUM: &str = "only if the other voters have a quorum";

/// Lines for a shell, in order; comments say what a command cannot. Empty when the error says all there is to say: a
/// process to stop, a configuration to mend.
pub fn commands(error: &StartupError, config: &Config, command_line: &[String]) -> Vec<String> {
    let data = config.raw.node.data_dir.as_path();
    let place = match error {
        StartupError::Storage(error) | StartupError::Blobs(BlobError::Index(error)) => {
            place_of(error)
        }
        StartupError::Consensus(StartError::Storage(error)) => place_of(error),
        StartupError::Blobs(BlobError::Io { path, .. }) => Some(path.as_path()),
        _ => None,
    };
    // What is wrong with the directory as a whole, or with the disk under it, is not cured by a new one.
    if place.is_some_and(|place| place == data) || is_about_the_disk(error) {
        return Vec::new();
    }
    if config.is_pod() {
        let page = "# A pod has no shell. See deploy/docs/kubernetes.md, A pod does not start";
        return vec![page.to_owned()];
    }
    // RocksDB names its directory, whatever it stumbles over there.
    if let Some(lock) = place.map(|place| place.join("LOCK"))
        && lock.symlink_metadata().is_ok_and(|lock| !lock.is_file())
    {
        return vec![format!("rm -r {}", quoted(&lock))];
    }
    let relative = place.and_then(|place| place.strip_prefix(data).ok());
    match relative.and_then(Path::to_str) {
        // Removed first: it may have become a link to another file.
        Some("format") => vec![
            format!("rm -rf {}", quoted(&data.join("format"))),
            format!(
                "echo '{}' > {}    # only if this version of Argosy has used the directory before",
                layout::format_line(),
                quoted(&data.join("format"))
            ),
        ],
        Some("lock") => vec![format!("rm -r {}", quoted(&data.join("lock")))],
        Some("raft/PLACE")
            if is_copy(error) && !OfflineDir::open(data).is_ok_and(|copy| is_only_voter(&copy)) =>
        {
            replace_copy(config, command_line)
        }
        Some("raft/PLACE") => accept_copy(data, is_copy(error)),
        Some(bad @ ("raft/IDENTITY" | "blobs/IDENTITY")) => match layout::sound_identity(data) {
            Some(good) => copy_identity(&good, &data.join(bad)),
            None => replace(config, command_line, IF_DAMAGED),
        },
        // fsck finds nothing wrong with a directory that is merely old.
        _ if matches!(
            error,
            StartupError::Consensus(StartError::DiskWentBack { .. })
        ) =>
        {
            replace(config, command_line, IF_QUORUM)
        }
        _ => replace(config, command_line, IF_DAMAGED),
    }
}

/// What gives up the copies that were counted on a lost node, once this one runs.
pub fn give_up(config: &Config, lost: NodeId) -> String {
    format!(
        "clusterctl {}--endpoints {} member remove {lost} --force",
        secret_flag(config, &config.raw.node.data_dir),
        config.grpc_advertise
    )
}

/// What sends another survivor's blobs to this node.
pub fn salvage(config: &Config) -> String {
    format!(
        "argosy salvage --config FILE --to {}",
        config.grpc_advertise
    )
}

/// How a node whose data the cluster cannot take gets back in.
pub(crate) fn rejoin(config: &Config) -> String {
    if config.is_pod() {
        return "To rejoin: run `argosy salvage` in this pod if the cluster lacks blobs. Then replace the pod's volume \
                (deploy/docs/kubernetes.md, Replace a volume)"
            .to_owned();
    }
    let data = quoted(&config.raw.node.data_dir);
    let last = if config.raw.cluster.enroll {
        "start the node"
    } else {
        "add the node to the cluster under a new node ID"
    };
    format!(
        "To rejoin: stop this node. Run `argosy salvage` if the cluster lacks blobs. Then move \
         {data} away, and {last} (deploy/docs/recovery.md, Fenced nodes)"
    )
}

/// What the system calls a full disk.
const NO_SPACE: &str = "No space left on device";

/// Full, not writable for this user, or mounted read-only: the data may be whole.
fn is_about_the_disk(error: &StartupError) -> bool {
    let source = match error {
        StartupError::Storage(StorageError::Io { source, .. })
        | StartupError::Blobs(
            BlobError::Io { source, .. } | BlobError::Index(StorageError::Io { source, .. }),
        )
        | StartupError::Consensus(StartError::Storage(StorageError::Io { source, .. })) => source,
        StartupError::Blobs(BlobError::NoSpace | BlobError::Failed) => return true,
        // Raft and RocksDB report it only as text.
        _ => return is_disk_full(error),
    };
    matches!(
        source.kind(),
        ErrorKind::StorageFull
            | ErrorKind::QuotaExceeded
            | ErrorKind::PermissionDenied
            | ErrorKind::ReadOnlyFilesystem
    )
}

/// Whether freeing space is the cure.
pub fn is_disk_full(error: &StartupError) -> bool {
    error.to_string().contains(NO_SPACE)
}

fn is_copy(error: &StartupError) -> bool {
    matches!(error, StartupError::Storage(StorageError::Refused { .. }))
}

/// Returns true if the directory's state shows that no other node has a vote.
pub(crate) fn is_only_voter(directory: &OfflineDir) -> bool {
    let is_alone = || {
        let voters = consensus::stored_voters(directory.state().ok()?.applied().ok()?)?;
        Some(voters.iter().all(|voter| *voter == directory.node_id()))
    };
    is_alone() == Some(true)
}

/// Returns the commands that replace a node whose directory is a copy, in a cluster that has other voters. Accepting the
/// copy is not suggested, because it may lack writes that the node has acknowledged.
fn replace_copy(config: &Config, command_line: &[String]) -> Vec<String> {
    let advice = [
        "# If you have just moved this directory, and no node has run on the original directory since then, \
         see deploy/docs/membership.md.",
        "# If a majority of the voters have lost their data, see deploy/docs/recovery.md.",
    ];
    let mut commands = replace(config, command_line, IF_QUORUM);
    // If the node knows no peers, `replace` suggests restoring a backup, which is the wrong remedy for a copy.
    if config.raw.cluster.members.len() < 2 && !has_seeds(config) {
        commands.clear();
    }
    advice
        .map(str::to_owned)
        .into_iter()
        .chain(commands)
        .collect()
}

fn has_seeds(config: &Config) -> bool {
    config.raw.cluster.enroll
        && crate::membership::seeds::read(config).is_ok_and(|peers| !peers.is_empty())
}

/// A copy keeps what it knows of its original: that one may still be in use, and then accepting is refused.
fn accept_copy(data: &Path, is_copy: bool) -> Vec<String> {
    let damaged = format!("rm -rf {}", quoted(&data.join("raft/PLACE")));
    let (flag, hint) = if is_copy {
        (
            "",
            "; add --moved if no node has run on the original directory since it was copied",
        )
    } else {
        (" --moved", "")
    };
    let accept = format!(
        "argosy accept-copy --data {}{flag}    # only if no other copy of the directory is in use{hint}",
        quoted(data)
    );
    let removed = (!is_copy).then_some(damaged);
    removed.into_iter().chain([accept]).collect()
}

/// The two identities of a directory are equal.
fn copy_identity(good: &Path, bad: &Path) -> Vec<String> {
    vec![
        format!("rm -rf {}", quoted(bad)),
        format!(
            "cp {} {}    # only if the right disk is mounted; the node fetches any blobs that it lacks",
            quoted(good),
            quoted(bad)
        ),
    ]
}

fn place_of(error: &StorageError) -> Option<&Path> {
    match error {
        StorageError::Io { path, .. }
        | StorageError::Unopenable { path, .. }
        | StorageError::Corrupt { path, .. }
        | StorageError::Refused { path, .. } => Some(path),
        StorageError::Database { .. }
        | StorageError::NotNext { .. }
        | StorageError::Stream { .. }
        | StorageError::DamagedStream { .. }
        | StorageError::Closed => None,
    }
}

/// The others have everything: this node comes back empty, under a number that was never used.
fn replace(config: &Config, command_line: &[String], when: &str) -> Vec<String> {
    let raw = &config.raw;
    let data = raw.node.data_dir.as_path();
    let members = &raw.cluster.members;
    let damaged = PathBuf::from(format!("{}.damaged", data.display()));
    let aside = format!("mv {} {}", quoted(data), quoted(&damaged));
    if has_seeds(config) {
        return vec![format!(
            "{aside}    # {when}; the node rejoins by itself when it starts with an empty \
             directory"
        )];
    }
    let others: Vec<&str> = members
        .iter()
        .filter(|member| member.id != raw.node.id)
        .map(|member| member.grpc.as_str())
        .collect();
    if others.is_empty() {
        return vec![
            format!(
                "{aside}    # {when}, and no other node has its data; otherwise see \
                 deploy/docs/recovery.md, Damaged files"
            ),
            format!("cp -a BACKUP {}", quoted(data)),
            format!("argosy accept-copy --data {}", quoted(data)),
        ];
    }
    let new = members.iter().map(|member| member.id).max().unwrap_or(0) + 1;
    let own = members.iter().find(|member| member.id == raw.node.id);
    let address = own.map_or(raw.grpc.listen.as_str(), |member| member.grpc.as_str());
    let mut variables = String::new();
    if !credentials::has_own_authority(config) && raw.cluster.secret_file.as_os_str().is_empty() {
        let moved = quoted(&damaged.join(credentials::OWN_SECRET));
        variables = format!("ARGOSY__CLUSTER__SECRET_FILE={moved} ");
    }
    // Without the list of members it would not know where it is.
    if raw.grpc.advertise.is_empty() && config.grpc_advertise != raw.grpc.listen {
        variables += &format!("ARGOSY__GRPC__ADVERTISE={address} ");
    }
    vec![
        format!("{aside}    # {when}"),
        format!(
            "ARGOSY__CLUSTER__MEMBERS='[]' ARGOSY__CLUSTER__WAIT_FOR_INIT=true {variables}{} --node-id {new} &    # a \
             node ID that was never used; put it into the configuration",
            without_node_id(command_line)
        ),
        format!(
            "clusterctl {}--endpoints {} member replace {} {new}={address}",
            secret_flag(config, &damaged),
            others.join(","),
            raw.node.id
        ),
    ]
}

/// The secret for `clusterctl`, which may be in the data directory; nothing with an operator's own certificates, of which
/// the one for `clusterctl` is not known here.
fn secret_flag(config: &Config, data: &Path) -> String {
    if credentials::has_own_authority(config) {
        return String::new();
    }
    let file = credentials::secret_file(config, data);
    format!("--secret-file {} ", quoted(&file))
}

/// The command that started this process, for a shell, without the number of the node.
fn without_node_id(command_line: &[String]) -> String {
    let mut words = Vec::new();
    let mut given = command_line.iter();
    while let Some(word) = given.next() {
        if word == "--node-id" {
            given.next();
        } else if !word.starts_with("--node-id=") {
            words.push(quoted(&PathBuf::from(word)));
        }
    }
    words.join(" ")
}

/// One word for a shell.
pub fn quoted(path: &Path) -> String {
    input::shell_word(&path.to_string_lossy())
}

#[cfg(test)]
mod tests {
    use metadata::log::LogError;

    use super::*;
    use crate::config;

    #[test]
    fn the_number_of_the_node_is_left_out_of_its_command_line() {
        let line = |text: &str| -> Vec<String> { text.split(' ').map(str::to_owned).collect() };
        for given in [
            "argosy serve --node-id 3 --data /d",
            "argosy serve --node-id=3 --data /d",
            "argosy serve --data /d",
        ] {
            assert_eq!(without_node_id(&line(given)), "argosy serve --data /d");
        }
    }

    fn configured(variables: &[(&str, &str)]) -> Config {
        let variables = variables.iter();
        let variables =
            variables.map(|(name, value)| (format!("ARGOSY__{name}"), (*value).to_owned()));
        config::load(None, variables, &[]).expect("valid").config
    }

    #[test]
    fn a_disk_that_went_back_is_replaced_whatever_fsck_finds() {
        let error = StartupError::Consensus(StartError::DiskWentBack { node: NodeId(1) });
        let printed = commands(&error, &configured(&[]), &[]);
        assert!(printed[0].contains(IF_QUORUM), "{printed:?}");
    }

    #[test]
    fn what_is_printed_for_clusterctl_names_the_node_and_the_secret() {
        let plain = configured(&[
            ("GRPC__LISTEN", "10.0.0.1:5100"),
            ("NODE__DATA_DIR", "/my data"),
        ]);
        assert_eq!(
            give_up(&plain, NodeId(2)),
            "clusterctl --secret-file '/my data/secret' --endpoints 10.0.0.1:5100 member remove 2 --force"
        );
        let members = "[{ id = 1, grpc = \"a:5100\" }, { id = 2, grpc = \"b:5100\" }]";
        let everywhere = configured(&[
            ("GRPC__LISTEN", "0.0.0.0:5100"),
            ("CLUSTER__MEMBERS", members),
            ("CLUSTER__SECRET_FILE", "/secret"),
        ]);
        assert_eq!(
            give_up(&everywhere, NodeId(2)),
            "clusterctl --secret-file /secret --endpoints a:5100 member remove 2 --force"
        );
        let told = replace(
            &everywhere,
            &["argosy".to_owned(), "serve".to_owned()],
            IF_DAMAGED,
        );
        assert!(
            told[1].contains(
                "WAIT_FOR_INIT=true ARGOSY__GRPC__ADVERTISE=a:5100 argosy serve --node-id 3"
            ),
            "{told:?}"
        );
    }

    fn io(kind: ErrorKind) -> StartupError {
        StartupError::Storage(StorageError::Io {
            action: "open",
            path: PathBuf::from("/data/raft/log"),
            source: kind.into(),
        })
    }

    #[test]
    fn a_full_or_read_only_disk_is_no_reason_to_move_the_data_away() {
        let mut config = config::load(None, std::iter::empty(), &[])
            .expect("defaults")
            .config;
        config.raw.node.data_dir = PathBuf::from("/data");
        let told = |error: &StartupError| commands(error, &config, &["argosy".to_owned()]);
        for kind in [
            ErrorKind::StorageFull,
            ErrorKind::PermissionDenied,
            ErrorKind::ReadOnlyFilesystem,
        ] {
            assert!(told(&io(kind)).is_empty(), "{kind:?}");
        }
        let database = StartupError::Storage(StorageError::Unopenable {
            path: PathBuf::from("/data/local"),
            source: format!("IO error: {NO_SPACE}").into(),
        });
        assert!(is_disk_full(&database) && told(&database).is_empty());
        let missing = told(&io(ErrorKind::NotFound));
        assert!(
            missing[0].starts_with("mv /data /data.damaged"),
            "{missing:?}"
        );
        assert_eq!(missing[1], "cp -a BACKUP /data");
        let blobs = told(&StartupError::Blobs(BlobError::NoSpace));
        assert!(blobs.is_empty(), "{blobs:?}");
        let stopped = |source: std::io::Error| {
            let text = format!("when Write Logs: {source}");
            told(&StartupError::Failed(LogError::Fatal(text)))
        };
        assert!(stopped(rustix::io::Errno::NOSPC.into()).is_empty());
        assert!(!stopped(rustix::io::Errno::IO.into()).is_empty());
    }
}
