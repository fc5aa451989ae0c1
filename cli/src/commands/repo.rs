//! `clusterctl repo`.

use std::path::PathBuf;

use clap::Subcommand;
use input::counted;
use proto::admin::{
    ActivityRequest, DeleteRepositoryReply, ListRepositoriesRequest, Repository, RepositoryRequest,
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
    /// Print or set a repository's README, or print the README of a Helm chart or a model.
    Readme {
        /// Repository name. For a chart or a model, give REPOSITORY:TAG.
        repository: String,
        /// Set the repository's README to this Markdown file, or to standard input with -. An empty file removes it.
        #[arg(short, long, value_name = "FILE")]
        file: Option<PathBuf>,
        /// Print a chart's values.yaml instead of its README.
        #[arg(long, conflicts_with = "file")]
        values: bool,
    },
    /// Show a repository's pulls and pushes on each day.
    Activity {
        /// Repository name.
        repository: String,
        /// The number of days to show, ending today.
        #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..=400))]
        days: u32,
    },
    /// Delete every tag and manifest of a repository. `release rewind` can restore them for a limited time, which
    /// `gc status` shows. Safe to retry.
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
        Command::Readme {
            repository,
            file: Some(file),
            ..
        } => super::readme::set(endpoints, format, repository, &file).await?,
        Command::Readme {
            repository, values, ..
        } => super::readme::print(endpoints, format, &repository, values).await?,
        Command::Activity { repository, days } => {
            activity(endpoints, format, ActivityRequest { repository, days }).await?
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
            delete(endpoints, format, RepositoryRequest { name }).await?
        }
    }
    Ok(())
}

async fn delete(
    endpoints: &Endpoints,
    format: Format,
    wanted: RepositoryRequest,
) -> Result<(), CommandError> {
    let name = &wanted.name;
    let deletion = Deletion {
        call: calls::content::DELETE_REPOSITORY,
        repository: name,
        is_confirmed: false,
        lists_effects: false,
    };
    let deleted: DeleteRepositoryReply = deletion.submit(endpoints, format, &wanted).await?;
    match format {
        Format::Json => println!("{:#}", json!(deleted)),
        Format::Table => println!(
            "deleted {} of {name}; garbage collection frees the space once the manifests can no longer be \
             restored. Until then, `clusterctl release rewind {name} --to TIME` brings them back",
            counted(deleted.deleted_manifests, "manifest")
        ),
    }
    Ok(())
}

async fn activity(
    endpoints: &Endpoints,
    format: Format,
    wanted: ActivityRequest,
) -> Result<(), CommandError> {
    let activity = client::content(endpoints)
        .await?
        .get_activity(request(wanted))
        .await?
        .into_inner();
    output::notes(&activity.notes);
    if format == Format::Json {
        println!("{:#}", json!(activity));
        return Ok(());
    }
    let most = activity
        .pulls
        .iter()
        .map(|day| day.value)
        .max()
        .unwrap_or(0);
    let days = activity.pulls.iter().zip(&activity.pushes);
    output::rows(
        ["DAY (UTC)", "PUSHES", "PULLS", ""],
        days.map(|(pulls, pushes)| {
            [
                pulls.date.clone(),
                pushes.value.to_string(),
                pulls.value.to_string(),
                output::bar(pulls.value, most),
            ]
        }),
    );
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
        output::notes(&page.notes);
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
    if !one.pushed_by.is_empty() {
        println!("pushed by:  {}", output::printable(&one.pushed_by));
    }
    for quota in &one.quotas {
        println!("quota:      {}", output::quota(quota));
    }
    if !one.description.is_empty() {
        println!("about:      {}", output::printable(&one.description));
    }
}
