//! Implements `clusterctl config`, which shows and changes the settings of the whole cluster.

use std::collections::HashMap;
use std::path::Path;

use clap::Subcommand;
use proto::admin::settings_client::SettingsClient;
use proto::admin::{ChangeSettingsRequest, ListSettingsRequest, ListedSetting};
use proto::calls::settings::CHANGE;
use serde_json::json;
use trust::pem::FILE_MAX_BYTES;

use super::access::change;
use crate::client::{CommandError, Endpoints, request};
use crate::output::{self, Format};
use crate::small_files::read_input;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the cluster's settings, with each value's origin and the nodes that differ. Secrets are not shown.
    List {
        /// Show only this key or section, such as gc.
        #[arg(value_name = "KEY")]
        key: Option<String>,
    },
    /// Change settings on every node, without a restart. Login sources, gc, repair and registry.deletes_enabled need an
    /// operator.
    Set {
        /// The settings, which change in one step. A key that ends in _file names a file on this machine, or - for
        /// standard input, and the cluster stores the file's content.
        #[arg(required = true, value_name = "KEY=VALUE")]
        settings: Vec<String>,
    },
    /// Return settings to their defaults, unless a node's configuration gives them. Login sources, backup, gc, repair
    /// and registry.deletes_enabled need an operator.
    Unset {
        /// The keys, or whole sections such as oidc.
        #[arg(required = true, value_name = "KEY")]
        keys: Vec<String>,
    },
}

pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    command: Command,
) -> Result<(), CommandError> {
    let mut wanted = ChangeSettingsRequest::default();
    let (verb, mut keys) = match command {
        Command::List { key } => return list(endpoints, format, key).await,
        Command::Set { settings } => {
            wanted.set = values(&settings)?;
            ("set", Vec::from_iter(wanted.set.keys().cloned()))
        }
        Command::Unset { keys } => {
            wanted.unset.clone_from(&keys);
            ("unset", keys)
        }
    };
    keys.sort();
    let done = format!("{verb} {}", keys.join(", "));
    change(endpoints, format, CHANGE, request(wanted), &done).await
}

/// Parses `KEY=VALUE` arguments, or one `KEY VALUE`, and reads the files that they name.
fn values(arguments: &[String]) -> Result<HashMap<String, String>, CommandError> {
    let pairs = match arguments {
        [key, value] if !key.contains('=') => Some(vec![(key.as_str(), value.as_str())]),
        _ => arguments.iter().map(|one| one.split_once('=')).collect(),
    };
    let usage = |text: String| CommandError::Usage(text);
    let mut values = HashMap::new();
    for (key, value) in pairs.ok_or_else(|| usage("write each setting as KEY=VALUE".to_owned()))? {
        let key = key.trim().to_lowercase();
        let value = if key.ends_with("_file") && !value.is_empty() {
            input::lossy_text(&read_input(Path::new(value), FILE_MAX_BYTES)?).into_owned()
        } else {
            value.to_owned()
        };
        if values.insert(key.clone(), value).is_some() {
            return Err(usage(format!("{} is given twice", output::printable(&key))));
        }
    }
    Ok(values)
}

async fn list(
    endpoints: &Endpoints,
    format: Format,
    key: Option<String>,
) -> Result<(), CommandError> {
    let mut client = SettingsClient::new(endpoints.connection().await?);
    let listed = client.list(request(ListSettingsRequest {})).await?;
    let mut settings = listed.into_inner().settings;
    if let Some(key) = key.map(|key| key.trim().to_lowercase()) {
        settings.retain(|one| one.key == key || one.key.starts_with(&format!("{key}.")));
        if settings.is_empty() {
            let key = output::printable(&key);
            return Err(CommandError::Usage(format!(
                "{key} is not a setting of the cluster; `argosy config show` shows those of one node"
            )));
        }
    }
    let row = |one: &ListedSetting| {
        let others = one.differing.iter();
        let others = Vec::from_iter(others.map(|one| format!("node {}: {}", one.node, one.value)));
        [&one.key, &one.value, &one.origin, &others.join("; ")].map(String::clone)
    };
    let header = ["KEY", "VALUE", "ORIGIN", "DIFFERS ON"];
    output::list(format, &settings, header, row, |one| json!(one));
    Ok(())
}
