//! Parses the config blobs of images and Helm charts. These blobs come from clients, so a field of the wrong type is
//! treated as absent.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::Value;
use utoipa::ToSchema;

use super::summary::platform_name;

/// The maximum number of entries that are read from each list or map in a config.
const ITEMS_MAX: usize = 1000;

/// The runtime settings from an image's config blob.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct ImageConfig {
    /// The image's platform, such as `linux/amd64`.
    pub platform: String,
    /// The creation time, exactly as the build tool wrote it.
    pub created: String,
    /// The user that the container runs as (`User`).
    pub user: String,
    /// The container's working directory (`WorkingDir`).
    pub working_dir: String,
    /// The program that the container starts, with its fixed arguments (`Entrypoint`).
    pub entrypoint: Vec<String>,
    /// The default command, or the default arguments of the entrypoint (`Cmd`).
    pub command: Vec<String>,
    /// The environment variables, as `NAME=VALUE` (`Env`).
    pub environment: Vec<String>,
    /// The ports that the container exposes (`ExposedPorts`).
    pub ports: Vec<String>,
    /// The paths of the container's volumes (`Volumes`).
    pub volumes: Vec<String>,
    /// The image's labels (`Labels`).
    pub labels: BTreeMap<String, String>,
}

/// The metadata from a Helm chart's `Chart.yaml`.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Chart {
    /// The chart's name.
    pub name: String,
    /// The chart's version.
    pub version: String,
    /// The version of the application that the chart installs (`appVersion`).
    pub app_version: String,
    /// The chart's description.
    pub description: String,
    /// The range of Kubernetes versions that the chart supports (`kubeVersion`).
    pub kube_version: String,
    /// The URL of the project's home page.
    pub home: String,
    /// The chart's search keywords.
    pub keywords: Vec<String>,
    /// The names of the chart's maintainers.
    pub maintainers: Vec<String>,
    /// The charts that this chart depends on, each as `NAME VERSION`.
    pub dependencies: Vec<String>,
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten().take(ITEMS_MAX)
}

fn entries(value: &Value) -> impl Iterator<Item = (String, String)> {
    value
        .as_object()
        .into_iter()
        .flatten()
        .take(ITEMS_MAX)
        .map(|(key, value)| (key.clone(), text(value)))
}

impl ImageConfig {
    pub(super) fn of(json: &Value) -> ImageConfig {
        let run = &json["config"];
        let texts = |key: &str| items(&run[key]).map(text).collect();
        let keys = |key: &str| entries(&run[key]).map(|(key, _)| key).collect();
        ImageConfig {
            platform: platform_name(
                &text(&json["os"]),
                &text(&json["architecture"]),
                json["variant"].as_str(),
            ),
            created: text(&json["created"]),
            user: text(&run["User"]),
            working_dir: text(&run["WorkingDir"]),
            entrypoint: texts("Entrypoint"),
            command: texts("Cmd"),
            environment: texts("Env"),
            ports: keys("ExposedPorts"),
            volumes: keys("Volumes"),
            labels: entries(&run["Labels"]).collect(),
        }
    }
}

/// Returns the build command that created each layer, from the history in the image's config.
pub(super) fn steps(json: &Value) -> impl Iterator<Item = String> {
    items(&json["history"])
        .filter(|step| step["empty_layer"] != true)
        .map(|step| text(&step["created_by"]))
}

impl Chart {
    pub(super) fn of(json: &Value) -> Chart {
        Chart {
            name: text(&json["name"]),
            version: text(&json["version"]),
            app_version: text(&json["appVersion"]),
            description: text(&json["description"]),
            kube_version: text(&json["kubeVersion"]),
            home: text(&json["home"]),
            keywords: items(&json["keywords"]).map(text).collect(),
            maintainers: items(&json["maintainers"])
                .map(|one| text(&one["name"]))
                .collect(),
            dependencies: items(&json["dependencies"])
                .map(|one| format!("{} {}", text(&one["name"]), text(&one["version"])))
                .collect(),
        }
    }
}
