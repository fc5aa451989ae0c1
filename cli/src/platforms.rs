//! The flag `--platform`.

use clap::Args;
use oci::{PlatformError, Platforms};

#[derive(Debug, Args)]
pub(crate) struct PlatformFlag {
    /// Of an index, only this platform, such as linux/amd64. Repeatable.
    #[arg(long = "platform", value_name = "OS/ARCH", value_delimiter = ',', value_parser = platform)]
    pub(crate) platforms: Vec<String>,
}

fn platform(text: &str) -> Result<String, PlatformError> {
    Ok(Platforms::parse(&[text.to_owned()])?.to_strings().concat())
}
