//! Compiles every `*/v1/*.proto` of this package. protox is a protobuf compiler in Rust: no `protoc` is needed.

use std::error::Error;
use std::fmt::Write as _;
use std::path::PathBuf;
use std::{env, fs};

use tonic_prost_build::FileDescriptorSet;

/// Messages that are also the JSON of the REST API and of `clusterctl`.
const JSON: &[&str] = &[
    "admin.v1.AccessChange",
    "admin.v1.AccountTraffic",
    "admin.v1.Activity",
    "admin.v1.AddWebhookReply",
    "admin.v1.AddWebhookRequest",
    "admin.v1.AffectedImage",
    "admin.v1.AffectedImages",
    "admin.v1.AppliedResource",
    "admin.v1.ApplyReply",
    "admin.v1.AutopilotNode",
    "admin.v1.AutopilotStatus",
    "admin.v1.Backlog",
    "admin.v1.BackupScheduleStatus",
    "admin.v1.BucketStatus",
    "admin.v1.BucketSweep",
    "admin.v1.ComparedImage",
    "admin.v1.ComparedLabel",
    "admin.v1.ComparedLayer",
    "admin.v1.CreateTokenReply",
    "admin.v1.DailyFigure",
    "admin.v1.DeleteRepositoryReply",
    "admin.v1.DeleteUntaggedReply",
    "admin.v1.DeletedManifest",
    "admin.v1.DifferingSetting",
    "admin.v1.DiskForecast",
    "admin.v1.EdgeCache",
    "admin.v1.EdgeSummary",
    "admin.v1.Effect",
    "admin.v1.EventFeed",
    "admin.v1.FieldChange",
    "admin.v1.FoundImage",
    "admin.v1.FoundImages",
    "admin.v1.GcCandidate",
    "admin.v1.GcLimits",
    "admin.v1.GcRound",
    "admin.v1.GcStatusReply",
    "admin.v1.GcSweep",
    "admin.v1.GcTotals",
    "admin.v1.GcWaiting",
    "admin.v1.HealthVerdict",
    "admin.v1.HeldRole",
    "admin.v1.ImageChange",
    "admin.v1.ImageComparison",
    "admin.v1.ImageExplanation",
    "admin.v1.ImageHolder",
    "admin.v1.ImageScan",
    "admin.v1.ImageSetStatus",
    "admin.v1.ImageStorage",
    "admin.v1.ImageSummary",
    "admin.v1.ImageVerdict",
    "admin.v1.JobStatus",
    "admin.v1.KeepReason",
    "admin.v1.ListWebhooksReply",
    "admin.v1.ListedAttachment",
    "admin.v1.ListedManifest",
    "admin.v1.ListedSetting",
    "admin.v1.ListedTag",
    "admin.v1.ListedUser",
    "admin.v1.MaintenanceStatus",
    "admin.v1.ManifestPage",
    "admin.v1.NamedRelease",
    "admin.v1.NodeUsage",
    "admin.v1.Plan",
    "admin.v1.Predecessor",
    "admin.v1.Puller",
    "admin.v1.QuotaUse",
    "admin.v1.ReadmeReply",
    "admin.v1.RecentRequest",
    "admin.v1.Releases",
    "admin.v1.Repository",
    "admin.v1.RepositoryAccess",
    "admin.v1.RepositoryPage",
    "admin.v1.RepositoryUsage",
    "admin.v1.RequestList",
    "admin.v1.RequestVerdict",
    "admin.v1.ResourceChange",
    "admin.v1.RestoreTagReply",
    "admin.v1.RetainReply",
    "admin.v1.RewindReply",
    "admin.v1.RewindRequest",
    "admin.v1.RouteExplanation",
    "admin.v1.RouteTarget",
    "admin.v1.ScanOverview",
    "admin.v1.ScannedImage",
    "admin.v1.SetEdgeStatus",
    "admin.v1.SetImageStatus",
    "admin.v1.SettingList",
    "admin.v1.SeverityCounts",
    "admin.v1.ShownFinding",
    "admin.v1.SignatureCheck",
    "admin.v1.SkippedImages",
    "admin.v1.StopCheck",
    "admin.v1.Survival",
    "admin.v1.SyncStatus",
    "admin.v1.TagDecision",
    "admin.v1.TagPage",
    "admin.v1.TagState",
    "admin.v1.TeamFindings",
    "admin.v1.TeamUsage",
    "admin.v1.UnfinishedPushes",
    "admin.v1.UpgradeStatus",
    "admin.v1.UpstreamStatus",
    "admin.v1.UsagePart",
    "admin.v1.UsageReport",
    "admin.v1.VulnerabilityGroup",
    "admin.v1.WebhookStatus",
    "admin.v1.ZoneSurvival",
    "record.v1.Event",
    "resource.v1.AutopilotSettings",
    "resource.v1.BackupProgress",
    "resource.v1.BackupSchedule",
    "resource.v1.BucketScrub",
    "resource.v1.Grant",
    "resource.v1.Membership",
    "resource.v1.Release",
    "resource.v1.ReleasedTag",
    "resource.v1.RemoteEndpoint",
    "resource.v1.Rewind",
    "resource.v1.SnapshotRecord",
    "resource.v1.SkippedImage",
    "resource.v1.SyncConflict",
    "resource.v1.SyncProgress",
    "resource.v1.SyncRule",
    "resource.v1.SyncRun",
    "resource.v1.Upstream",
    "resource.v1.WebhookDelivery",
];

fn main() -> Result<(), Box<dyn Error>> {
    let root = PathBuf::from(env::var("CARGO_MANIFEST_DIR")?);
    let mut schemas = Vec::new();
    for topic in fs::read_dir(&root)? {
        let directory = topic?.path().join("v1");
        if !directory.is_dir() {
            continue;
        }
        println!("cargo:rerun-if-changed={}", directory.display());
        for file in fs::read_dir(&directory)? {
            let file = file?.path();
            if file
                .extension()
                .is_some_and(|extension| extension == "proto")
            {
                schemas.push(file);
            }
        }
    }
    schemas.sort();
    let files = protox::compile(&schemas, [&root])?;
    // Without the feature only messages are generated, so that tonic is not needed to name them.
    let grpc = env::var_os("CARGO_FEATURE_GRPC").is_some();
    let out = PathBuf::from(env::var("OUT_DIR")?);
    let (servers, calls) = unary_calls(&files)?;
    fs::write(out.join("servers.rs"), servers)?;
    fs::write(out.join("calls.rs"), calls)?;
    let derive = "#[derive(serde::Serialize, utoipa::ToSchema)]";
    JSON.iter()
        .fold(tonic_prost_build::configure(), |builder, name| {
            builder.message_attribute(format!(".argosy.{name}"), derive)
        })
        .field_attribute(".argosy.record.v1.Event.hash", "#[serde(skip)]")
        .field_attribute(
            ".argosy.resource.v1.Grant.by_owner",
            "#[serde(default, skip_serializing_if = \"std::ops::Not::not\")]",
        )
        .field_attribute(
            ".argosy.admin.v1.HealthVerdict.stop_check",
            "#[serde(default, skip_serializing_if = \"Option::is_none\")]",
        )
        .field_attribute(
            ".argosy.record.v1.Event.team",
            "#[serde(default, skip_serializing_if = \"String::is_empty\")]",
        )
        .message_attribute(
            ".argosy.admin.v1.AddWebhookRequest",
            "#[derive(serde::Deserialize)] #[serde(default, deny_unknown_fields)]",
        )
        .message_attribute(
            ".argosy.admin.v1.RewindRequest",
            "#[derive(serde::Deserialize)] #[serde(default, deny_unknown_fields)]",
        )
        .message_attribute(
            ".argosy.admin.v1.SeverityCounts",
            "#[derive(PartialOrd, Ord)]",
        )
        .btree_map(".argosy.admin.v1.Plan")
        .bytes(".")
        .build_client(grpc)
        .build_server(grpc)
        .compile_fds(files)?;
    Ok(())
}

/// Returns the generated parts of `src/servers.rs` and `src/calls.rs`, which cover each unary administrative call.
fn unary_calls(files: &FileDescriptorSet) -> Result<(String, String), std::fmt::Error> {
    let files = files.file.iter();
    let files = files.filter(|file| file.package() == "argosy.admin.v1");
    let (mut servers, mut calls) = (String::new(), String::new());
    let rust_type = |name: &str| name.replace(".argosy.", "crate::").replace('.', "::");
    for service in files.flat_map(|file| &file.service) {
        let name = service.name();
        let module = snake_case(name);
        write!(servers, "handlers!({module}, {module}_server, {name}")?;
        writeln!(calls, "/// The calls of `{name}`.\npub mod {module} {{")?;
        let methods = service.method.iter();
        for method in methods.filter(|one| !one.client_streaming() && !one.server_streaming()) {
            let call = format!("{name}/{}", method.name());
            let function = snake_case(method.name());
            write!(servers, ", {call:?} => {function}")?;
            writeln!(
                calls,
                "/// `{call}`\npub const {}: super::Call<{}, {}> = super::call({call:?});",
                function.to_uppercase(),
                rust_type(method.input_type()),
                rust_type(method.output_type()),
            )?;
        }
        servers.push_str(");\n");
        calls.push_str("}\n");
    }
    Ok((servers, calls))
}

fn snake_case(name: &str) -> String {
    let mut snake = String::new();
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && !snake.is_empty() {
            snake.push('_');
        }
        snake.push(letter.to_ascii_lowercase());
    }
    snake
}
