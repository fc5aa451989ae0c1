//! `clusterctl scan`.

use std::time::Duration;

use clap::Subcommand;
use proto::admin::{AffectedImage, FindVulnerabilityRequest, ImageVerdict, ShownFinding};
use serde_json::json;
use tokio::time::Instant;

use super::{Outcome, connect, image, list, remove, save};
use crate::client::{CommandError, Endpoints, request};
use crate::output::{self, Format};
use crate::values;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Scan the images of these repositories, now and when they are pushed. An existing rule keeps the options that
    /// you omit.
    Set {
        /// Repository pattern, such as 'prod/*'.
        repositories: String,
        /// Scan each image again after this time, such as 6h, or never. By default, images are scanned again daily.
        #[arg(long, value_name = "DURATION")]
        every: Option<String>,
        /// Refuse pulls of images that have a finding of this severity or worse, or that have no scan result yet.
        #[arg(long, value_name = "SEVERITY", value_parser = ["unknown", "low", "medium", "high", "critical"], ignore_case = true)]
        block: Option<String>,
        /// Allow pulls despite this finding until the given date, such as CVE-2026-1234=2027-03-01.
        #[arg(long, value_name = "ID=DATE", value_delimiter = ',')]
        allow: Vec<String>,
        /// Do not refuse pulls because of findings that have no fix yet. They are still shown.
        #[arg(long)]
        ignore_unfixed: bool,
        /// Accounts that may pull images which the rule blocks, such as robot:signer. Name your signers here,
        /// because cosign and notation read an image before they sign it.
        #[arg(long, value_name = "SUBJECT", value_delimiter = ',')]
        exempt: Vec<String>,
    },
    /// List the rules.
    List,
    /// Remove a rule. Existing scan results are kept.
    Remove {
        /// Repository pattern of the rule.
        repositories: String,
    },
    /// Scan an image now and show its findings. Exits with 1 if the scan fails.
    Run {
        /// REPOSITORY:TAG or REPOSITORY@DIGEST.
        image: String,
    },
    /// Wait until a pushed image is scanned, and show its findings. Exits with 1 if pulls of the image are refused.
    /// Needs only the `push` role.
    Wait {
        /// REPOSITORY:TAG or REPOSITORY@DIGEST.
        image: String,
        /// Fail after this time.
        #[arg(long, value_name = "DURATION", default_value = "30m", value_parser = values::wait_ms)]
        timeout: u64,
    },
    /// Show an image's findings, and whether it may be pulled.
    Show {
        /// REPOSITORY:TAG or REPOSITORY@DIGEST.
        image: String,
    },
    /// List the images affected by a given vulnerability, or by any vulnerability in a given package.
    Find {
        /// A vulnerability ID such as CVE-2026-1234, or the name of a package or source package, such as openssl.
        id: String,
    },
    /// Group the findings of all scanned images by vulnerability or by team, worst first.
    Summary(super::findings::Arguments),
}

pub(super) async fn run(endpoints: &Endpoints, format: Format, command: Command) -> Outcome {
    match command {
        Command::Set {
            repositories,
            every,
            block,
            allow,
            ignore_unfixed,
            exempt,
        } => {
            let rule = json!({
                "repositories": repositories, "every": every, "block": block, "allow": allow,
                "ignore_unfixed": ignore_unfixed, "exempt": exempt,
            });
            save(endpoints, format, "scan", rule).await
        }
        Command::List => {
            list(
                endpoints,
                format,
                "scan",
                [
                    "repositories",
                    "every",
                    "block",
                    "allow",
                    "exempt",
                    "by_owner",
                    "ignore_unfixed",
                ],
            )
            .await
        }
        Command::Remove { repositories } => remove(endpoints, format, "scan", repositories).await,
        Command::Run { image } => scan_now(endpoints, format, &image).await,
        Command::Wait { image, timeout } => {
            wait(endpoints, format, &image, Duration::from_millis(timeout)).await
        }
        Command::Show { image: text } => {
            show(
                format,
                &connect(endpoints)
                    .await?
                    .inspect(request(image(&text)?))
                    .await?
                    .into_inner(),
            );
            Ok(())
        }
        Command::Find { id } => find(endpoints, format, id).await,
        Command::Summary(arguments) => super::findings::run(endpoints, format, arguments).await,
    }
}

async fn scan_now(endpoints: &Endpoints, format: Format, text: &str) -> Outcome {
    let (mut client, mut wanted) = (connect(endpoints).await?, image(text)?);
    let mut verdict = client
        .request_scan(request(wanted.clone()))
        .await?
        .into_inner();
    wanted.reference.clone_from(&verdict.digest);
    while verdict.scans.iter().any(|scan| scan.state == "queued") {
        tokio::time::sleep(POLL_INTERVAL).await;
        verdict = client.inspect(request(wanted.clone())).await?.into_inner();
    }
    show(format, &verdict);
    if verdict.scans.iter().any(|scan| !scan.error.is_empty()) {
        return Err(CommandError::Refused("the scan failed".to_owned()));
    }
    Ok(())
}

async fn wait(endpoints: &Endpoints, format: Format, text: &str, timeout: Duration) -> Outcome {
    let (mut client, mut wanted, deadline) = (
        connect(endpoints).await?,
        image(text)?,
        Instant::now() + timeout,
    );
    // After this first request, poll by digest, because another build may move the tag while we wait.
    let mut verdict = client
        .ensure_scan(request(wanted.clone()))
        .await?
        .into_inner();
    wanted.reference.clone_from(&verdict.digest);
    while verdict
        .scans
        .iter()
        .any(|scan| matches!(scan.state.as_str(), "none" | "queued"))
    {
        if Instant::now() >= deadline {
            return Err(CommandError::Refused(format!(
                "timed out waiting for the scan of {text}"
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        let inspect = async || Ok(client.inspect(request(wanted.clone())).await?.into_inner());
        verdict = crate::client::insist(endpoints, deadline, inspect).await?;
    }
    show(format, &verdict);
    if !verdict.refusal.is_empty() {
        return Err(CommandError::Refused(format!(
            "pulls of {text} are refused: {}",
            verdict.refusal
        )));
    } else if verdict.scans.iter().any(|scan| !scan.error.is_empty()) {
        output::remark(
            "warning",
            "the scan failed, but pulls of the image are still allowed",
        );
    }
    Ok(())
}

fn show(format: Format, verdict: &ImageVerdict) {
    if format == Format::Json {
        return println!("{:#}", json!(verdict));
    }
    for scan in &verdict.scans {
        match scan.scanned_unix_ms {
            0 => println!("{}: not scanned", scan.digest),
            at => println!(
                "{}: {}, as of {}",
                scan.digest,
                scan.summary,
                output::moment(at)
            ),
        }
        if scan.database_unix_ms > 0 {
            let age = output::duration(scan.scanned_unix_ms.saturating_sub(scan.database_unix_ms));
            println!(
                "the vulnerability database was built {}, {age} before the scan",
                output::moment(scan.database_unix_ms)
            );
        }
        if scan.state == "queued" {
            println!("a scan is queued, and will replace this result");
        }
        if !scan.error.is_empty() {
            println!("the last scan failed: {}", output::printable(&scan.error));
        }
        if !scan.findings.is_empty() {
            let row = |one: &ShownFinding| {
                [
                    &one.id,
                    &one.severity,
                    &one.package,
                    &one.installed,
                    &one.fixed,
                    &one.score,
                    &if one.is_allowed { "yes" } else { "" }.to_owned(),
                    &one.description,
                ]
                .map(String::clone)
            };
            output::list(
                format,
                &scan.findings,
                [
                    "ID",
                    "SEVERITY",
                    "PACKAGE",
                    "INSTALLED",
                    "FIXED IN",
                    "SCORE",
                    "ALLOWED",
                    "DESCRIPTION",
                ],
                row,
                |one| json!(one),
            );
        }
    }
    match verdict.refusal.as_str() {
        "" => println!("pulls are allowed"),
        refusal => println!("pulls are refused: {}", output::printable(refusal)),
    }
}

async fn find(endpoints: &Endpoints, format: Format, id: String) -> Outcome {
    let (mut wanted, mut images) = (
        FindVulnerabilityRequest {
            id,
            after: String::new(),
        },
        Vec::new(),
    );
    let mut client = connect(endpoints).await?;
    loop {
        let page = client
            .find_vulnerability(wanted.clone())
            .await?
            .into_inner();
        images.extend(page.images);
        output::notes(&page.notes);
        wanted.after = page.next;
        if wanted.after.is_empty() {
            break;
        }
    }
    let row = |one: &AffectedImage| {
        let package = one
            .finding
            .as_ref()
            .map(|finding| format!("{} {}", finding.package, finding.installed));
        [
            one.repository.clone(),
            one.tags.join(","),
            one.digest.clone(),
            package.unwrap_or_else(|| "unknown (too many findings)".to_owned()),
            one.finding
                .as_ref()
                .map(|finding| finding.id.clone())
                .unwrap_or_default(),
        ]
    };
    output::list(
        format,
        &images,
        ["REPOSITORY", "TAGS", "DIGEST", "PACKAGE", "ID"],
        row,
        |one| json!(one),
    );
    Ok(())
}
