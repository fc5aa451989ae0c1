//! Loads the login sources that are set in a node's configuration. They are reloaded when their files change.

use std::io::Read as _;
use std::path::{Path, PathBuf};

use crate::error::SourceError;
use crate::htpasswd::{self, Htpasswd};
use crate::ldap::Ldap;
use crate::oidc::Oidc;
use crate::options::AccessOptions;
use crate::password;
use crate::token_server::TokenServer;

pub(crate) struct Sources {
    /// A random number that changes on every reload. If a login was cached while this number had a different value, the
    /// login is checked again.
    pub(crate) generation: u64,
    pub(crate) admin_password: Option<String>,
    pub(crate) htpasswd: Option<Htpasswd>,
    pub(crate) ldap: Option<Ldap>,
    pub(crate) oidc: Oidc,
    pub(crate) client_secret: Option<String>,
    pub(crate) token_server: Option<TokenServer>,
}

impl Sources {
    /// Reads the files of all configured login sources, using blocking I/O.
    pub(crate) fn load(options: &AccessOptions) -> Result<Sources, SourceError> {
        let load_htpasswd = |path: &Path| {
            let bytes = read(path).map_err(|error| SourceError::malformed(path, error))?;
            let file =
                Htpasswd::parse(&bytes).map_err(|error| SourceError::malformed(path, error))?;
            for warning in &file.warnings {
                tracing::warn!("{}: {warning}", path.display());
            }
            Ok::<_, SourceError>(file)
        };
        Ok(Sources {
            generation: rand::random(),
            admin_password: options
                .admin_password_file
                .as_deref()
                .map(read_password)
                .transpose()?,
            htpasswd: options
                .htpasswd_file
                .as_deref()
                .map(load_htpasswd)
                .transpose()?,
            ldap: options.ldap.as_ref().map(Ldap::new).transpose()?,
            oidc: Oidc::new(options.oidc_ca_file.as_deref())?,
            client_secret: options
                .client_secret_file()
                .map(|path| read_password(path))
                .transpose()?,
            token_server: options
                .token_server
                .as_ref()
                .map(TokenServer::new)
                .transpose()?,
        })
    }
}

impl AccessOptions {
    /// Checks that the files of the login sources can be loaded, as they would be at startup.
    pub fn check_files(&self) -> Result<(), SourceError> {
        Sources::load(self).map(drop)
    }

    fn client_secret_file(&self) -> Option<&PathBuf> {
        self.sso.as_ref()?.client_secret_file.as_ref()
    }

    /// Returns the files whose modification should trigger a reload of the login sources.
    pub fn files(&self) -> Vec<PathBuf> {
        let (ldap, server) = (self.ldap.as_ref(), self.token_server.as_ref());
        let files = [
            self.htpasswd_file.as_ref(),
            self.oidc_ca_file.as_ref(),
            self.client_secret_file(),
            ldap.and_then(|ldap| ldap.ca_file.as_ref()),
            ldap.and_then(|ldap| ldap.bind.as_ref().map(|(_, path)| path)),
            server.and_then(|server| server.certificates_file.as_ref()),
            server.and_then(|server| server.jwks_file.as_ref()),
        ];
        files.into_iter().flatten().cloned().collect()
    }
}

/// Reads a password from a one-line file, ignoring a BOM and trailing newlines.
fn read_password(path: &Path) -> Result<String, SourceError> {
    let bytes = read(path).map_err(|error| SourceError::malformed(path, error))?;
    let text = input::text(&bytes).map_err(|error| SourceError::malformed(path, error))?;
    let line = text.trim_end_matches(['\r', '\n']);
    password::check(line).map_err(|error| SourceError::malformed(path, error))?;
    Ok(line.to_owned())
}

fn read(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let limit = htpasswd::MAX_BYTES as u64 + 1;
    std::fs::File::open(path)?
        .take(limit)
        .read_to_end(&mut bytes)?;
    Ok(bytes)
}
