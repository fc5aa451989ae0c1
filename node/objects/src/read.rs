//! Reads that tell a failure of one object from a failure of the store.
//!
//! No status says which it is: MinIO answers bit rot with 503, and Ceph an absent key with 403. So the object is read in turn
//! with another one, each without retries. It is unreadable only if it fails every time and the other never does.

use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _, future, stream};
use object_store::path::Path;
use object_store::{Attribute, Error, GetOptions, GetRange, ObjectMeta, Result};

use crate::Client;
use crate::failure::{Failure, Page, Unreadable, cause};
use crate::transport::SingleAttempt;

/// Attempts between two reads of the other object. They vary, or a balancer's round robin could send them all to its one bad
/// backend. A store that fails at random makes an intact object look unreadable in at most 1 of 10,000 reads.
const ROUNDS: [usize; 5] = [1, 2, 3, 1, 2];
const ROUND_PAUSE: Duration = Duration::from_millis(50);
/// Other objects may be unreadable too.
const CONTROLS_MAX: usize = 8;

/// An object that is being read.
pub struct Object {
    /// Of the whole object.
    pub meta: ObjectMeta,
    /// It resumes by itself, and its errors are diagnosed too.
    pub bytes: BoxStream<'static, Result<Bytes>>,
}

fn generic(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::Generic {
        store: "object store",
        source: Box::new(error),
    }
}

impl Client {
    /// Reads from `offset_bytes` on. [`Failure::of`] says what an error means.
    pub async fn read(&self, path: &Path, offset_bytes: u64) -> Result<Object> {
        let Object { meta, bytes } = self.open_at(path, offset_bytes).await?;
        let state = (self.clone(), meta.clone(), offset_bytes, bytes);
        let resuming = stream::try_unfold(state, |(client, meta, at, mut bytes)| async move {
            let piece = match bytes.try_next().await {
                Err(_) if at >= meta.size => None,
                Err(error) => {
                    let rest = Box::pin(client.open_at(&meta.location, at)).await?;
                    if rest.meta.e_tag != meta.e_tag {
                        return Err(error);
                    }
                    bytes = rest.bytes;
                    bytes.try_next().await?
                }
                Ok(piece) => piece,
            };
            Ok(piece.map(|piece| {
                let at = at + piece.len() as u64;
                (piece, (client, meta, at, bytes))
            }))
        });
        Ok(Object {
            meta,
            bytes: resuming.boxed(),
        })
    }

    /// Whether the listing of its folder has the object.
    async fn is_listed(&self, path: &Path) -> Result<bool> {
        Ok(self.listed_size(path).await?.is_some())
    }

    async fn listed_size(&self, path: &Path) -> Result<Option<u64>> {
        let folder = path.parent().filter(|folder| !folder.as_ref().is_empty());
        match self.objects.list_with_delimiter(folder.as_ref()).await {
            Ok(listed) => {
                let found = listed.objects.iter().find(|one| one.location == *path);
                Ok(found.map(|one| one.size))
            }
            // The bucket is missing, or a proxy responds in its place.
            Err(Error::NotFound { source, .. }) => Err(generic(std::io::Error::other(source))),
            Err(error) => Err(error),
        }
    }

    /// Succeeds once the first bytes have arrived.
    async fn attempt(&self, path: &Path, range: Option<GetRange>, retries: bool) -> Result<Object> {
        let mut options = GetOptions {
            range,
            ..GetOptions::default()
        };
        if !retries {
            options.extensions.insert(SingleAttempt::default());
        }
        let found = self.objects.get_opts(path, options).await?;
        let meta = found.meta.clone();
        let content_type = found.attributes.get(&Attribute::ContentType);
        // Some stores guess the type of a blob, so this alone proves nothing.
        let may_be_page =
            meta.e_tag.is_none() || content_type.is_some_and(|text| text.contains("html"));
        if may_be_page && self.listed_size(path).await? != Some(meta.size) {
            return Err(generic(Page {
                is_not_found: false,
            }));
        }
        let mut rest = found
            .into_stream()
            .try_filter(|piece| future::ready(!piece.is_empty()))
            .fuse();
        let first = rest.try_next().await?;
        Ok(Object {
            meta,
            bytes: stream::iter(first.map(Ok)).chain(rest).boxed(),
        })
    }

    async fn open_at(&self, path: &Path, offset_bytes: u64) -> Result<Object> {
        let range = (offset_bytes > 0).then_some(GetRange::Offset(offset_bytes));
        let error = match self.attempt(path, range.clone(), false).await {
            Ok(object) => return Ok(object),
            Err(error) => error,
        };
        if let Some(outcome) = Box::pin(self.diagnose(path, &range, error)).await? {
            return Ok(outcome);
        }
        match self.attempt(path, range, true).await {
            // Nothing has shown that the store works.
            Err(Error::NotFound { source, .. }) if self.is_listed(path).await? => {
                Err(generic(std::io::Error::other(source)))
            }
            outcome => outcome,
        }
    }

    /// `None` if the store itself may be at fault, which retries can outlast.
    async fn diagnose(
        &self,
        path: &Path,
        range: &Option<GetRange>,
        mut error: Error,
    ) -> Result<Option<Object>> {
        let failure = Failure::of(&error);
        let page = cause::<Page>(&error).map(|page| page.is_not_found);
        let may_be_absent = page.unwrap_or(!matches!(failure, Failure::Down | Failure::Throttled));
        if may_be_absent && !self.is_listed(path).await? {
            return Err(Error::NotFound {
                path: path.to_string(),
                source: Box::new(error),
            });
        } else if failure == Failure::Throttled || page.is_some() {
            return Ok(None);
        }
        let others = self.objects.list(Some(&self.root));
        let mut controls: Vec<ObjectMeta> = others
            .try_filter(|other| future::ready(other.size > 0 && other.location != *path))
            .take(CONTROLS_MAX)
            .try_collect()
            .await
            .map_err(generic)?;
        let is_alone = controls.is_empty();
        self.drop_unreadable(&mut controls).await;
        // All of those may be damaged too. What lies at the top is written often, but may have other permissions.
        if controls.is_empty() && !is_alone && failure != Failure::Denied {
            let top = self.objects.list_with_delimiter(Some(&self.root)).await;
            controls = top.map_err(generic)?.objects;
            controls.retain(|other| other.size > 0 && other.location != *path);
            controls.truncate(CONTROLS_MAX);
            self.drop_unreadable(&mut controls).await;
        }
        // With no other object, the listing must do as the proof. It shows nothing about the right to read.
        if controls.is_empty() && (!is_alone || failure == Failure::Denied) {
            return Ok(None);
        }
        for attempts in ROUNDS {
            tokio::time::sleep(ROUND_PAUSE).await;
            for _ in 0..attempts {
                error = match self.attempt(path, range.clone(), false).await {
                    Ok(object) => return Ok(Some(object)),
                    Err(error) if Failure::of(&error) != failure => return Ok(None),
                    Err(error) => error,
                };
            }
            if let Some(control) = controls.last()
                && !self.is_readable(control).await
            {
                return Ok(None);
            }
        }
        if (failure == Failure::Absent || is_alone) && !self.is_listed(path).await? {
            return Err(error);
        }
        Err(generic(Unreadable {
            path: path.to_string(),
            source: error,
        }))
    }

    /// Afterwards the last one, if any is left, is readable.
    async fn drop_unreadable(&self, controls: &mut Vec<ObjectMeta>) {
        while let Some(control) = controls.last()
            && !self.is_readable(control).await
        {
            controls.pop();
        }
    }

    async fn is_readable(&self, object: &ObjectMeta) -> bool {
        let first_byte = Some(GetRange::Bounded(0..1));
        let read = self.attempt(&object.location, first_byte, false).await;
        read.is_ok()
    }
}
