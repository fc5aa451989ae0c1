//! `clusterctl tag diff`.

use clap::Args;
use proto::admin::{
    CompareImagesRequest, ComparedLabel, ComparedLayer, ImageComparison, ShownFinding,
};
use serde_json::json;

use crate::client::{self, CommandError, Endpoints, request};
use crate::output::{self, Format};

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// The first image, as REPOSITORY:TAG or REPOSITORY@DIGEST.
    source: String,
    /// The second image. If you give only a tag, the first image's repository is used.
    target: String,
    /// The platform to compare if an image is an index. The default is linux/amd64, or else the first that both have.
    #[arg(long)]
    platform: Option<String>,
}

pub(super) async fn run(
    endpoints: &Endpoints,
    format: Format,
    arguments: Arguments,
) -> Result<(), CommandError> {
    let wanted = request(CompareImagesRequest {
        from: arguments.source,
        to: arguments.target,
        platform: arguments.platform.unwrap_or_default(),
        host: endpoints.registry_host().to_owned(),
    });
    let diff = client::images(endpoints)
        .await?
        .compare(wanted)
        .await?
        .into_inner();
    match format {
        Format::Json => println!("{:#}", json!(diff)),
        Format::Table => print(&diff),
    }
    output::notes(&diff.notes);
    Ok(())
}

fn print(diff: &ImageComparison) {
    let [from, to] = [&diff.from, &diff.to].map(|image| image.clone().unwrap_or_default());
    for (label, image) in [("from:", &from), ("to:", &to)] {
        let line = format!(
            "{label:<6}{}@{} {} {}",
            image.repository,
            image.digest,
            output::size(image.size_bytes),
            image.platform
        );
        println!("{}", output::printable(line.trim_end()));
    }
    if from.digest == to.digest {
        return println!("both names point to the same image");
    }
    println!(
        "size: {}\n",
        output::growth(to.size_bytes.checked_signed_diff(from.size_bytes))
    );
    let largest = diff
        .layers
        .iter()
        .map(|layer| layer.size_bytes)
        .max()
        .unwrap_or(0);
    let layer = |one: &ComparedLayer| {
        let digits = one.digest.split_once(':').unwrap_or_default().1;
        [
            one.change.clone(),
            format!("{digits:.12}"),
            output::size(one.size_bytes),
            output::bar(one.size_bytes, largest),
            format!("{:.100}", one.description),
        ]
    };
    output::rows(
        ["LAYER", "DIGEST", "SIZE", "", "CONTENT"],
        diff.layers.iter().map(layer),
    );
    let tables = [("LABEL", &diff.labels), ("SETTING", &diff.settings)];
    for (title, changed) in tables.into_iter().filter(|(_, all)| !all.is_empty()) {
        let value = |value: &Option<String>| value.clone().unwrap_or_else(|| "(absent)".to_owned());
        let label = |one: &ComparedLabel| [one.key.clone(), value(&one.from), value(&one.to)];
        println!();
        output::rows([title, "FROM", "TO"], changed.iter().map(label));
    }
    let finding = |change: &str, one: &ShownFinding| {
        [
            change.to_owned(),
            one.id.clone(),
            one.severity.clone(),
            one.package.clone(),
            one.installed.clone(),
        ]
    };
    let added = diff.added_findings.iter().map(|one| finding("added", one));
    let findings =
        Vec::from_iter(added.chain(diff.fixed_findings.iter().map(|one| finding("fixed", one))));
    if !findings.is_empty() {
        println!();
        output::rows(
            ["FINDING", "ID", "SEVERITY", "PACKAGE", "VERSION"],
            findings.into_iter(),
        );
    } else if diff.has_findings {
        println!("\nno finding was added or fixed");
    }
}
