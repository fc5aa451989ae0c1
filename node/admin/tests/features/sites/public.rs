//! A stand-in for Docker Hub on loopback, without the referrers API.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use oci::{Digest, Tag, media_type};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::content::{Content, digest_of};

/// Bodies by their path.
type Paths = Arc<Mutex<BTreeMap<String, String>>>;

/// How the registry's address responds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Mode {
    #[default]
    Up,
    /// Every request gets a web page with this status.
    Page(u16),
    /// Only the requests that start with the first text and contain the second get a web page with this status.
    Failing(&'static str, &'static str, u16),
}

pub(super) struct Public {
    pub(super) url: String,
    paths: Paths,
    mode: Arc<Mutex<Mode>>,
}

impl Public {
    pub(super) async fn start() -> Public {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let public = Public {
            url: format!("http://{}", listener.local_addr().unwrap()),
            paths: Arc::new(Mutex::new([("/v2/".to_owned(), "{}".to_owned())].into())),
            mode: Arc::default(),
        };
        let (paths, mode) = (public.paths.clone(), public.mode.clone());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, paths.clone(), mode.clone()));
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

    pub(super) fn set_mode(&self, mode: Mode) {
        *self.mode.lock().unwrap() = mode;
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

async fn serve(stream: TcpStream, paths: Paths, mode: Arc<Mutex<Mode>>) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    let mut stream = BufReader::new(stream);
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if stream.read_line(&mut head).await? == 0 {
                return Ok(());
            }
        }
        let path = head.split([' ', '?']).nth(1).unwrap();
        let page = match *mode.lock().unwrap() {
            Mode::Up => None,
            Mode::Page(status) => Some(status),
            Mode::Failing(method, part, status) => {
                (head.starts_with(method) && path.contains(part)).then_some(status)
            }
        };
        let (status, headers, body) = match (page, paths.lock().unwrap().get(path).cloned()) {
            (Some(status), _) => (status, "text/html".to_owned(), "<p>Back soon".to_owned()),
            (None, Some(body)) => {
                let kind = if body.contains(media_type::OCI_INDEX) {
                    media_type::OCI_INDEX
                } else {
                    media_type::OCI_MANIFEST
                };
                let headers = format!("{kind}\r\nDocker-Content-Digest: {}", digest_of(&body));
                (200, headers, body)
            }
            (None, None) => (404, "text/plain".to_owned(), String::new()),
        };
        let response = format!(
            "HTTP/1.1 {status} -\r\nContent-Type: {headers}\r\nContent-Length: {}\r\n\r\n{}",
            body.len(),
            if head.starts_with("HEAD") { "" } else { &body },
        );
        stream.write_all(response.as_bytes()).await?;
    }
}
