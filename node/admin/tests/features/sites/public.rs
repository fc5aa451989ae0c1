//! A stand-in for Docker Hub on loopback, without the referrers API.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use oci::{Digest, Tag, media_type};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::content::{Content, digest_of};

/// Bodies by their path.
type Paths = Arc<Mutex<BTreeMap<String, String>>>;

pub(super) struct Public {
    pub(super) url: String,
    paths: Paths,
}

impl Public {
    pub(super) async fn start() -> Public {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let public = Public {
            url: format!("http://{}", listener.local_addr().unwrap()),
            paths: Paths::default(),
        };
        let paths = public.paths.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, paths.clone()));
            }
        });
        public
    }

    pub(super) fn publish(&self, repository: &str, tag: &str, image: &Content) {
        let mut paths = self.paths.lock().unwrap();
        for reference in [tag.to_owned(), image.digest.to_string()] {
            let path = format!("/v2/{repository}/manifests/{reference}");
            paths.insert(path, image.body.clone());
        }
        for blob in &image.blobs {
            let path = format!("/v2/{repository}/blobs/{}", digest_of(blob));
            paths.insert(path, blob.clone());
        }
    }

    pub(super) fn withdraw(&self, repository: &str, tag: &Tag) {
        let path = format!("/v2/{repository}/manifests/{tag}");
        self.paths.lock().unwrap().remove(&path);
    }

    pub(super) fn resolve(&self, repository: &str, reference: &str) -> Option<Digest> {
        let path = format!("/v2/{repository}/manifests/{reference}");
        let paths = self.paths.lock().unwrap();
        paths.get(&path).map(|body| digest_of(body))
    }
}

async fn serve(stream: TcpStream, paths: Paths) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    let mut stream = BufReader::new(stream);
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if stream.read_line(&mut head).await? == 0 {
                return Ok(());
            }
        }
        let path = head.split(' ').nth(1).unwrap();
        let found = paths.lock().unwrap().get(path).cloned();
        let status = found.as_ref().map_or("404 Not Found", |_| "200 OK");
        let body = found.unwrap_or_default();
        let response = format!(
            "HTTP/1.1 {status}\r\nContent-Type: {}\r\nDocker-Content-Digest: {}\r\nContent-Length: {}\r\n\r\n{}",
            media_type::OCI_MANIFEST,
            digest_of(&body),
            body.len(),
            if head.starts_with("HEAD") { "" } else { &body },
        );
        stream.write_all(response.as_bytes()).await?;
    }
}
