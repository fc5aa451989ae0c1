//! `clusterctl certs`: secrets, certificates of operators, and which authorities the nodes trust.

mod rotate;

use std::path::{Path, PathBuf};

use clap::Subcommand;
use proto::admin::AuthorityRequest;
use proto::admin::enrollment_client::EnrollmentClient;
use serde_json::{Value, json};
use trust::{Bearer, ClusterSecret, Credentials, TrustError};

use crate::client::{self, CommandError, Endpoints};
use crate::output::{self, Format};

/// Enough of a fingerprint to tell one from another.
const SHOWN: usize = 16;

/// What to do with certificates.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Generate a cluster secret. It grants full access to the cluster.
    New {
        /// Output file, readable only by its owner. Defaults to standard output.
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
        /// Keep the secret if the file already exists.
        #[arg(long, requires = "out")]
        if_missing: bool,
    },
    /// Issue an operator certificate, for use with --identity instead of the cluster secret.
    Operator {
        /// Output file for the certificate and its key, readable only by its owner.
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
        /// The name of the certificate's holder, shown in the audit log as clusterctl:NAME. Needs the cluster secret.
        #[arg(long)]
        name: Option<String>,
    },
    /// Rotate the cluster secret on all nodes and in the local secret file, without downtime. Safe to retry if
    /// interrupted.
    Rotate {
        /// Remove absent edge nodes from the cluster, since they cannot receive the new secret.
        #[arg(long)]
        remove_absent_edges: bool,
    },
    /// Print the CA certificate that clients must trust, if the cluster is its own CA (`tls.hosts`).
    Ca {
        /// Replace the CA, and print the new certificate.
        #[arg(long)]
        rotate: bool,
        /// How long clients that trust only the old CA keep working. Use 0 if the old key has leaked.
        #[arg(long, value_name = "DURATION", default_value = "30d", requires = "rotate", value_parser = crate::values::period_or_zero_ms)]
        overlap: u64,
    },
    /// Show each node's signing CA, other trusted CAs and certificate expiry, for the gRPC port.
    Status,
}

fn new_secret(out: Option<&Path>, if_missing: bool) -> Result<(), CommandError> {
    let made = match out {
        Some(path) if if_missing => ClusterSecret::load_or_create(path).map(drop),
        Some(path) => ClusterSecret::generate().save(path),
        None => {
            print!("{}", ClusterSecret::generate().to_text());
            Ok(())
        }
    };
    made.map_err(failed)
}

/// Runs one of the commands. A new secret needs no node, and no secret of a cluster.
pub(crate) async fn run(
    endpoints: impl FnOnce() -> Result<Endpoints, CommandError>,
    secret_file: Option<&Path>,
    format: Format,
    command: Command,
) -> Result<(), CommandError> {
    match command {
        Command::New { out, if_missing } => new_secret(out.as_deref(), if_missing),
        Command::Operator {
            out,
            name: Some(name),
        } => {
            let file = secret_file.ok_or_else(|| {
                CommandError::Usage(
                    "--name needs the cluster secret; pass it with --secret-file".into(),
                )
            })?;
            let issued = ClusterSecret::load(file)
                .and_then(|secret| Credentials::issue_named(&secret, &name));
            issued
                .and_then(|issued| issued.save_bundle(&out))
                .map_err(failed)
        }
        Command::Operator { out, name: None } => {
            save_operator(endpoints()?.credentials()?, &out).map_err(failed)
        }
        Command::Rotate {
            remove_absent_edges,
        } => {
            let file = secret_file.ok_or_else(|| {
                CommandError::Usage("no secret to rotate; pass it with --secret-file".into())
            })?;
            rotate::run(&endpoints()?, file, remove_absent_edges, format).await
        }
        Command::Ca { rotate, overlap } => {
            authority(
                &endpoints()?,
                format,
                AuthorityRequest {
                    rotate,
                    overlap_ms: overlap,
                },
            )
            .await
        }
        Command::Status => status(&endpoints()?, format).await,
    }
}

async fn authority(
    endpoints: &Endpoints,
    format: Format,
    request: AuthorityRequest,
) -> Result<(), CommandError> {
    let mut client = EnrollmentClient::new(endpoints.channel().await?);
    let reply = client
        .authority(client::request(request))
        .await?
        .into_inner();
    match reply.overlap_end_unix_ms {
        Some(end) => eprintln!(
            "clusterctl: clients may trust this CA or the previous one until {}",
            output::moment(end)
        ),
        None if request.rotate => {
            eprintln!("clusterctl: clients fail to connect until they trust this new CA")
        }
        None => {}
    }
    match format {
        Format::Json => println!(
            "{:#}",
            json!({ "certificate": reply.certificate_pem, "overlap_end_unix_ms": reply.overlap_end_unix_ms })
        ),
        Format::Table => print!("{}", reply.certificate_pem),
    }
    Ok(())
}

/// With an authority of the operator's own the local socket lends the node's certificate, which must stay on its machine.
fn save_operator(credentials: &Credentials, out: &Path) -> Result<(), TrustError> {
    match credentials.bearer()? {
        Bearer::Operator => credentials.save_bundle(out),
        Bearer::Node(_) => Err(TrustError::NoSecret),
    }
}

fn failed(error: TrustError) -> CommandError {
    CommandError::Refused(error.to_string())
}

/// What one end of connections has.
struct Shown {
    authorities: Vec<String>,
    /// `None`: its certificate does not expire.
    not_after_ms: Option<u64>,
}

async fn status(endpoints: &Endpoints, format: Format) -> Result<(), CommandError> {
    let members = client::expected_members(endpoints).await?;
    let show = async |node: &Endpoints| ask(node).await.map_err(|error| error.to_string());
    let nodes = client::on_each(endpoints, &members, show).await;
    let own = Shown {
        authorities: endpoints.credentials()?.fingerprints(),
        not_after_ms: endpoints.credentials()?.not_after_ms(),
    };
    match format {
        Format::Json => {
            let nodes = nodes.iter().map(|(id, shown)| match shown {
                Ok(shown) => json!({
                    "id": id, "authorities": shown.authorities, "not_after_ms": shown.not_after_ms,
                }),
                Err(error) => json!({ "id": id, "error": error }),
            });
            let document = json!({
                "authorities": own.authorities, "not_after_ms": own.not_after_ms,
                "nodes": Value::from_iter(nodes),
            });
            println!("{document:#}");
        }
        Format::Table => {
            let mut table = output::table(&["NODE", "SIGNS WITH", "GOOD UNTIL", "TRUSTS ALSO"]);
            table.add_row(row("this".into(), &own));
            for (id, shown) in &nodes {
                table.add_row(match shown {
                    Ok(shown) => row(id.to_string(), shown),
                    Err(error) => [id.to_string(), error.clone(), String::new(), String::new()],
                });
            }
            println!("{table}");
            output::remark(
                "note",
                "these certificates protect the gRPC port. The HTTPS port has its own certificate, \
                 whose expiry is in the metric argosy_tls_certificate_expiry_timestamp_seconds",
            );
        }
    }
    match nodes
        .iter()
        .find_map(|(id, asked)| Some((id, asked.as_ref().err()?)))
    {
        None => Ok(()),
        Some((id, error)) => Err(CommandError::Refused(format!("node {id}: {error}"))),
    }
}

async fn ask(node: &Endpoints) -> Result<Shown, CommandError> {
    let reply = client::status(node).await?;
    Ok(Shown {
        authorities: reply.authorities,
        not_after_ms: reply.certificate_not_after_ms,
    })
}

fn row(who: String, shown: &Shown) -> [String; 4] {
    let mut short = shown
        .authorities
        .iter()
        .map(|one| one.get(..SHOWN).unwrap_or(one));
    // Certificates that expire are an operator's own, and may be signed by any of the authorities.
    let signer = match shown.not_after_ms {
        None => short.next().unwrap_or_default().to_owned(),
        Some(_) => "-".to_owned(),
    };
    let until = shown
        .not_after_ms
        .map_or_else(|| "no expiry".to_owned(), output::moment);
    [who, signer, until, short.collect::<Vec<_>>().join(", ")]
}
