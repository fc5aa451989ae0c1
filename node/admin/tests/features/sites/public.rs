//! A stand-in for Docker Hub on loopback, without the referrers API.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use oci::{Digest, Tag, media_type};
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::content::{self, Content, digest_of};

pub(super) const SLOW: std::time::Duration = std::time::Duration::from_secs(4);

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
    /// The requests that contain this text never get a response.
    Hanging(&'static str),
    /// Each HEAD request for a manifest takes longer than a pull waits for a check.
    Slow,
    /// Every request is sent to a token endpoint that does not exist.
    Challenging,
}

pub(super) struct Public {
    pub(super) url: String,
    paths: Paths,
    mode: Arc<Mutex<Mode>>,
    abandoned: Arc<AtomicUsize>,
}

impl Public {
    pub(super) async fn start() -> Public {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let public = Public {
            url: format!("http://{}", listener.local_addr().unwrap()),
            paths: Arc::new(Mutex::new([("/v2/".to_owned(), "{}".to_owned())].into())),
            mode: Arc::default(),
            abandoned: Arc::default(),
        };
        let (paths, mode) = (public.paths.clone(), public.mode.clone());
        let abandoned = public.abandoned.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(
                    stream,
                    paths.clone(),
                    mode.clone(),
                    abandoned.clone(),
                ));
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

    /// Sets the tag list, which a sync rule needs.
    pub(super) fn list_tags(&self, repository: &str, tags: &[&str]) {
        let path = format!("/v2/{repository}/tags/list");
        let body = json!({ "name": repository, "tags": tags }).to_string();
        self.paths.lock().unwrap().insert(path, body);
    }

    /// Publishes a referrer, and lists it under the fallback tag of its subject.
    pub(super) fn attach(&self, repository: &str, subject: &Digest, referrer: &Content) {
        self.publish(repository, &referrer.digest.to_string(), referrer);
        let list = content::index(std::slice::from_ref(referrer), vec![0]);
        self.publish(repository, Tag::fallback(subject).as_str(), &list);
    }

    /// Returns the number of hanging requests that their clients have given up.
    pub(super) fn abandoned(&self) -> usize {
        self.abandoned.load(Ordering::Relaxed)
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

async fn serve(
    stream: TcpStream,
    paths: Paths,
    mode: Arc<Mutex<Mode>>,
    abandoned: Arc<AtomicUsize>,
) -> std::io::Result<()> {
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
        let current = *mode.lock().unwrap();
        let page = match current {
            Mode::Hanging(part) if path.contains(part) => {
                drop(stream.read_line(&mut String::new()).await);
                abandoned.fetch_add(1, Ordering::Relaxed);
                return Ok(());
            }
            Mode::Up | Mode::Slow | Mode::Hanging(_) => None,
            Mode::Challenging => Some(if path == "/token" { 404 } else { 401 }),
            Mode::Page(status) => Some(status),
            Mode::Failing(method, part, status) => {
                (head.starts_with(method) && path.contains(part)).then_some(status)
            }
        };
        let (status, headers, body) = match (page, paths.lock().unwrap().get(path).cloned()) {
            (Some(401), _) if matches!(current, Mode::Challenging) => {
                let realm = format!("http://{}/token", stream.get_ref().local_addr()?);
                let headers = format!("text/plain\r\nWWW-Authenticate: Bearer realm=\"{realm}\"");
                (401, headers, String::new())
            }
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
        if matches!(current, Mode::Slow) && head.starts_with("HEAD") && path.contains("/manifests/")
        {
            tokio::time::sleep(SLOW).await;
        }
        stream.write_all(response.as_bytes()).await?;
    }
}
