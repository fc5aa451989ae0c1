//! Reads the files of the login sources, from the disk or from the cluster's settings.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use rustls::pki_types::CertificateDer;
use trust::{TrustError, pem};

/// Texts that take the place of files, by the path under which the options name them.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct FileContents(pub BTreeMap<PathBuf, String>);

/// Shows only the paths, because the texts include passwords.
impl std::fmt::Debug for FileContents {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

impl FileContents {
    pub(crate) fn read(&self, path: &Path) -> Result<Vec<u8>, TrustError> {
        let known = self.0.get(path);
        known.map_or_else(|| pem::read(path), |text| Ok(text.clone().into_bytes()))
    }

    pub(crate) fn certificates(
        &self,
        path: &Path,
    ) -> Result<Vec<CertificateDer<'static>>, TrustError> {
        pem::certificates(&self.read(path)?).map_err(|error| error.in_file(path))
    }
}
