//! Implements `argosy init --restore`. It runs the new node on loopback ports while `clusterctl` restores a backup or a
//! bucket into it.
//!
//! The command can be repeated after any failure. Until the last step, the only change outside this machine is that the
//! node takes the bucket's lease. See decision 66 in `node/docs/decisions`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use access::Mode;
use access::vault::Vault;
use admin::Principal;
use bucket::Hold;
use bytesize::ByteSize;
use input::counted;
use metadata::{log, query};
use serde_json::Value;
use tokio::net::TcpSocket;
use tokio::runtime::Runtime;
use trust::{ClusterSecret, LiveCredentials};

use super::installation::Installation;
use super::source::{self, Checked, Source, texts};
use super::{SetupError, between_steps, failed, found, require_none};
use crate::assemble::Node;
use crate::config::Config;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const OPERATOR: &Principal = &Principal::Operator;
const PROBLEMS_SHOWN: usize = 20;

/// The result of `argosy init --restore`.
pub struct Restored {
    /// The configuration that was written to the file.
    pub config: Config,
    /// The token that other machines pass to `argosy join`.
    pub token: String,
    /// The certificate that clients have to trust, if the cluster is its own CA.
    pub ca_file: Option<PathBuf>,
    /// Messages that tell the operator what was restored and what is left to do.
    pub notes: Vec<String>,
    /// The instructions for copying the blobs after all nodes have joined, if the blobs did not fit on this machine.
    pub fill_step: Option<String>,
}

struct Outcome {
    /// True if the restored cluster has a read level that the new configuration must not override.
    has_read_level: bool,
    token: String,
    authority: Option<String>,
    notes: Vec<String>,
    fill_step: Option<String>,
}

async fn run_clusterctl(
    config: &Config,
    source: &Source,
    backup: Option<&str>,
) -> Result<Value, SetupError> {
    let mut command = source.command(backup);
    command.args(["--endpoints", &config.raw.grpc.listen, "--secret-file"]);
    command.arg(&config.raw.cluster.secret_file);
    let (report, has_succeeded) = source::output_of(command).await?;
    // `bucket restore` exits with an error if blobs are lost, even with `--allow-missing`.
    if has_succeeded || (source.allow_missing && report["lost_blobs"].as_u64() > Some(0)) {
        return Ok(report);
    }
    let lines = String::from_iter(missing(&report).iter().map(|line| format!("\n  {line}")));
    if lines.is_empty() {
        return Err(failed(
            "the restore failed, and nothing was changed on this machine",
        ));
    }
    let store = backup.map_or("bucket", |_| "backup");
    Err(failed(format!(
        "nothing was restored, because the {store} lacks blobs; --allow-missing restores everything except those blobs{lines}"
    )))
}

fn missing(report: &Value) -> Vec<String> {
    let mut lines = Vec::from_iter(texts(&report["missing"]).map(str::to_owned));
    let more = lines.split_off(lines.len().min(PROBLEMS_SHOWN)).len();
    lines.extend((more > 0).then(|| format!("and {more} more")));
    lines
}

/// Fails if the old cluster secret cannot decrypt the CA or the passwords in the restored state. With `--new-ca`, that
/// loss is accepted. The check runs after loading, because buckets and older backups do not record which secret they
/// need.
fn check_secret(node: &Node, source: &Source, checked: &Checked) -> Result<(), SetupError> {
    let (old, own) = (checked.old_secret.clone(), node.security.access.vault());
    let mut lost = node.security.admin.unreadable_secrets().map_err(failed)?;
    if !own.can_adopt_authority(old.as_ref()).map_err(failed)? {
        lost.insert(0, "the CA that clients trust".to_owned());
    } else if !Vault::new(node.raft.clone(), Arc::new(move || old.clone()))
        .has_lost("")
        .map_err(failed)?
    {
        return Ok(());
    }
    if lost.is_empty() || source.new_ca {
        return Ok(());
    }
    let cause = if source.old_secret_file.is_some() {
        "--old-secret-file is not the secret that the cluster used when this data was saved"
    } else {
        "--old-secret-file is missing"
    };
    let other = checked
        .backup
        .as_ref()
        .map_or("", |_| ", choose another backup with --backup");
    Err(failed(format!(
        "nothing was restored, because {cause}. The following secrets would be lost: {}. Pass the cluster \
         secret that was in use when the data was saved (`certs rotate` keeps earlier secrets as \
         FILE.old-*){other}, or accept the loss with --new-ca",
        lost.join(", ")
    )))
}

/// Reserves a free loopback port for as long as the returned socket lives. The node can still bind the port, because
/// this socket does not listen.
fn reserve_port() -> std::io::Result<TcpSocket> {
    let ip = crate::grpc::server::loopback_ip();
    let socket = if ip.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    socket.set_reuseaddr(true)?;
    socket.bind((ip, 0).into())?;
    Ok(socket)
}

/// Returns the configuration to use during the restore. The node only listens on loopback, so that clients and old
/// peers cannot reach it, and retention is off.
fn secluded(config: &Config, port: &TcpSocket) -> Result<Config, SetupError> {
    let mut config = Config {
        tls: None,
        is_secluded: true,
        ..config.clone()
    };
    let raw = &mut config.raw;
    let address = port.local_addr().map_err(failed)?;
    raw.grpc.listen = address.to_string();
    raw.http.listen = SocketAddr::new(address.ip(), 0).to_string();
    (raw.cluster.enroll, raw.cluster.wait_for_init) = (false, true);
    raw.limits.stop_notice_ms = 0;
    Ok(config)
}

/// A separate tokio runtime for the restoring node. Dropping it ends all tasks, so that none writes to the data
/// directory while it is being emptied or given to the service's user.
struct OwnRuntime(Option<Runtime>);

impl Drop for OwnRuntime {
    fn drop(&mut self) {
        // Use a new thread, because tokio does not allow dropping a runtime inside another runtime.
        let runtime = self.0.take();
        drop(std::thread::spawn(move || drop(runtime)).join());
    }
}

/// Runs the restore and finishes the installation. `Installation::begin` must have been called.
pub(super) async fn install(
    installation: Installation<'_>,
    source: Source,
    checked: Checked,
) -> Result<Restored, SetupError> {
    let (runtime, config) = (Runtime::new().map_err(failed)?, installation.config.clone());
    let task = runtime.spawn(async move { Box::pin(run(&config, &source, &checked)).await });
    let runtime = OwnRuntime(Some(runtime));
    let (outcome, hold) = task.await.map_err(failed)??;
    drop(runtime);
    let committed = async { commit(installation, outcome?, hold.as_ref()).await }.await;
    match (committed, hold) {
        (Err(error), Some(hold)) => Err(failed(match hold.give_back().await {
            Ok(()) => {
                format!("{error}\nThe bucket is unchanged, and this command can be repeated.")
            }
            Err(cause) => format!(
                "{error}\nThis command can be repeated. However, it failed to return the bucket's \
                 lease to the old cluster ({cause}). If you start the old cluster instead, run \
                 `clusterctl bucket claim` on that cluster."
            ),
        })),
        (outcome, _) => outcome,
    }
}

async fn commit(
    mut installation: Installation<'_>,
    outcome: Outcome,
    hold: Option<&Hold>,
) -> Result<Restored, SetupError> {
    between_steps()?;
    if let Some(hold) = hold {
        let released = hold.release().await;
        released.map_err(|error| failed(format!("failed to keep the bucket's lease: {error}")))?;
        between_steps()?;
    }
    if outcome.has_read_level {
        installation.omit_read_level();
    }
    let authority = outcome
        .authority
        .map(|pem| installation.write_authority(&pem));
    Ok(Restored {
        ca_file: authority.transpose()?,
        config: installation.finish()?,
        token: outcome.token,
        notes: outcome.notes,
        fill_step: outcome.fill_step,
    })
}

/// Starts a temporary node, restores the data and stops the node. Returns the outcome and the bucket's lease, which the
/// caller needs even if the restore failed.
async fn run(
    config: &Config,
    source: &Source,
    checked: &Checked,
) -> Result<(Result<Outcome, SetupError>, Option<Hold>), SetupError> {
    let port = reserve_port().map_err(failed)?;
    let secluded = secluded(config, &port)?;
    let node = Box::pin(Node::start(&secluded)).await?;
    let restore = async {
        let report = load(&secluded, &node, source, checked).await?;
        between_steps()?;
        complete(config, &node, (checked, source), &report).await
    };
    let mut outcome = tokio::select! {
        outcome = Box::pin(restore) => outcome,
        Err(error) = Box::pin(node.run()) => Err(error.into()),
    };
    let restorer = node.bucket.clone();
    Box::pin(node.stop()).await;
    let Some(restorer) = restorer else {
        return Ok((outcome, None));
    };
    let hold = restorer.bucket.take_hold().await;
    if let (Ok(outcome), None) = (&mut outcome, &hold) {
        outcome.notes.push(
            "Warning: the bucket's object argosy/owner is missing, damaged or out of date. Start \
             the node and run `clusterctl health`. If that command still reports the problem, run \
             `clusterctl bucket claim`. Pushes fail until the problem is fixed."
                .to_owned(),
        );
    }
    Ok((outcome, hold))
}

/// Restores the data with `clusterctl`, checks the old secret, and returns the JSON report of `clusterctl`.
async fn load(
    config: &Config,
    node: &Node,
    source: &Source,
    checked: &Checked,
) -> Result<Value, SetupError> {
    let has_state = || log::read(&*node.raft, query::cluster).is_ok_and(|one| one.is_some());
    let restoring = run_clusterctl(config, source, checked.backup.as_deref());
    let Some(restorer) = &node.bucket else {
        // The metadata is restored first, so a wrong secret can be detected without waiting for the blobs to be copied.
        let check_early = async {
            while !has_state() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            check_secret(node, source, checked)
        };
        return Ok(tokio::try_join!(restoring, check_early)?.0);
    };
    let restored = restoring.await;
    let mut problems = Vec::from_iter(
        has_state()
            .then(|| check_secret(node, source, checked).err())
            .flatten(),
    );
    let report = restored
        .map_err(|error| problems.push(error))
        .unwrap_or_default();
    require_none(problems)?;
    restorer.bucket.record_hold().await.map_err(failed)?;
    Ok(report)
}

async fn complete(
    config: &Config,
    node: &Node,
    (checked, source): (&Checked, &Source),
    report: &Value,
) -> Result<Outcome, SetupError> {
    let (admin, access) = (&node.security.admin, &node.security.access);
    let mut notes = describe(report);
    notes.extend_from_slice(&checked.notes);
    let adopted = admin.adopt_secrets(OPERATOR, checked.old_secret.as_ref());
    let unreadable = adopted.await.map_err(failed)?;
    between_steps()?;
    if !unreadable.is_empty() {
        notes.push(format!(
            "These stored secrets are lost; set them again: {}.",
            unreadable.join(", ")
        ));
    }
    let (ca, mut authority) = (tls::Authority(access.vault().clone()), None);
    if config.raw.tls.uses_cluster_ca() {
        authority = ca.certificate().map_err(failed)?.filter(|_| !source.new_ca);
        if authority.is_some() {
            notes.push(
                "The CA was restored too. Clients that trusted it need no change.".to_owned(),
            );
        } else {
            authority = Some(ca.create(OPERATOR.name()).await.map_err(failed)?);
            notes.push("Warning: the CA is new. Clients fail until they trust it.".to_owned());
        }
    }
    if admin.pause_retention(OPERATOR).await.map_err(failed)? {
        notes.push("Retention is paused until you run `clusterctl retention resume`.".to_owned());
    }
    if access.mode().map_err(failed)? == Mode::Open {
        notes.push(secure(admin).await?);
        let first = access::Subject::account("user:admin").map_err(failed)?;
        if log::read(&*node.raft, |view| first.is_disabled(view)).map_err(failed)? {
            notes.push(
                "The user admin is disabled until you run `clusterctl user enable admin`."
                    .to_owned(),
            );
        }
    }
    node.membership
        .autopilot
        .enable_by_default()
        .await
        .map_err(failed)?;
    let secret = ClusterSecret::load(&config.raw.cluster.secret_file)?;
    let credentials = LiveCredentials::new(crate::host::credentials::issue(config, &secret)?)?;
    node.security.admin.refresh_settings();
    let read_level = node.security.live.get().raw.registry.read_level;
    let is_stored = node.security.live.get().is_set("registry.read_level");
    Ok(Outcome {
        has_read_level: is_stored && read_level != config.raw.registry.read_level,
        token: found::invite(config, &node.raft, &credentials).await?,
        authority,
        notes,
        fill_step: fill_step(source, report),
    })
}

/// Turns authentication on in a registry that had none, and returns the message for the operator.
async fn secure(admin: &admin::Admin) -> Result<String, SetupError> {
    let password = super::random_password();
    let is_new = admin
        .secure(&Principal::Cluster, password.clone())
        .await
        .map_err(failed)?;
    let login = if is_new {
        format!("Log in as admin. The password is not shown again.\n    Password: {password}")
    } else {
        "The user admin keeps the earlier password, and has the role admin on *.".to_owned()
    };
    Ok(format!(
        "The old registry had no authentication. This one requires a login, so add accounts and \
         grants for your clients. {login}"
    ))
}

fn fill_step(source: &Source, report: &Value) -> Option<String> {
    if report["unfilled_blobs"].as_u64()? == 0 {
        return None;
    }
    Some(format!(
        "The restore is NOT COMPLETE. The backup's blobs ({}) do not fit on this machine, so only \
         the metadata was restored. Once all nodes have joined, copy the blobs to them:\n\n    \
         clusterctl backup fill --from {}\n\nAdd --repos to copy some repositories first. Until \
         a blob is copied, its pulls fail with 503.",
        ByteSize(report["unfilled_bytes"].as_u64()?).display().iec(),
        input::shell_word(source.store())
    ))
}

/// Turns the JSON report of `backup restore` or `bucket restore` into messages for the operator.
fn describe(report: &Value) -> Vec<String> {
    let from = report["id"]
        .as_str()
        .map_or_else(|| "the bucket".to_owned(), |id| format!("backup {id}"));
    let mut notes = vec![format!(
        "Restored {from}, at log index {}.",
        report["log_index"]
    )];
    notes.extend(
        missing(report)
            .iter()
            .map(|problem| format!("Warning: {problem}.")),
    );
    if report["is_complete"] == false {
        notes.push(
            "Warning: only an earlier state could be restored, so later changes are lost."
                .to_owned(),
        );
    }
    if let Some(count @ 1..) = report["rules_restored"].as_u64() {
        notes.push(format!(
            "Restored {}. `clusterctl health` lists the rules that need more nodes or regions.",
            counted(count, "placement rule")
        ));
    }
    if report["rules_left_out"].as_u64() > Some(0) {
        notes.push(
            "Warning: the placement rules were dropped, so every node may get every blob."
                .to_owned(),
        );
    }
    notes
}
