//! The tokens that `clusterctl login` has stored, one for each server.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::client::CommandError;
use crate::client::server::Server;

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Logins {
    /// The server of the latest login.
    pub(crate) current: String,
    /// The stored logins, keyed by the server's origin (scheme, host and port).
    pub(crate) servers: BTreeMap<String, Login>,
}

#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Login {
    /// The access token. It is empty if the registry has authentication turned off.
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
    /// Reads the stored logins. Returns an empty set if the file does not exist.
    pub(crate) fn load() -> Result<Logins, CommandError> {
        let Some(path) = directory()
            .map(|directory| directory.join("logins.json"))
            .filter(|path| path.exists())
        else {
            return Ok(Logins::default());
        };
        let failed = |reason: String| {
            CommandError::Usage(format!(
                "{}: {reason}; remove the file, and log in again",
                path.display()
            ))
        };
        let bytes = std::fs::read(&path).map_err(|error| failed(error.to_string()))?;
        input::Limits::SMALL
            .json(input::lossy_text(&bytes).as_bytes())
            .map_err(|error| failed(error.to_string()))
    }

    /// Applies `change` to the stored logins under a lock, so that concurrent commands do not overwrite each other's
    /// changes. The file is readable only by its owner.
    pub(crate) fn update<T>(change: impl FnOnce(&mut Logins) -> T) -> Result<T, CommandError> {
        let directory = directory().ok_or_else(|| {
            CommandError::Usage("neither HOME nor XDG_CONFIG_HOME is set".to_owned())
        })?;
        let failed = |error: io::Error| {
            CommandError::Refused(format!(
                "failed to write to {}: {error}",
                directory.display()
            ))
        };
        let _lock = lock(&directory).map_err(failed)?;
        let mut logins = Logins::load()?;
        let outcome = change(&mut logins);
        logins.save(&directory).map_err(failed)?;
        Ok(outcome)
    }

    fn save(&self, directory: &Path) -> io::Result<()> {
        let mut file = tempfile::NamedTempFile::new_in(directory)?;
        file.write_all(&serde_json::to_vec_pretty(self)?)?;
        file.as_file().sync_all()?;
        file.persist(directory.join("logins.json"))?;
        Ok(())
    }
}

/// Takes the lock that protects `logins.json`. The lock is a separate file, because every save replaces `logins.json`.
fn lock(directory: &Path) -> io::Result<File> {
    let mut builder = std::fs::DirBuilder::new();
    builder.recursive(true).mode(0o700).create(directory)?;
    let file = File::create(directory.join("logins.lock"))?;
    file.lock().map(|()| file)
}
