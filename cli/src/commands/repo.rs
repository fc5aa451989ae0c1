//! `clusterctl repo`.

use clap::Subcommand;
use input::counted;
use proto::admin::{
    DeleteRepositoryReply, ListRepositoriesRequest, Repository, RepositoryRequest,
    SetDescriptionRequest,
};
use proto::calls;
use serde_json::json;

use crate::client::{self, CommandError, Endpoints, request};
use crate::deletion::Deletion;
use crate::output::{self, Format};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List repositories with their sizes. UNIQUE is the part that no other repository shares.
    List {
        /// Only names that contain this text, or that match a pattern such as 'shop/*'.
        search: Option<String>,
        /// Include empty repositories that garbage collection has not removed yet.
        #[arg(long)]
        all: bool,
    },
    /// Show the contents and size of a repository.
    Show {
        /// Repository name.
        repository: String,
    },
    /// Set the description that the UI shows.
    Describe {
        /// Repository name.
        repository: String,
        /// One line of text. Pass '' to remove the description.
        description: String,
    },
    /// Delete every tag and manifest of a repository. They can be restored for a limited time, which `gc status` shows.
    /// Safe to retry.
    Delete {
        /// Repository name.
        repository: String,
    },
}

pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    command: Command,
) -> Result<(), CommandError> {
    let mut content = client::content(endpoints).await?;
    match command {
        Command::List { search, all } => {
            list(endpoints, format, search, all).await?;
        }
        Command::Describe {
            repository: name,
            description,
        } => {
            let wanted = request(SetDescriptionRequest { name, description });
            let change = content.set_description(wanted).await?;
            super::access::report(format, change, "saved the description");
        }
        Command::Show { repository: name } => {
            show(
                format,
                &content
                    .get_repository(request(RepositoryRequest { name }))
                    .await?
                    .into_inner(),
            );
        }
        Command::Delete { repository: name } => {
            let wanted = RepositoryRequest { name };
            let deletion = Deletion {
                call: calls::content::DELETE_REPOSITORY,
                repository: &wanted.name,
                is_confirmed: false,
                lists_effects: false,
            };
            let deleted: DeleteRepositoryReply =
                deletion.submit(endpoints, format, &wanted).await?;
            match format {
                Format::Json => println!("{:#}", json!(deleted)),
                Format::Table => println!(
                    "deleted {} of {}; garbage collection frees the space once the manifests can \
                     no longer be restored",
                    counted(deleted.deleted_manifests, "manifest"),
                    wanted.name
                ),
            }
        }
    }
    Ok(())
}

async fn list(
    endpoints: &Endpoints,
    format: Format,
    search: Option<String>,
    all: bool,
) -> Result<(), CommandError> {
    let mut content = client::content(endpoints).await?;
    let mut wanted = ListRepositoriesRequest {
        search: search.unwrap_or_default(),
        after: None,
        all,
    };
    let mut repositories = Vec::new();
    loop {
        let page = content
            .list_repositories(request(wanted.clone()))
            .await?
            .into_inner();
        page.notes
            .iter()
            .for_each(|note| output::remark("note", note));
        repositories.extend(page.repositories);
        let Some(next) = page.next else { break };
        wanted.after = Some(next);
    }
    let columns = [
        "NAME",
        "TAGS",
        "MANIFESTS",
        "SIZE",
        "UNIQUE",
        "LAST PUSH (UTC)",
    ];
    output::list(format, &repositories, columns, row, |one| json!(one));
    Ok(())
}

fn row(one: &Repository) -> [String; 6] {
    [
        one.name.clone(),
        one.tags.to_string(),
        one.manifests.to_string(),
        output::size(one.total_bytes),
        output::size(one.unique_bytes),
        one.pushed_unix_ms.map_or("-".to_owned(), output::moment),
    ]
}

fn show(format: Format, one: &Repository) {
    if format == Format::Json {
        return println!("{:#}", json!(one));
    }
    let [name, tags, manifests, size, unique, pushed] = row(one);
    println!("name:       {name}\ntags:       {tags}");
    println!(
        "manifests:  {manifests}, and {} deleted that can be restored",
        one.deleted_manifests
    );
    if one.untagged > 0 {
        println!("untagged:   {}", one.untagged);
    }
    println!(
        "blobs:      {}\nsize:       {size}\nunique:     {unique}\nlast push:  {pushed}",
        one.blobs
    );
    if !one.description.is_empty() {
        println!("about:      {}", output::printable(&one.description));
    }
}
