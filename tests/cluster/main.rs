//! Whole nodes in one process, with their stores on disk and their servers on loopback.

use std::path::Path;
use std::time::Duration;

use node::assemble::Node;
use node::config::{self, Config};
use oci::{Algorithm, Digest};
use reqwest::{Client, Method, StatusCode};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, LocalSet};
use trust::ClusterSecret;

const HTTP_PORT: u16 = 9490;
const GRPC_PORT: u16 = 9491;

/// Each process has loopback addresses of its own, so no port can be taken.
fn host(id: u8) -> String {
    let [.., high, low] = std::process::id().to_be_bytes();
    format!("127.{}.{high}.{low}", 100 + id)
}

fn configuration(home: &Path, id: u8) -> Config {
    let members = [1, 2, 3].map(|id| format!("{{ id = {id}, grpc = '{}:{GRPC_PORT}' }}", host(id)));
    let (file, host, members) = (
        home.join(format!("{id}.toml")),
        host(id),
        members.join(", "),
    );
    let home = home.display();
    let text = format!(
        "node = {{ id = {id}, data_dir = '{home}/{id}' }}
         http.listen = '{host}:{HTTP_PORT}'
         grpc.listen = '{host}:{GRPC_PORT}'
         cluster = {{ secret_file = '{home}/secret', members = [{members}] }}
         raft = {{ heartbeat_ms = 500, election_min_ms = 1500, election_max_ms = 3000 }}
         storage.reserve_bytes = 0
         limits.stop_notice_ms = 0"
    );
    std::fs::write(&file, text).expect("the directory is writable");
    config::load(Some(&file), [], &[])
        .expect("the configuration is valid")
        .config
}

struct Running {
    id: u8,
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Running {
    async fn start(home: &Path, id: u8) -> Running {
        let node = Box::pin(Node::start(&configuration(home, id)))
            .await
            .expect("the node starts");
        let (stop, stopped) = oneshot::channel();
        let task = tokio::task::spawn_local(async move {
            tokio::select! {
                Err(error) = node.run() => panic!("node {id} failed: {error}"),
                _ = stopped => {}
            }
            node.stop().await;
        });
        Running { id, stop, task }
    }

    async fn stop(self) {
        drop(self.stop);
        self.task.await.expect("the node ran until it was stopped");
    }

    async fn request(&self, method: Method, path: &str, body: &[u8]) -> (StatusCode, Vec<u8>) {
        let client = Client::builder().no_proxy().build().expect("a client");
        let url = format!("http://{}:{HTTP_PORT}{path}", host(self.id));
        let request = client
            .request(method, url)
            .header("content-type", oci::MediaType::oci_manifest().as_str());
        let response = request
            .body(body.to_vec())
            .send()
            .await
            .expect("a response");
        (
            response.status(),
            response.bytes().await.expect("a body").into(),
        )
    }

    async fn wait_ready(&self) {
        while self.request(Method::GET, "/readyz", b"").await.0 != StatusCode::OK {
            assert!(!self.task.is_finished());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Returns the path and the content of the manifest and of its blob.
    async fn push(&self, tag: &str) -> [(String, Vec<u8>); 2] {
        let config = serde_json::json!({ "tag": tag }).to_string().into_bytes();
        let digest = Digest::of(Algorithm::Sha256, &config);
        let manifest = serde_json::json!({
            "schemaVersion": 2,
            "config": { "mediaType": "application/vnd.oci.image.config.v1+json", "digest": digest.to_string(), "size": config.len() },
            "layers": [],
        });
        let (path, manifest) = (
            format!("/v2/app/manifests/{tag}"),
            manifest.to_string().into_bytes(),
        );
        let upload = format!("/v2/app/blobs/uploads/?digest={digest}");
        assert_eq!(
            self.request(Method::POST, &upload, &config).await.0,
            StatusCode::CREATED
        );
        assert_eq!(
            self.request(Method::PUT, &path, &manifest).await.0,
            StatusCode::CREATED
        );
        [
            (path, manifest),
            (format!("/v2/app/blobs/{digest}"), config),
        ]
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_of_three_nodes_serve_what_the_third_accepted() {
    // `Node::run` is not `Send`.
    LocalSet::new()
        .run_until(async {
            let home = tempfile::tempdir().unwrap();
            ClusterSecret::generate()
                .save(&home.path().join("secret"))
                .unwrap();
            let first = Running::start(home.path(), 1).await;
            let others = [
                Running::start(home.path(), 2).await,
                Running::start(home.path(), 3).await,
            ];
            for node in others.iter().chain([&first]) {
                node.wait_ready().await;
            }
            let before = first.push("before").await;
            first.stop().await;
            let after = others[0].push("after").await;
            for node in &others {
                for (path, content) in before.iter().chain(&after) {
                    assert_eq!(
                        node.request(Method::GET, path, b"").await,
                        (StatusCode::OK, content.clone())
                    );
                }
            }
            for node in others {
                node.stop().await;
            }
        })
        .await;
}
