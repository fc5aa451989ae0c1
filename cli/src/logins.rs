//! The tokens that `clusterctl login` has stored, one for each server.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::client::CommandError;
use crate::client::server::Server;

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Logins {
    /// The server of the latest login.
    pub(crate) current: String,
    /// By origin.
    pub(crate) servers: BTreeMap<String, Login>,
}

#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Login {
    /// Empty for a registry without authentication.
    pub(crate) token: String,
    pub(crate) ca_pem: String,
}

impl Login {
    pub(crate) fn at(&self, origin: &str) -> Result<Server, CommandError> {
        let authorization = (!self.token.is_empty()).then(|| format!("Bearer {}", self.token));
        Server::new(origin.to_owned(), authorization, &self.ca_pem)
    }
}

fn directory() -> Option<PathBuf> {
    let variable = |name| {
        std::env::var_os(name)
            .map(PathBuf::from)
            .filter(|path| path.is_absolute())
    };
    Some(
        variable("XDG_CONFIG_HOME")
            .or_else(|| Some(variable("HOME")?.join(".config")))?
            .join("clusterctl"),
    )
}

impl Logins {
    /// Empty if there is no file.
    pub(crate) fn load() -> Result<Logins, CommandError> {
        let Some(path) = directory()
            .map(|directory| directory.join("logins.json"))
            .filter(|path| path.exists())
        else {
            return Ok(Logins::default());
        };
        let failed = |reason: String| {
            CommandError::Usage(format!(
                "{}: {reason}; remove it, and log in again",
                path.display()
            ))
        };
        let bytes = std::fs::read(&path).map_err(|error| failed(error.to_string()))?;
        input::Limits::SMALL
            .json(bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes))
            .map_err(|error| failed(error.to_string()))
    }

    /// Only its owner can read the file.
    pub(crate) fn save(&self) -> Result<(), CommandError> {
        let directory = directory().ok_or_else(|| {
            CommandError::Usage("neither HOME nor XDG_CONFIG_HOME is set".to_owned())
        })?;
        let write = || -> io::Result<()> {
            std::fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&directory)?;
            let mut file = tempfile::NamedTempFile::new_in(&directory)?;
            file.write_all(&serde_json::to_vec_pretty(self)?)?;
            file.as_file().sync_all()?;
            file.persist(directory.join("logins.json"))?;
            Ok(())
        };
        write().map_err(|error| {
            CommandError::Refused(format!(
                "failed to write to {}: {error}",
                directory.display()
            ))
        })
    }
}
