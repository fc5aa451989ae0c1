//! A registry client that pushes and pulls as Docker does.

use std::convert::Infallible;
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, HOST, LOCATION};
use http::{Method, Request, Response, StatusCode, Uri};
use http_body_util::BodyExt as _;

use crate::cluster::Cluster;
use crate::images::{Content, Image};
use crate::network::{ip, machine_at};
use crate::oracles::acknowledgement;
use crate::plan::Planted;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const FRAME_BYTES: usize = 64 << 10;

/// Why a request or a whole push or pull failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The node was unreachable, slow, or said that it could not do it now.
    Unavailable(String),
    /// A 404.
    NotFound(String),
    /// Other bytes than those that were pushed.
    Wrong(String),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Failure::Unavailable(text) | Failure::NotFound(text) | Failure::Wrong(text)) = self;
        f.write_str(text)
    }
}

impl std::error::Error for Failure {}

type Outcome<T> = Result<T, Failure>;

/// A client of one node. Its own link never fails.
#[derive(Clone, Copy)]
pub struct Client<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) machine: usize,
    /// Decides its address, and so its route.
    pub(crate) region: usize,
}

impl Client<'_> {
    /// The same node, asked from an address in `region`.
    #[must_use]
    pub fn asking_from(self, region: usize) -> Self {
        Client { region, ..self }
    }

    /// Sends one request, and reads the whole response.
    ///
    /// # Errors
    /// No complete response came.
    pub async fn request(
        &self,
        method: Method,
        target: &str,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Outcome<Response<Bytes>> {
        let failed = |why: &dyn fmt::Display| {
            Failure::Unavailable(format!(
                "{method} {target:.80} on machine {}: {why}",
                self.machine
            ))
        };
        match self.cluster.site.planted {
            Some(Planted::AlwaysReady) if target.starts_with("/readyz") => {
                return Ok(Response::default());
            }
            Some(Planted::LostUploads) if method == Method::POST => return Err(failed(&"lost")),
            _ => {}
        }
        let (handler, dead) = self.cluster.machines[self.machine]
            .http()
            .ok_or_else(|| failed(&"connection refused"))?;
        let mut request = Request::builder()
            .method(method.clone())
            .uri(target)
            .header(HOST, format!("{}:5000", ip(self.machine)))
            .header(CONTENT_LENGTH, body.len());
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request
            .body(streamed(&body))
            .map_err(|error| failed(&error))?;
        let address = IpAddr::from([10, u8::try_from(self.region).unwrap_or(0), 0, 1]);
        let exchange = async {
            let (head, body) = handler.call(address, request).await.into_parts();
            body.collect()
                .await
                .map(|body| Response::from_parts(head, body.to_bytes()))
        };
        match tokio::time::timeout(REQUEST_TIMEOUT, dead.run_until_cancelled(exchange)).await {
            Ok(Some(response)) => response.map_err(|error| failed(&error)),
            Ok(None) => Err(failed(&"connection reset")),
            Err(_) => Err(failed(&"timed out")),
        }
    }

    /// A request without headers or a body.
    ///
    /// # Errors
    /// As [`Client::request`].
    pub async fn ask(&self, method: Method, target: &str) -> Outcome<Response<Bytes>> {
        self.request(method, target, &[], Bytes::new()).await
    }

    fn expect(
        &self,
        status: StatusCode,
        what: &str,
        response: Response<Bytes>,
    ) -> Outcome<Response<Bytes>> {
        if response.status() == status {
            return Ok(response);
        }
        let body = String::from_utf8_lossy(response.body());
        let text = format!(
            "{what} on machine {}: {} {:.300}",
            self.machine,
            response.status().as_u16(),
            body.trim()
        );
        Err(if response.status() == StatusCode::NOT_FOUND {
            Failure::NotFound(text)
        } else {
            Failure::Unavailable(text)
        })
    }

    /// `/readyz`.
    ///
    /// # Errors
    /// The reason.
    pub async fn ready(&self) -> Outcome<()> {
        self.expect(
            StatusCode::OK,
            "/readyz",
            self.ask(Method::GET, "/readyz").await?,
        )
        .map(drop)
    }

    /// Uploads the blobs that the node lacks, and then the manifests.
    ///
    /// # Errors
    /// The first request that failed.
    pub async fn push(&self, image: &Image) -> Outcome<()> {
        futures::future::try_join_all(image.blobs.iter().map(|blob| self.push_blob(image, blob)))
            .await?;
        for child in &image.children {
            self.put_manifest(&image.repository, &child.digest.to_string(), child)
                .await?;
        }
        self.put_new_tag(&image.repository, &image.tag, &image.manifest)
            .await?;
        acknowledgement::check_image(self.cluster, image).await;
        Ok(())
    }

    /// Pushes a manifest under a tag that no other client writes.
    pub(crate) async fn put_new_tag(
        &self,
        repository: &str,
        tag: &str,
        manifest: &Content,
    ) -> Outcome<()> {
        let response = self.put_manifest(repository, tag, manifest).await?;
        acknowledgement::check_tag(self.cluster, repository, tag, revision(&response));
        Ok(())
    }

    pub(crate) async fn put_manifest(
        &self,
        repository: &str,
        reference: &str,
        manifest: &Content,
    ) -> Outcome<Response<Bytes>> {
        let target = format!("/v2/{repository}/manifests/{reference}");
        let headers = [(CONTENT_TYPE.as_str(), manifest.media_type)];
        let response = self
            .request(Method::PUT, &target, &headers, manifest.bytes.clone())
            .await?;
        self.expect(StatusCode::CREATED, "PUT of a manifest", response)
    }

    async fn push_blob(&self, image: &Image, blob: &Content) -> Outcome<()> {
        let (repository, digest) = (&image.repository, blob.digest);
        let found = self
            .ask(Method::HEAD, &format!("/v2/{repository}/blobs/{digest}"))
            .await?;
        if found.status() != StatusCode::NOT_FOUND {
            return self
                .expect(StatusCode::OK, "HEAD of a blob", found)
                .map(drop);
        }
        let mount = image
            .mount_from
            .as_ref()
            .map(|from| format!("?mount={digest}&from={from}"));
        let target = format!(
            "/v2/{repository}/blobs/uploads/{}",
            mount.unwrap_or_default()
        );
        let mut opened = self.ask(Method::POST, &target).await?;
        if opened.status() == StatusCode::CREATED {
            self.cluster.count("mounts");
            return Ok(());
        }
        opened = self.expect(StatusCode::ACCEPTED, "POST of an upload", opened)?;
        // Docker sends the bytes in a PATCH, and containerd in the PUT.
        let mut body = blob.bytes.clone();
        if digest.as_bytes()[0].is_multiple_of(2) {
            let sent = self
                .request(
                    Method::PATCH,
                    location(&opened)?,
                    &[],
                    std::mem::take(&mut body),
                )
                .await?;
            opened = self.expect(StatusCode::ACCEPTED, "PATCH of an upload", sent)?;
        }
        let upload = location(&opened)?;
        let target = format!(
            "{upload}{}digest={digest}",
            if upload.contains('?') { '&' } else { '?' }
        );
        let closed = self.request(Method::PUT, &target, &[], body).await?;
        self.expect(StatusCode::CREATED, "PUT of an upload", closed)?;
        acknowledgement::check_blob(self.cluster, image, &digest).await;
        Ok(())
    }

    /// Reads the tag and all that it needs, and compares every byte.
    ///
    /// # Errors
    /// The first request that failed.
    pub async fn pull(&self, image: &Image) -> Outcome<()> {
        let repository = &image.repository;
        self.get(
            &format!("/v2/{repository}/manifests/{}", image.tag),
            &image.manifest,
        )
        .await?;
        for child in &image.children {
            self.get(
                &format!("/v2/{repository}/manifests/{}", child.digest),
                child,
            )
            .await?;
        }
        let get = async |blob: &Content| {
            self.get(&format!("/v2/{repository}/blobs/{}", blob.digest), blob)
                .await
        };
        let mut gets = Vec::new();
        for blob in &image.blobs {
            gets.push(get(blob));
        }
        futures::future::try_join_all(gets).await.map(drop)
    }

    async fn get(&self, target: &str, content: &Content) -> Outcome<()> {
        let mut client = *self;
        let mut response = self.ask(Method::GET, target).await?;
        if response.status() == StatusCode::TEMPORARY_REDIRECT {
            let wrong = || Failure::Wrong(format!("GET {target} was redirected to no node"));
            let url: Uri = location(&response)?.parse().map_err(|_| wrong())?;
            client.machine = url.host().and_then(machine_at).ok_or_else(wrong)?;
            self.cluster.count("redirects");
            response = client
                .ask(
                    Method::GET,
                    url.path_and_query().ok_or_else(wrong)?.as_str(),
                )
                .await?;
        }
        let response = client.expect(StatusCode::OK, &format!("GET {target:.50}"), response)?;
        if *response.body() == content.bytes {
            Ok(())
        } else {
            Err(Failure::Wrong(format!(
                "GET {target} on machine {} gave other bytes",
                client.machine
            )))
        }
    }

    /// Deletes the tagged manifest, and then its children.
    ///
    /// # Errors
    /// The first request that failed.
    pub async fn delete(&self, image: &Image) -> Outcome<()> {
        for manifest in [&image.manifest].into_iter().chain(&image.children) {
            let target = format!("/v2/{}/manifests/{}", image.repository, manifest.digest);
            let response = self.ask(Method::DELETE, &target).await?;
            // An earlier attempt may have got this far.
            if response.status() != StatusCode::NOT_FOUND {
                self.expect(StatusCode::ACCEPTED, "DELETE of a manifest", response)?;
            }
        }
        Ok(())
    }
}

/// Returns the log index that the response reflects.
pub(crate) fn revision(response: &Response<Bytes>) -> Option<u64> {
    let header = response.headers().get("argosy-revision")?;
    header.to_str().ok()?.parse().ok()
}

fn location(response: &Response<Bytes>) -> Outcome<&str> {
    let location = response
        .headers()
        .get(LOCATION)
        .and_then(|value| value.to_str().ok());
    location.ok_or_else(|| Failure::Wrong(format!("a {} has no Location", response.status())))
}

fn streamed(bytes: &Bytes) -> Body {
    if bytes.len() <= FRAME_BYTES {
        return bytes.clone().into();
    }
    let frames = Vec::from_iter(
        bytes
            .chunks(FRAME_BYTES)
            .map(|frame| Ok::<_, Infallible>(bytes.slice_ref(frame))),
    );
    Body::from_stream(futures::stream::iter(frames))
}
