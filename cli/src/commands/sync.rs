//! Implements `clusterctl sync`, which manages the rules that copy images from or to other registries.

use std::time::{Duration, Instant};

use clap::{ArgGroup, Args, Subcommand};
use proto::admin::{AddSyncRequest, ListRemotesRequest, RemoteName, SyncStatus};
use proto::calls;
use proto::resource::{SyncRule, SyncRun};
use serde_json::json;

use super::access::change;
use super::remote::Connection;
use crate::client::{self, CommandError, Endpoints, request};
use crate::output::{self, Format};
use crate::platforms::PlatformFlag;
use crate::values;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long `sync run` keeps polling while its status requests fail, for example during a leader election.
const OUTAGE_LONGEST: Duration = Duration::from_secs(60);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Add a rule that copies images from or to another registry, with their signatures and other referrers.
    Add(Box<Add>),
    /// Run a rule now and wait for it. Exits with 1 if an image could not be copied, or a tag is in conflict.
    Run {
        /// Rule name.
        name: String,
        /// Do not wait for the run to finish.
        #[arg(long)]
        no_wait: bool,
    },
    /// Compare source and destination, with all manifests, referrers and blobs. Exits with 1 if they differ, or if a
    /// pattern of the rule matches nothing.
    ///
    /// Nothing is copied. Tags that exist only at the destination are ignored, unless the rule would prune them.
    Verify {
        /// Rule name.
        name: String,
    },
    /// Show rules with their progress and last run.
    #[command(alias = "list")]
    Status {
        /// Show only this rule, and list its failures.
        name: Option<String>,
    },
    /// Remove a rule. The images that it copied are kept.
    Remove {
        /// Rule name.
        name: String,
    },
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("direction").required(true).args(["from", "to"])))]
pub(crate) struct Add {
    /// Rule name.
    name: String,
    /// Pull from this registry. The rule runs only on `sync run`, unless you add --every or --follow.
    #[arg(long, value_name = "URL")]
    from: Option<String>,
    /// Push to this registry: first the existing images, and then each change.
    #[arg(long, value_name = "URL")]
    to: Option<String>,
    /// Repositories at the source, such as 'team/*'. A wildcard works only if the source supports the catalog API.
    #[arg(
        long = "repos",
        value_name = "PATTERN",
        value_delimiter = ',',
        required_unless_present = "replace"
    )]
    repositories: Vec<String>,
    /// Only these tags, such as 'v*'.
    #[arg(long, value_name = "PATTERN", value_delimiter = ',')]
    tags: Vec<String>,
    #[command(flatten)]
    only: PlatformFlag,
    /// Remove this prefix from the source's repository names.
    #[arg(long, value_name = "PATH")]
    strip_prefix: Option<String>,
    /// Add this prefix to the repository names at the destination.
    #[arg(long, value_name = "PATH")]
    prefix: Option<String>,
    /// Run the rule now, and repeat it after this interval, counted from the previous run.
    #[arg(long, value_name = "DURATION", value_parser = values::duration_ms)]
    every: Option<u64>,
    /// With --to: push only on `sync run` or with --every, not after each change.
    #[arg(long, conflicts_with = "from")]
    no_events: bool,
    /// With --from: pull the existing images, and then each change. The source must be an Argosy registry.
    #[arg(long, conflicts_with = "to")]
    follow: bool,
    /// With --from: when the source deletes a tag or image that this rule copied, delete the copy too. It can be
    /// restored for a limited time.
    #[arg(long, conflicts_with = "to")]
    prune: bool,
    /// Limit the rule's total blob transfer rate, in bytes per second, such as 5MB.
    #[arg(long, value_name = "SIZE", value_parser = input::bytes_per_second)]
    max_rate: Option<u64>,
    /// Never move a tag that already exists at the destination, not even one that this rule has set.
    #[arg(long)]
    no_overwrite: bool,
    /// Also overwrite tags that somebody has changed at the destination. By default, such a tag is left alone and
    /// reported as a conflict.
    #[arg(long, conflicts_with = "no_overwrite")]
    overwrite: bool,
    /// With --to: also push repositories that a placement rule confines to some regions.
    #[arg(long, conflicts_with = "from")]
    ignore_residency: bool,
    /// Change an existing rule. It keeps the options that you omit.
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(
    endpoints: &Endpoints,
    format: Format,
    command: Command,
) -> Result<(), CommandError> {
    match command {
        Command::Add(add) => add_rule(endpoints, format, *add).await?,
        Command::Run { name, no_wait } => {
            let run = client::remotes(endpoints)
                .await?
                .run_sync(request(RemoteName { name: name.clone() }))
                .await?
                .into_inner()
                .run;
            match format {
                _ if !no_wait => return wait(endpoints, format, &name, run).await,
                Format::Json => println!("{:#}", json!({ "run": run })),
                Format::Table => println!("requested a run of {name}"),
            }
        }
        Command::Verify { name } => verify(endpoints, format, name).await?,
        Command::Status { name } => {
            let rules = statuses(endpoints, name.as_deref()).await?;
            output::list(
                format,
                &rules,
                [
                    "NAME",
                    "DIRECTION",
                    "REPOSITORIES",
                    "TRIGGER",
                    "STATE",
                    "LAST RUN",
                ],
                row,
                |one| json!(one),
            );
            if name.is_some() && format == Format::Table {
                for progress in rules.iter().flat_map(|rule| &rule.progress) {
                    progress
                        .last
                        .iter()
                        .for_each(|run| print_failures("failed", run));
                    progress
                        .event_failures
                        .iter()
                        .for_each(|failure| println!("failed: {}", output::printable(failure)));
                    warn_of_conflicts(&progress.conflicts);
                }
            }
        }
        Command::Remove { name } => {
            let done = format!("removed sync {name}");
            change(
                endpoints,
                format,
                calls::remotes::REMOVE_SYNC,
                request(RemoteName { name }),
                &done,
            )
            .await?;
        }
    }
    Ok(())
}

async fn add_rule(endpoints: &Endpoints, format: Format, add: Add) -> Result<(), CommandError> {
    // A node of version 0.6.0 would store the rule but silently drop these options.
    if (add.overwrite || add.ignore_residency) && client::feature_level(endpoints).await? < 8 {
        return Err(CommandError::Refused(
            "--overwrite and --ignore-residency need feature level 8; upgrade every node, and \
             finalize the upgrade if it is held"
                .to_owned(),
        ));
    }
    let rule = SyncRule {
        is_push: add.to.is_some(),
        on_events: add.follow || (add.to.is_some() && !add.no_events),
        prune: add.prune,
        max_bytes_per_second: add.max_rate.unwrap_or(0),
        endpoint: Some(
            add.connection
                .endpoint(add.from.or(add.to).unwrap_or_default())?,
        ),
        repositories: add.repositories,
        tags: add.tags,
        platforms: add.only.platforms,
        strip_prefix: add.strip_prefix.unwrap_or_default(),
        add_prefix: add.prefix.unwrap_or_default(),
        interval_ms: add.every.unwrap_or(0),
        no_overwrite: add.no_overwrite,
        overwrites: add.overwrite,
        ignores_residency: add.ignore_residency,
    };
    let next = if add.replace {
        "see `clusterctl sync status"
    } else if rule.on_events || rule.interval_ms > 0 {
        "the rule is running; see `clusterctl sync status"
    } else {
        "start the rule with `clusterctl sync run"
    };
    let verb = if add.replace { "saved" } else { "added" };
    let done = format!("{verb} sync {0}; {next} {0}`", add.name);
    let (password, proxy) = (add.connection.password()?, add.connection.proxy);
    let add = AddSyncRequest {
        name: add.name,
        rule: Some(rule),
        password,
        proxy,
        replace: add.replace,
    };
    change(
        endpoints,
        format,
        calls::remotes::ADD_SYNC,
        request(add),
        &done,
    )
    .await?;
    Ok(())
}

async fn statuses(
    endpoints: &Endpoints,
    name: Option<&str>,
) -> Result<Vec<SyncStatus>, CommandError> {
    let mut remotes = client::remotes(endpoints).await?;
    let mut rules = remotes
        .list_syncs(request(ListRemotesRequest {}))
        .await?
        .into_inner()
        .rules;
    rules.retain(|rule| name.is_none_or(|name| rule.name == name.to_lowercase()));
    match name {
        Some(name) if rules.is_empty() => Err(CommandError::Refused(format!(
            "the sync {name} does not exist"
        ))),
        _ => Ok(rules),
    }
}

async fn wait(
    endpoints: &Endpoints,
    format: Format,
    name: &str,
    run: u64,
) -> Result<(), CommandError> {
    let (mut answered, mut reported) = (Instant::now(), String::new());
    let last = loop {
        match statuses(endpoints, None).await {
            Ok(rules) => {
                let progress = rules
                    .into_iter()
                    .find(|rule| rule.name == name.to_lowercase())
                    .and_then(|rule| rule.progress);
                let progress = progress
                    .ok_or_else(|| CommandError::Refused(format!("the sync {name} was removed, or paused because its source was restored or replaced; see `sync status`")))?;
                if progress.finished >= run {
                    warn_of_conflicts(&progress.conflicts);
                    break progress.last.unwrap_or_default();
                } else if !progress.error.is_empty() && progress.error != reported {
                    eprintln!(
                        "clusterctl: warning: {}; the cluster keeps trying",
                        output::printable(&progress.error)
                    );
                }
                (answered, reported) = (Instant::now(), progress.error);
            }
            Err(error) if answered.elapsed() > OUTAGE_LONGEST => return Err(error),
            Err(_) => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    match format {
        Format::Json => println!("{:#}", json!(last)),
        Format::Table => {
            println!("{}", counts(&last));
            print_failures("failed", &last);
        }
    }
    match (last.failed_tags, last.conflicting_tags) {
        (0, 0) => Ok(()),
        (0, conflicts) => Err(CommandError::Refused(format!(
            "the run is incomplete, because of tags in conflict ({conflicts}); push the right image to the side that lacks it"
        ))),
        (failed, _) => Err(CommandError::Refused(format!(
            "the run is incomplete: {failed} failed"
        ))),
    }
}

fn counts(run: &SyncRun) -> String {
    let others = [
        (run.pruned_tags, "pruned"),
        (run.conflicting_tags, "in conflict"),
    ]
    .into_iter();
    let others = String::from_iter(
        others
            .filter(|(count, _)| *count > 0)
            .map(|(count, what)| format!(", {count} {what}")),
    );
    format!(
        "tags: {} copied ({}), {} unchanged, {} failed{others}",
        run.copied_tags,
        output::size(run.copied_bytes),
        run.unchanged_tags,
        run.failed_tags
    )
}

fn warn_of_conflicts(conflicts: &[proto::resource::SyncConflict]) {
    for conflict in conflicts.iter().filter(|conflict| !conflict.is_settled) {
        let warning = format!(
            "{}:{} is not copied, because somebody has changed the tag at the destination: it is {} at the source \
             and {} at the destination. Push the right image under that tag, so that both have it",
            conflict.repository, conflict.tag, conflict.source_digest, conflict.destination_digest
        );
        output::remark("warning", &warning);
    }
}

fn print_failures(label: &str, run: &SyncRun) {
    for failure in &run.failures {
        println!("{label}: {}", output::printable(failure));
    }
    let unnamed = run.failed_tags.saturating_sub(run.failures.len() as u64);
    if unnamed > 0 {
        println!("{label}: {unnamed} more, which are listed in the node's log");
    }
    for warning in &run.warnings {
        eprintln!("clusterctl: warning: {}", output::printable(warning));
    }
}

async fn verify(endpoints: &Endpoints, format: Format, name: String) -> Result<(), CommandError> {
    // This request has no deadline, because the node has to read every manifest.
    let run = client::remotes(endpoints)
        .await?
        .verify_sync(RemoteName { name })
        .await?
        .into_inner();
    let (equal, different) = (run.unchanged_tags, run.failed_tags);
    if format == Format::Json {
        let result = json!({ "equal_tags": equal, "different_tags": different, "differences": run.failures, "warnings": run.warnings });
        println!("{result:#}");
    } else {
        println!("tags: {equal} equal, {different} different");
        print_failures("differs", &run);
    }
    match different {
        0 => Ok(()),
        _ => Err(CommandError::Refused(
            "source and destination differ".to_owned(),
        )),
    }
}

fn row(one: &SyncStatus) -> [String; 6] {
    let (rule, progress) = (
        one.rule.clone().unwrap_or_default(),
        one.progress.clone().unwrap_or_default(),
    );
    let triggers = [
        rule.on_events.then(|| "events".to_owned()),
        (rule.interval_ms > 0).then(|| format!("every {}", output::duration(rule.interval_ms))),
    ];
    [
        one.name.clone(),
        format!(
            "{} {}{}{}",
            if rule.is_push { "to" } else { "from" },
            rule.endpoint.unwrap_or_default().url,
            if rule.prune { ", pruning" } else { "" },
            match rule.max_bytes_per_second {
                0 => String::new(),
                rate => format!(", up to {}/s", output::size(rate)),
            }
        ),
        if rule.platforms.is_empty() {
            rule.repositories.join(",")
        } else {
            format!(
                "{} for {}",
                rule.repositories.join(","),
                rule.platforms.join(",")
            )
        },
        triggers
            .into_iter()
            .flatten()
            .reduce(|all, one| format!("{all}, {one}"))
            .unwrap_or_else(|| "manual".to_owned()),
        match &progress.current {
            _ if one.progress.is_none() => {
                "paused: this cluster or the source was restored or recovered. Resume the rule \
                 with `sync run`"
                    .to_owned()
            }
            _ if !progress.error.is_empty() => format!("failing: {}", progress.error),
            Some(run) => format!("at {}; {}", run.repository, counts(run)),
            None if progress.requested > progress.finished => "starting".to_owned(),
            None if !progress.event_repository.is_empty() => {
                format!("copying {}", progress.event_repository)
            }
            None if !progress.event_failures.is_empty() => {
                format!("failing: {}", progress.event_failures[0])
            }
            None => "idle".to_owned(),
        },
        progress.last.map_or_else(
            || "-".to_owned(),
            |run| format!("{}; {}", output::moment(run.finished_unix_ms), counts(&run)),
        ),
    ]
}
