//! Implements `garbage-collect` and `htpasswd`, for compatibility with the container image of Docker's registry.

use std::ffi::OsString;
use std::io::BufRead as _;

use std::path::Path;
use std::process::{Command, ExitCode};

use clap::Args;
use node::config::Config;

/// The flags of `argosy garbage-collect`, apart from the configuration flags.
#[derive(Debug, Args)]
pub(crate) struct GcFlags {
    /// Show what would be collected, and change nothing.
    #[arg(short, long)]
    dry_run: bool,
    /// Also delete the images that have no tag, unless a client has pulled them in the last seven days.
    #[arg(short = 'm', long)]
    delete_untagged: bool,
    /// Print only errors.
    #[arg(short, long)]
    quiet: bool,
}

/// The arguments of `argosy htpasswd`. They are a subset of the arguments of Apache's `htpasswd`.
#[derive(Debug, Args)]
pub(crate) struct Htpasswd {
    /// Use bcrypt, which is also the default.
    #[arg(short = 'B')]
    bcrypt: bool,
    /// Take the password from the command line.
    #[arg(short = 'b', requires = "password")]
    batch: bool,
    /// Read the password from standard input, which is also the default.
    #[arg(short = 'i', conflicts_with = "password")]
    input: bool,
    /// Print the entry. Files are not edited.
    #[arg(short = 'n', required = true)]
    print: bool,
    /// The bcrypt cost.
    #[arg(short = 'C', default_value_t = 10, value_parser = clap::value_parser!(u32).range(4..=14))]
    cost: u32,
    /// User name.
    user: String,
    /// The password, if -b is given.
    password: Option<String>,
}

/// Returns the command-line arguments. Invocations written for Docker's registry or for `htpasswd` are translated to
/// `argosy` commands.
pub(crate) fn arguments() -> Vec<OsString> {
    let mut words: Vec<OsString> = std::env::args_os().collect();
    let is_yaml = |word: &OsString| {
        Path::new(word)
            .extension()
            .is_some_and(|extension| extension == "yml" || extension == "yaml")
    };
    let is_one_of = |word: Option<&OsString>, names: &[&str]| {
        word.is_some_and(|word| names.iter().any(|name| Path::new(word).ends_with(name)))
    };
    // Drop a repeated program name. The image of Docker's registry runs any command, so existing setups often pass
    // `registry serve ...`.
    while is_one_of(words.get(1), &["registry", "entrypoint.sh"]) {
        words.remove(1);
    }
    if is_one_of(words.first(), &["htpasswd"]) {
        words.splice(..1, ["argosy".into(), "htpasswd".into()]);
    } else if words.get(1).is_some_and(is_yaml) {
        words.insert(1, "serve".into());
    } else if words.len() == 2 && words[1] == "-v" {
        words[1] = "--version".into();
    } else if words.get(1).is_some_and(|word| word == "garbage-collect") {
        words = words.into_iter().filter_map(plain_flag).collect();
    }
    words
}

/// Translates Go-style boolean flags: `--flag=true` becomes `--flag`, and `--flag=false` is dropped.
fn plain_flag(word: OsString) -> Option<OsString> {
    match word.to_str().and_then(|word| word.split_once('=')) {
        Some((
            flag @ ("-d" | "--dry-run" | "-m" | "--delete-untagged" | "-q" | "--quiet"),
            value,
        )) => match value.to_lowercase().as_str() {
            "true" | "t" | "1" => Some(flag.into()),
            "false" | "f" | "0" => None,
            _ => Some(word),
        },
        _ => Some(word),
    }
}

/// Runs `clusterctl gc` against the local node, because Argosy collects garbage while the node is running.
pub(crate) fn garbage_collect(config: &Config, flags: &GcFlags) -> ExitCode {
    let mut steps = vec![vec!["gc", if flags.dry_run { "dry-run" } else { "run" }]];
    if flags.delete_untagged {
        let delete = ["manifest", "delete", "*", "--untagged", "--spare-in-use"];
        steps.insert(
            0,
            delete
                .into_iter()
                .chain(flags.dry_run.then_some("--dry-run"))
                .collect(),
        );
    }
    for words in steps {
        match clusterctl(config, flags).args(words).status() {
            Ok(status) if status.success() => {}
            Ok(status) => {
                return status
                    .code()
                    .and_then(|code| u8::try_from(code).ok())
                    .map_or(ExitCode::FAILURE, ExitCode::from);
            }
            Err(error) => {
                eprintln!("argosy: failed to run clusterctl: {error}");
                return ExitCode::FAILURE;
            }
        }
    }
    ExitCode::SUCCESS
}

fn clusterctl(config: &Config, flags: &GcFlags) -> Command {
    let beside = std::env::current_exe().map(|program| program.with_file_name("clusterctl"));
    let mut command = Command::new(
        beside
            .ok()
            .filter(|program| program.exists())
            .unwrap_or_else(|| "clusterctl".into()),
    );
    if config.raw.grpc.socket_file.as_os_str().is_empty() {
        command
            .arg("--secret-file")
            .arg(node::host::credentials::secret_file(
                config,
                &config.raw.node.data_dir,
            ));
        command.args(["--endpoints", &config.grpc_advertise]);
    } else {
        command.arg("--socket").arg(&config.raw.grpc.socket_file);
    }
    if flags.quiet {
        command.stdout(std::process::Stdio::null());
    }
    command
}

pub(crate) fn htpasswd(flags: Htpasswd) -> ExitCode {
    let password = flags
        .password
        .or_else(|| std::io::stdin().lock().lines().next()?.ok())
        .unwrap_or_default();
    let is_name =
        !flags.user.is_empty() && !flags.user.contains(|c: char| c == ':' || c.is_control());
    match bcrypt::non_truncating_hash_with_result(&password, flags.cost) {
        Ok(hash) if is_name && !password.is_empty() => {
            println!(
                "{}:{}\n",
                flags.user,
                hash.format_for_version(bcrypt::Version::TwoY)
            );
            ExitCode::SUCCESS
        }
        _ => {
            eprintln!(
                "argosy: expected a user name without a colon, and a password of 1 to 71 bytes"
            );
            ExitCode::from(2)
        }
    }
}
