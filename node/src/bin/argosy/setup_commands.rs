//! The commands of `argosy` that prepare a new node: `init`, `join` and `kubernetes-secrets`.

use std::io::{self, Read as _};
use std::process::ExitCode;

use clap::Subcommand;
use node::config::Config;
use node::membership::kubernetes::{ApiError, ensure_secret};
use node::membership::remedy::quoted;
use node::setup::{self, Founded, Identity, Joining, Machine, Restored, SetupError, Source};

const TOKEN_MAX_BYTES: u64 = 32 << 10;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a cluster on this machine, with TLS, an administrator and autopilot, or restore one. Overwrites nothing.
    #[command(after_help = "Example:\n  \
        argosy init --host registry.example.com\n  \
        argosy init --host registry.example.com --restore /mnt/backups --old-secret-file old.secret")]
    Init {
        #[command(flatten)]
        identity: Identity,
        #[command(flatten)]
        machine: Machine,
        #[command(flatten)]
        source: Source,
    },
    /// Configure this machine to join a cluster when its node starts. Overwrites nothing.
    #[command(after_help = "Example:\n  argosy join TOKEN --region eu --zone eu-2")]
    Join {
        /// The join token from `argosy init` or `clusterctl member token`; `-` reads it from standard input.
        token: String,
        /// Join as an edge, which caches blobs and never votes.
        #[arg(long)]
        edge: bool,
        #[command(flatten)]
        machine: Machine,
    },
    /// Create the Helm chart's Secrets unless they exist. Runs in a pod.
    #[command(hide = true)]
    KubernetesSecrets {
        stateful_set: String,
        #[arg(long)]
        cluster: Option<String>,
        #[arg(long)]
        admin: Option<String>,
    },
}

pub(crate) async fn run(mut command: Command) -> ExitCode {
    if let Command::Join { token, .. } = &mut command
        && token == "-"
    {
        let mut bytes = Vec::new();
        let read = io::stdin().take(TOKEN_MAX_BYTES).read_to_end(&mut bytes);
        match read.and_then(|_| input::text(&bytes)) {
            Ok(text) => *token = text,
            Err(error) => return crate::refuse(&error),
        }
    }
    // A signal drops the command's future, which removes the files that it has written so far.
    tokio::select! {
        biased;
        _ = runtime::interruption() => {
            // Ignore write errors, because the terminal may already be closed.
            drop(io::Write::write_all(&mut io::stderr(), b"argosy: interrupted; nothing was set up\n"));
            ExitCode::FAILURE
        }
        code = Box::pin(complete(command)) => code,
    }
}

async fn complete(command: Command) -> ExitCode {
    let is_init = matches!(command, Command::Init { .. });
    let outcome = match command {
        Command::Init {
            identity,
            machine,
            source,
        } if source.restore.is_some() => setup::restore(&machine, &identity, &source)
            .await
            .map(|restored| report_restore(&machine, &identity, &restored)),
        Command::Init {
            identity, machine, ..
        } => setup::init(&machine, &identity)
            .await
            .map(|founded| report_init(&machine, &identity, &founded)),
        Command::Join {
            token,
            edge,
            machine,
        } => join(&machine, token, edge).await,
        Command::KubernetesSecrets {
            stateful_set,
            cluster,
            admin,
        } => secrets(&stateful_set, cluster, admin)
            .await
            .map_err(|error| SetupError::Failed(error.to_string())),
    };
    match outcome {
        Ok(report) => {
            let written = io::Write::write_all(
                &mut io::stdout(),
                input::printable_lines(&report).as_bytes(),
            );
            match written {
                // The report has the only copy of the password, so a closed pipe is an error too.
                Err(error) if is_init => {
                    eprintln!(
                        "argosy: the node is set up, but its report cannot be written: {error}; start the node, and set \
                         the password with `clusterctl user passwd admin`"
                    );
                    ExitCode::FAILURE
                }
                written => crate::report_write("the report", written),
            }
        }
        Err(error) => {
            let errors = match error {
                SetupError::Several(all) => all,
                one => vec![one],
            };
            for error in &errors {
                eprintln!("argosy: {}", input::printable_lines(&by_flag(error)));
            }
            let is_usage = matches!(
                errors.first(),
                Some(SetupError::Usage(_) | SetupError::Config(_) | SetupError::Token(_))
            );
            ExitCode::from(if is_usage { 2 } else { 1 })
        }
    }
}

/// Formats the error, replacing a leading configuration key with the matching command-line flag. The user gave flags,
/// and the configuration file does not exist yet.
fn by_flag(error: &SetupError) -> String {
    const FLAGS: [(&str, &str); 10] = [
        ("tls.hosts", "--host"),
        ("acme.domains", "--host"),
        ("acme.email", "--acme"),
        ("acme.directory_url", "--acme-directory"),
        ("node.data_dir", "--data"),
        ("node.region", "--region"),
        ("node.zone", "--zone"),
        ("http.listen", "--http"),
        ("grpc.listen", "--grpc"),
        ("grpc.advertise", "--advertise"),
    ];
    let text = error.to_string();
    let renamed = |(key, flag): (&str, &str)| Some(format!("{flag}{}", text.strip_prefix(key)?));
    FLAGS.into_iter().find_map(renamed).unwrap_or(text)
}

fn next_steps(machine: &Machine, config: &Config) -> String {
    let (file, address) = (quoted(&machine.config), &config.grpc_advertise);
    let (start, access) = if machine.is_service() {
        ("systemctl enable --now argosy".to_owned(), String::new())
    } else {
        (
            format!("argosy serve --config {file}"),
            format!(
                " --secret-file {} --endpoints {address}",
                quoted(&config.raw.cluster.secret_file)
            ),
        )
    };
    let warnings = String::from_iter(machine.blocked_paths(config).iter().map(|path| {
        format!(
            "Warning: the sandbox of argosy.service keeps the node from using {}. Before you \
             start the node, move that path and update {file}, or relax the sandbox with \
             `systemctl edit argosy`.\n",
            quoted(path)
        )
    }));
    format!(
        "{warnings}Wrote {file}. Peers reach this node at {address}. Start it, and watch the cluster form:\n\n    {start}\n    clusterctl{access} autopilot status\n"
    )
}

fn first_steps(machine: &Machine, config: &Config, token: &str) -> String {
    format!(
        "{}\nRun this command on each other machine within an hour. Keep the token private, \
         because it grants full access:\n\n    argosy join {token}\n\nKeep a copy of {} off this \
         machine. A restore needs it.\n",
        next_steps(machine, config),
        quoted(&config.raw.cluster.secret_file)
    )
}

fn report_restore(machine: &Machine, identity: &Identity, restored: &Restored) -> String {
    let ca = restored
        .ca_file
        .iter()
        .map(|file| format!("The CA certificate is in {}.", quoted(file)));
    let balancer = identity.load_balancer.is_empty().then(|| {
        format!(
            "No --load-balancer was given. If you use a load balancer, set http.trusted_proxies \
             and http.proxy_protocol in {} before you start the node.",
            quoted(&machine.config)
        )
    });
    let notes = Vec::from_iter(restored.notes.iter().cloned().chain(ca).chain(balancer)).join("\n");
    let fill = restored.fill_step.iter().map(|step| format!("\n{step}\n"));
    format!(
        "{notes}\n\n{}{}",
        first_steps(machine, &restored.config, &restored.token),
        String::from_iter(fill)
    )
}

fn report_init(machine: &Machine, identity: &Identity, founded: &Founded) -> String {
    let Founded {
        config,
        password,
        token,
        ca_file,
    } = founded;
    let host = String::from_iter(identity.host.first().map(|host| host.trim().to_lowercase()));
    let host = if host.contains(':') {
        format!("[{host}]")
    } else {
        host
    };
    let port = config.raw.http.listen.rsplit(':').next().unwrap_or("443");
    let is_balanced = !identity.load_balancer.is_empty();
    let registry = if is_balanced || port == "443" {
        host
    } else {
        format!("{host}:{port}")
    };
    let mut report = first_steps(machine, config, token);
    if is_balanced {
        report += &format!(
            "\nPoint {registry} at the load balancer. Configure the load balancer to forward TCP from port 443 to port {port} of each node, with the PROXY protocol.\n\
             For HAProxy, put the nodes' addresses in haproxy-tcp.cfg, which the package has in share/doc/argosy.\n"
        );
    }
    if let Some(file) = ca_file {
        report += &format!(
            "\nCopy the CA certificate to each client, for docker, podman and skopeo:\n\n    install -D -m 644 {} /etc/docker/certs.d/{registry}/ca.crt\n\n\
             Other clients, such as `docker buildx imagetools`, helm and cosign, need SSL_CERT_FILE set to the path of that certificate.\n",
            quoted(file)
        );
    }
    report
        + &format!(
            "\nLog in on a client, or at https://{registry}/ui/. The password is not shown \
             again.\n\n    docker login -u admin {registry}\n    Password: {password}\n"
        )
}

async fn join(machine: &Machine, token: String, is_edge: bool) -> Result<String, SetupError> {
    let Joining {
        config,
        unconfirmed,
        other_sections,
    } = setup::join(machine, token.trim_start_matches('\u{feff}'), is_edge).await?;
    let mut report = unconfirmed.map_or_else(
        || "The cluster accepted the token.\n".to_owned(),
        |why| format!("No member has accepted the token yet ({why}).\nThis node keeps trying once it runs, \
             until the token expires.\nIf the node that issued the token is gone, remove this \
             node's files, and join with a new token from `clusterctl member token`.\n"),
    );
    if config.tls.is_none() {
        report += "Warning: this node serves plain HTTP, like the node that issued the token.\n";
    }
    if !other_sections.is_empty() {
        report += &format!(
            "Before you start the node, copy these sections from the other nodes' configuration: \
             {other_sections}.\n"
        );
    }
    Ok(report + &next_steps(machine, &config))
}

async fn secrets(
    stateful_set: &str,
    cluster: Option<String>,
    admin: Option<String>,
) -> Result<String, ApiError> {
    if let Some(name) = cluster {
        ensure_secret(
            &name,
            ("secret", trust::ClusterSecret::generate().to_text()),
            Some(stateful_set),
        )
        .await?;
    }
    if let Some(name) = admin {
        ensure_secret(&name, ("password", setup::random_password()), None).await?;
    }
    Ok("the Kubernetes Secrets exist\n".to_owned())
}
