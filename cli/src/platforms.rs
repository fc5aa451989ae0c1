//! The flag `--platform`.

use clap::Args;
use oci::{PlatformError, Platforms};

#[derive(Debug, Args)]
pub(crate) struct PlatformFlag {
    /// Include only this platform of a multi-platform image, such as linux/amd64. May be repeated.
    #[arg(long = "platform", value_name = "OS/ARCH", value_delimiter = ',', value_parser = platform)]
    pub(crate) platforms: Vec<String>,
}

fn platform(text: &str) -> Result<String, PlatformError> {
    Ok(Platforms::parse(&[text.to_owned()])?.to_strings().concat())
}
