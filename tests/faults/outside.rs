//! The servers around a cluster: MinIO behind a faulty link, and Docker's registry.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use anyhow::{Context as _, Result, ensure};
use tokio::runtime::Runtime;

use crate::proxy::{Network, Weather};

const KEY: &str = "chaos";
const SECRET: &str = "a-secret-for-faults";
/// Unsigned requests, because MinIO refuses the signature of a node whose clock has jumped.
const POLICY: &str = r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Principal":"*","Action":"s3:*",
    "Resource":["arn:aws:s3:::images","arn:aws:s3:::images/*"]}]}"#;
/// The ends of the link.
const NODES: u64 = 0;
const MINIO: u64 = 1;

/// Killed when dropped.
pub(crate) struct Process(pub(crate) Child);

impl Drop for Process {
    fn drop(&mut self) {
        drop((self.0.kill(), self.0.wait()));
    }
}

fn spawn(command: &mut Command, log: &Path) -> Result<Process> {
    let log = File::create(log)?;
    let child = command.stdout(log.try_clone()?).stderr(log).spawn();
    Ok(Process(child.with_context(|| {
        format!("failed to start {:?}", command.get_program())
    })?))
}

pub(crate) struct Outside {
    pub(crate) registry: SocketAddr,
    /// That registry's root directory.
    pub(crate) storage: PathBuf,
    /// Without the faulty link.
    pub(crate) minio: SocketAddr,
    /// The bucket on MinIO's disk.
    pub(crate) objects: PathBuf,
    /// The nodes' `[bucket]`.
    pub(crate) settings: String,
    link: Network,
    _running: (Runtime, [Process; 2]),
}

impl Outside {
    pub(crate) fn start(directory: &Path, port_base: u16, seed: u64) -> Result<Outside> {
        let at = |offset: u16| SocketAddr::from(([127, 0, 0, 1], port_base + 450 + offset));
        let (minio, proxy, registry, storage) = (at(0), at(1), at(3), directory.join("registry"));
        let config = directory.join("registry.yml");
        fs::write(
            &config,
            format!(
                "version: 0.1\nhttp: {{addr: '{registry}'}}\nstorage: {{filesystem: {{rootdirectory: '{}'}}}}\n",
                storage.display()
            ),
        )?;
        fs::create_dir_all(directory.join("minio/images"))?;
        let mut command = Command::new("minio");
        command
            .args(["server", "--address", &minio.to_string()])
            .arg(directory.join("minio"));
        command.envs(
            ["MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"].map(|name| (name, "off")),
        );
        let processes = [
            spawn(
                command
                    .env("MINIO_ROOT_USER", KEY)
                    .env("MINIO_ROOT_PASSWORD", SECRET),
                &directory.join("minio.log"),
            )?,
            spawn(
                Command::new("docker-registry").arg("serve").arg(config),
                &directory.join("registry.log"),
            )?,
        ];
        let mut curl = Command::new("curl");
        curl.args("-fs --noproxy * --retry 60 --retry-delay 1 --retry-all-errors -X PUT --aws-sigv4 aws:amz:us-east-1:s3".split(' '));
        curl.args([
            "-u",
            &format!("{KEY}:{SECRET}"),
            "-H",
            "x-amz-content-sha256: UNSIGNED-PAYLOAD",
            "--data-binary",
            POLICY,
        ]);
        ensure!(
            curl.arg(format!("http://{minio}/images?policy="))
                .status()?
                .success(),
            "MinIO did not start"
        );
        let runtime = Runtime::new()?;
        let link = runtime.block_on(Network::start(
            &[NODES, MINIO],
            |from, _| if from == NODES { proxy } else { at(2) },
            |_| minio,
            seed,
        ))?;
        let settings = format!(
            "\n[bucket]\nurl = \"s3://images\"\nendpoint = \"http://{proxy}\"\nregion = \"us-east-1\"\naccess_key_id = \"{KEY}\"\n\
             secret_access_key = \"{SECRET}\"\noptions = [\"skip_signature=true\"]\nheartbeat_ms = 1000\n"
        );
        Ok(Outside {
            registry,
            storage,
            minio,
            objects: directory.join("minio/images"),
            settings,
            link,
            _running: (runtime, processes),
        })
    }

    /// Between the nodes and the bucket, both ways.
    pub(crate) fn set_weather(&self, weather: Weather) {
        self.link.set(NODES, MINIO, weather);
        self.link.set(MINIO, NODES, weather);
    }
}
