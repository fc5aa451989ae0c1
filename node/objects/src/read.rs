//! Reads objects, and distinguishes a damaged object from a failure of the whole store.
//!
//! The HTTP status is not enough: MinIO reports bit rot with 503, and Ceph reports a missing key with 403. After a
//! failure, the object and a second "control" object are therefore read alternately, without retries. The object counts
//! as unreadable only if it fails every time and the control object never does.

use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _, future, stream};
use object_store::path::Path;
use object_store::{Attribute, Error, GetOptions, GetRange, ObjectMeta, Result};

use crate::Client;
use crate::failure::{Failure, Page, Unreadable, cause, is_archived};
use crate::transport::SingleAttempt;

/// The number of attempts to read the failing object between two reads of a control object. The numbers vary, so that a
/// round-robin load balancer cannot send all attempts to the same bad backend.
///
/// A store that fails at random makes an intact object look unreadable in at most 1 of 10,000 reads.
const ROUNDS: [usize; 5] = [1, 2, 3, 1, 2];
const ROUND_PAUSE: Duration = Duration::from_millis(50);
/// The maximum number of control objects that are read to prove that the store works. Several are needed, because some
/// of them may be unreadable too.
const CONTROLS_MAX: usize = 8;

/// An object that is being read.
pub struct Object {
    /// The metadata of the whole object, even if the read starts at an offset.
    pub meta: ObjectMeta,
    /// The object's content. The stream resumes automatically after an interruption, and [`Failure::of`] can classify
    /// its errors.
    pub bytes: BoxStream<'static, Result<Bytes>>,
}

fn generic(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::Generic {
        store: "object store",
        source: Box::new(error),
    }
}

impl Client {
    /// Reads an object, starting at `offset_bytes`. Use [`Failure::of`] to classify an error.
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

    /// Returns true if the object appears in the listing of its parent prefix.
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
            // A 404 for a listing does not mean that the object is absent. Either the bucket is missing, or a proxy
            // sent the response.
            Err(Error::NotFound { source, .. }) => Err(generic(std::io::Error::other(source))),
            Err(error) => Err(error),
        }
    }

    /// Starts reading the object, and returns once the first bytes have arrived.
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
        // The response may be a proxy's error page. Some stores guess an HTML content type for real blobs, so confirm
        // by comparing the size with the listing.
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
            // The store says that this object is archived, so do not compare it with a control object. That object may
            // be archived too.
            Err(error) if is_archived(&error) => return Err(error),
            Err(error) => error,
        };
        if let Some(outcome) = Box::pin(self.diagnose(path, &range, error)).await? {
            return Ok(outcome);
        }
        match self.attempt(path, range, true).await {
            // The read returned 404, but the object appears in the listing, and no other read has shown that the store
            // works. Report the 404 as a store failure, not as a missing object.
            Err(Error::NotFound { source, .. }) if self.is_listed(path).await? => {
                Err(generic(std::io::Error::other(source)))
            }
            outcome => outcome,
        }
    }

    /// Determines why a read failed, by reading the object again. If one of these reads succeeds, returns the object.
    /// If the object is absent or unreadable, returns an error. If the whole store may be failing, returns `None`, and
    /// the caller should retry.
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
        // All control objects tried so far may be damaged too, so try the top-level objects, which are rewritten often.
        // Skip this if the read was denied, because the top-level objects may have different permissions and would
        // prove nothing.
        if controls.is_empty() && !is_alone && failure != Failure::Denied {
            let top = self.objects.list_with_delimiter(Some(&self.root)).await;
            controls = top.map_err(generic)?.objects;
            controls.retain(|other| other.size > 0 && other.location != *path);
            controls.truncate(CONTROLS_MAX);
            self.drop_unreadable(&mut controls).await;
        }
        // If the store has no other object, the successful listing counts as proof that the store works. The listing is
        // not enough if the read was denied, because listing and reading need different permissions.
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

    /// Removes objects from the end of `controls` until the last one is readable or none is left.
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
