//! Loads the login sources that are set in a node's configuration. They are reloaded when their files change.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::error::{AccessError, SourceError};
use crate::htpasswd::{self, Htpasswd};
use crate::ldap::Ldap;
use crate::oidc::Oidc;
use crate::options::{AccessOptions, SsoOptions};
use crate::password;
use crate::throttle::Limiter;
use crate::token_server::TokenServer;

/// The options together with what was loaded for them, so that a password never meets the URL of other options.
pub(crate) struct Sources {
    pub(crate) options: Arc<AccessOptions>,
    /// A random number that changes on every reload. If a login was cached while this number had a different value, the
    /// login is checked again.
    pub(crate) generation: u64,
    pub(crate) admin_password: Option<String>,
    pub(crate) htpasswd: Option<Arc<Htpasswd>>,
    pub(crate) ldap: Option<Ldap>,
    pub(crate) oidc: Oidc,
    pub(crate) client_secret: Option<String>,
    pub(crate) token_server: Option<TokenServer>,
    pub(crate) requests: Option<Arc<Limiter<String>>>,
}

impl Sources {
    /// Reads the files of all configured login sources, using blocking I/O.
    pub(crate) fn load(options: Arc<AccessOptions>) -> Result<Sources, SourceError> {
        let load_htpasswd = |path: &Path| {
            let bytes = read(path).map_err(|error| SourceError::malformed(path, error))?;
            let file =
                Htpasswd::parse(&bytes).map_err(|error| SourceError::malformed(path, error))?;
            for warning in &file.warnings {
                tracing::warn!("{}: {warning}", path.display());
            }
            Ok::<_, SourceError>(Arc::new(file))
        };
        let admin_password = options.admin_password_file.as_deref();
        let htpasswd = options.htpasswd_file.as_deref();
        Ok(Sources {
            admin_password: (admin_password.map(|path| options.password(path))).transpose()?,
            htpasswd: htpasswd.map(load_htpasswd).transpose()?,
            ..Sources::of_cluster(options)?
        })
    }

    /// Loads the login sources that cluster keys describe, and leaves out those of this node alone.
    pub(crate) fn of_cluster(options: Arc<AccessOptions>) -> Result<Sources, SourceError> {
        let (files, rate) = (&options.contents, options.requests_per_second);
        let ldap = options.ldap.as_ref().map(|ldap| Ldap::new(ldap, files));
        let roots = (options.oidc_ca_file.as_ref()).map(|path| files.certificates(path));
        let secret = (options.client_secret_file()).map(|path| options.password(path));
        let server = (options.token_server.as_ref()).map(|one| TokenServer::new(one, files));
        Ok(Sources {
            generation: rand::random(),
            admin_password: None,
            htpasswd: None,
            ldap: ldap.transpose()?,
            oidc: Oidc::new(roots.transpose()?.unwrap_or_default()),
            client_secret: secret.transpose()?,
            token_server: server.transpose()?,
            requests: (rate > 0).then(|| {
                Arc::new(Limiter::new(
                    Duration::from_secs(1) / rate,
                    rate.saturating_mul(2),
                ))
            }),
            options,
        })
    }

    pub(crate) fn sso(&self) -> Result<&SsoOptions, AccessError> {
        let sso = self.options.sso.as_ref();
        sso.ok_or_else(|| AccessError::bad("single sign-on is not configured on this node"))
    }
}

impl AccessOptions {
    /// Checks that the files of the login sources can be loaded, as they would be at startup.
    pub fn check_files(&self) -> Result<(), SourceError> {
        Sources::load(Arc::new(self.clone())).map(drop)
    }

    /// Like [`AccessOptions::check_files`], but only for the files that the cluster shares.
    pub fn check_shared_files(&self) -> Result<(), SourceError> {
        Sources::of_cluster(Arc::new(self.clone())).map(drop)
    }

    /// Reads a password from a one-line file, ignoring a BOM and trailing newlines.
    fn password(&self, path: &Path) -> Result<String, SourceError> {
        let bytes = self.contents.read(path)?;
        let text = input::text(&bytes).map_err(|error| SourceError::malformed(path, error))?;
        let line = text.trim_end_matches(['\r', '\n']);
        password::check(line).map_err(|error| SourceError::malformed(path, error))?;
        Ok(line.to_owned())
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

fn read(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let limit = htpasswd::MAX_BYTES as u64 + 1;
    std::fs::File::open(path)?
        .take(limit)
        .read_to_end(&mut bytes)?;
    Ok(bytes)
}
