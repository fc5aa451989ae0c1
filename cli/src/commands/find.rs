//! `clusterctl find`.

use clap::{Args, ValueEnum};
use proto::admin::{FindImagesRequest, FoundImage};
use serde_json::json;

use crate::client::{self, CommandError, Endpoints};
use crate::output::{self, Format};

/// The order of the tags of a repository.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum TagOrder {
    Name,
    #[value(alias = "semver")]
    Version,
}

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// The text to search for: part of a repository name or tag, REPOSITORY:TAG, at least 12 digits of a digest, or at
    /// least 7 digits of a source commit. Names and tags may contain *. The digest of a platform manifest or layer
    /// finds the images that use it.
    text: String,
    /// The order of each repository's tags. With version, the highest version comes first.
    #[arg(long, value_enum, value_name = "ORDER", default_value_t = TagOrder::Name)]
    sort: TagOrder,
    /// Maximum number of images to list.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    limit: u32,
}

pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    arguments: Arguments,
) -> Result<(), CommandError> {
    let (mut content, mut images) = (client::content(endpoints).await?, Vec::new());
    let mut wanted = FindImagesRequest {
        text: arguments.text,
        after: None,
        limit: arguments.limit + 1,
        by_version: arguments.sort == TagOrder::Version,
        host: endpoints.registry_host().to_owned(),
        omits_names: false,
    };
    loop {
        let page = content
            .find_images(client::request(wanted.clone()))
            .await?
            .into_inner();
        output::notes(&page.notes);
        if !page.suggestion.is_empty() {
            output::remark("note", &format!("you may mean {}", page.suggestion));
        }
        images.extend(page.images);
        wanted.after = page.next;
        if wanted.after.is_none() || images.len() > arguments.limit as usize {
            break;
        }
    }
    output::cut(&mut images, arguments.limit as usize, "image");
    let columns = [
        "REPOSITORY",
        "TAG",
        "MATCHED BY",
        "PUSHED (UTC)",
        "DIGEST",
        "PUSHED BY",
    ];
    output::list(format, &images, columns, row, |one| json!(one));
    Ok(())
}

fn row(one: &FoundImage) -> [String; 6] {
    [
        one.repository.clone(),
        output::or_dash(&one.tag),
        one.matched.clone(),
        one.pushed_unix_ms.map_or("-".to_owned(), output::moment),
        one.digest.clone(),
        output::or_dash(&one.pushed_by),
    ]
}
