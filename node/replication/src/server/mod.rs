//! What other nodes ask of this one, over gRPC.

mod fetch;
mod push;
mod relay;
#[cfg(test)]
mod tests;
mod upload;

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt as _};
use metadata::ids::{LogIndex, TicketId};
use oci::Digest;
use parking_lot::{Mutex, MutexGuard};
use proto::blob as wire;
use proto::blob::blob_service_server::{BlobService, BlobServiceServer};
use proto::blob::push_blob_request::Part;
use runtime::Job;
use runtime::{Clients, MemoryLimit, Shutdown};
use storage::blob::BlobStore;
use storage::error::BlobError;
use storage::failpoints::blob_hit;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use self::push::Push;
use crate::convert::{self, malformed};
use crate::peers::{UploadAnswer, UploadRequest};
use crate::transport::MESSAGE_MAX_BYTES;
pub use crate::transport::tune;
use crate::{Replication, obstacles};

/// How often the contacts in a ping's response are updated.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The memory that one stream of a blob takes on this node, which is about one message.
const STREAM_BYTES: usize = 256 << 10;

const PADDING_MAX_BYTES: u32 = 64 << 10;

/// Serves upload sessions that this node owns. The caller may go away while it runs: whatever must not stop half-way
/// runs in a task of its own.
pub type UploadHandler =
    Arc<dyn Fn(UploadRequest) -> BoxFuture<'static, UploadAnswer> + Send + Sync>;

/// Told of blobs that another node asked for and that are missing or damaged here.
pub type DamageHandler = Arc<dyn Fn(Digest) + Send + Sync>;

/// Bounds of what other nodes may ask for at once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerOptions {
    /// Pushes into this node that bring bytes; idle ones wait for their turn again. The default follows the memory
    /// limit, up to 2,048.
    pub pushes_max: usize,
    /// A push that brought nothing for this long is idle. Default 5 s.
    pub idle_after: Duration,
    /// Small blobs being stored. Default 256.
    pub small_pushes_max: usize,
    /// Fetches from this node. The default follows the memory limit, up to 256.
    pub fetches_max: usize,
    /// How long the bytes of a broken push wait to be resumed. Default 60 s.
    pub resume_timeout: Duration,
}

impl Default for ServerOptions {
    fn default() -> Self {
        ServerOptions {
            pushes_max: (MemoryLimit::current().pool_bytes() / STREAM_BYTES).min(2_048),
            idle_after: Duration::from_secs(5),
            small_pushes_max: 256,
            fetches_max: (MemoryLimit::current().pool_bytes() / STREAM_BYTES).min(256),
            resume_timeout: Duration::from_secs(60),
        }
    }
}

/// The blob service of this node.
#[derive(Clone)]
pub struct BlobServer(Arc<Shared>);

struct Shared {
    blobs: Arc<dyn BlobStore>,
    uploads: UploadHandler,
    damage: OnceLock<DamageHandler>,
    replication: OnceLock<Weak<Replication>>,
    objects: OnceLock<Arc<dyn crate::objects::ObjectHolder>>,
    options: ServerOptions,
    clients: Clients,
    /// The cached fields of a ping's response. They are refreshed in the background, because they require a read.
    report: Mutex<wire::PingReply>,
    shutdown: Shutdown,
    pushes: Mutex<HashMap<String, push::Running>>,
    push_turns: Arc<Semaphore>,
    small_turns: Arc<Semaphore>,
    fetch_turns: Arc<Semaphore>,
}

impl BlobServer {
    /// `clients` are those of this node. Must be called within a tokio runtime: pushes that were cut by a restart and are not resumed are discarded
    /// in the background.
    pub fn new(
        blobs: Arc<dyn BlobStore>,
        uploads: UploadHandler,
        options: ServerOptions,
        clients: Clients,
        shutdown: Shutdown,
    ) -> BlobServer {
        let turns = |limit| Arc::new(Semaphore::new(limit));
        let server = BlobServer(Arc::new(Shared {
            push_turns: turns(options.pushes_max),
            small_turns: turns(options.small_pushes_max),
            fetch_turns: turns(options.fetches_max),
            pushes: Mutex::default(),
            blobs,
            uploads,
            damage: OnceLock::new(),
            replication: OnceLock::new(),
            objects: OnceLock::new(),
            options,
            clients,
            report: Mutex::default(),
            shutdown,
        }));
        let shared = server.0.clone();
        server
            .0
            .shutdown
            .spawn("push leftovers", push::discard_leftovers(shared));
        server
            .0
            .shutdown
            .background("report contacts", server.0.clone().keep_report());
        server
    }

    /// From now on `handler` is told of every blob that another node asked for in vain. The first handler stays.
    pub fn report_damage_to(&self, handler: DamageHandler) {
        let _ = self.0.damage.set(handler);
    }

    /// Lets backups and snapshots read through this node what only the bucket has.
    pub fn fall_back_to(&self, objects: Arc<dyn crate::objects::ObjectHolder>) {
        let _ = self.0.objects.set(objects);
    }

    /// Lets this node pass blobs on within its region.
    pub fn relay_through(&self, replication: &Arc<Replication>) {
        self.0
            .replication
            .get_or_init(|| Arc::downgrade(replication));
    }

    /// For a router tuned by [`tune`].
    pub fn into_service(self) -> BlobServiceServer<BlobServer> {
        BlobServiceServer::new(self)
            .max_decoding_message_size(MESSAGE_MAX_BYTES)
            .max_encoding_message_size(MESSAGE_MAX_BYTES)
    }
}

impl Shared {
    fn replication(&self) -> Option<Arc<Replication>> {
        self.replication.get()?.upgrade()
    }

    fn report(&self) -> MutexGuard<'_, wire::PingReply> {
        self.report.lock()
    }

    async fn keep_report(self: Arc<Self>) {
        let mut job = Job::new(
            &self.shutdown,
            "peer-report",
            "report contacts",
            REPORT_INTERVAL,
        );
        let mut awaits_offer = true;
        loop {
            let report = async {
                // It never becomes true while the node runs.
                awaits_offer = awaits_offer && self.blobs.awaits_offer().await.unwrap_or(false);
                self.report().awaits_offer = awaits_offer;
                let Some(own) = self.replication() else {
                    return;
                };
                own.awaits_offer.store(awaits_offer, Ordering::Relaxed);
                let contacts = own.connectivity().0.remove(&own.log.node_id());
                let contacts =
                    contacts.map(|all| convert::contacts_to_wire(&all, &own.heard_nodes()));
                self.report().contacts = contacts;
                let corrupt_last_copies = own.count_corrupt_last_copies().await;
                self.report().corrupt_last_copies = corrupt_last_copies;
            };
            job.observe(report).await;
        }
    }

    /// Cached blobs give way to those that are pushed.
    async fn make_room(&self, offset_bytes: u64, added_bytes: usize) {
        if let Some(replication) = self.replication() {
            replication
                .cache
                .make_room_to_append(offset_bytes, added_bytes)
                .await;
        }
    }

    /// A blob could not be read. Whether this node should have it is for the handler to find out.
    fn unreadable(&self, digest: &Digest) {
        if let Some(handler) = self.damage.get() {
            handler(*digest);
        }
    }
}

/// A turn, or the reason why there is none. Nobody waits: the peer has other nodes to turn to.
fn turn(turns: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, Status> {
    turns
        .clone()
        .try_acquire_owned()
        .map_err(|_| Status::resource_exhausted("too many transfers"))
}

/// What a peer is told about a failure of the store here.
fn blob_status(error: &BlobError) -> Status {
    match error {
        BlobError::NoSpace => Status::resource_exhausted(error.to_string()),
        BlobError::DigestMismatch { .. } => Status::data_loss(error.to_string()),
        BlobError::Corrupt { .. } => {
            tracing::error!(%error, "a stored blob is damaged");
            Status::data_loss(error.to_string())
        }
        _ => {
            tracing::warn!(%error, "failed to serve a peer from the blob store");
            Status::aborted("the blob store failed")
        }
    }
}

#[tonic::async_trait]
impl BlobService for BlobServer {
    type PushBlobStream = ReceiverStream<Result<wire::PushBlobReply, Status>>;
    type FetchBlobStream = BoxStream<'static, Result<wire::FetchBlobReply, Status>>;
    type MakeCopyStream = BoxStream<'static, Result<wire::MakeCopyReply, Status>>;

    async fn push_blob(
        &self,
        request: Request<Streaming<wire::PushBlobRequest>>,
    ) -> Result<Response<Self::PushBlobStream>, Status> {
        let mut requests = request.into_inner();
        let first = requests.message().await?.and_then(|request| request.part);
        let Some(Part::Start(start)) = first else {
            return Err(malformed("a push must begin with a start message"));
        };
        let replies = Push::start(self.0.clone(), &start, requests)?;
        Ok(Response::new(ReceiverStream::new(replies)))
    }

    async fn push_small(
        &self,
        request: Request<wire::PushSmallRequest>,
    ) -> Result<Response<wire::PushSmallReply>, Status> {
        let turn = turn(&self.0.small_turns)?;
        let request = request.into_inner();
        let end = convert::push_end(&request.end.ok_or_else(|| malformed("end"))?)?;
        // A task of its own, because the caller may go away in the middle of the commit.
        let shared = self.0.clone();
        let store = async move {
            let _turn = turn;
            push::store_small(&shared, end, request.body).await
        };
        match self.0.shutdown.run("small push", store).await {
            Ok(stored) => stored.map(|()| Response::new(wire::PushSmallReply {})),
            Err(_) => Err(Status::aborted("the blob store failed")),
        }
    }

    async fn pin(
        &self,
        request: Request<wire::PinRequest>,
    ) -> Result<Response<wire::PinReply>, Status> {
        let request = request.into_inner();
        let digest = convert::digest(&request.digest)?;
        let pinned = self
            .0
            .blobs
            .pin(&digest, TicketId::from_u64(request.ticket))
            .await;
        let present = pinned.map_err(|error| blob_status(&error))?.is_some();
        if !present {
            self.0.unreadable(&digest);
        }
        blob_hit("pin_before_reply").map_err(|error| blob_status(&error))?;
        Ok(Response::new(wire::PinReply { present }))
    }

    async fn fetch_blob(
        &self,
        request: Request<wire::FetchBlobRequest>,
    ) -> Result<Response<Self::FetchBlobStream>, Status> {
        let turn = turn(&self.0.fetch_turns)?;
        let request = request.into_inner();
        let digest = convert::digest(&request.digest)?;
        let reader = self
            .0
            .blobs
            .open(&digest)
            .await
            .inspect_err(|_| self.0.unreadable(&digest))
            .map_err(|error| blob_status(&error))?;
        let Some(reader) = reader else {
            if request.may_miss {
                return fetch::filling(&self.0, &digest, &request, turn)
                    .await
                    .map(Response::new);
            }
            self.0.unreadable(&digest);
            return fetch::from_bucket(&self.0, &digest, request.offset_bytes, turn)
                .await
                .map(Response::new);
        };
        // Nothing is read from the end on: the peer asks whether the copy is good, as far as that is known.
        if request.offset_bytes == reader.size_bytes() {
            let damaged = self.0.blobs.damaged().await;
            if damaged
                .map_err(|error| blob_status(&error))?
                .contains(&digest)
            {
                // It may have been mended since.
                self.0.unreadable(&digest);
                return Err(Status::data_loss("the copy is damaged"));
            }
        }
        let shared = self.0.clone();
        Ok(Response::new(fetch::stream(
            shared,
            reader,
            request.offset_bytes..request.end_bytes.unwrap_or(u64::MAX),
            turn,
        )?))
    }

    async fn make_copy(
        &self,
        request: Request<wire::MakeCopyRequest>,
    ) -> Result<Response<Self::MakeCopyStream>, Status> {
        let turn = turn(&self.0.fetch_turns)?;
        let digest = convert::digest(&request.get_ref().digest)?;
        let replication = self.0.replication();
        let replication = replication.ok_or_else(|| Status::aborted("this node is stopping"))?;
        let progress = replication.copy_on_demand(digest, LogIndex(request.get_ref().revision));
        let reports = progress.map(move |report| {
            let _turn = &turn;
            Ok(wire::MakeCopyReply {
                received_bytes: report.map_err(|error| Status::aborted(error.to_string()))?,
                is_counted: false,
            })
        });
        let counted = wire::MakeCopyReply {
            is_counted: true,
            ..Default::default()
        };
        Ok(Response::new(
            reports.chain(stream::iter([Ok(counted)])).boxed(),
        ))
    }

    async fn upload(
        &self,
        request: Request<Streaming<wire::UploadRequest>>,
    ) -> Result<Response<wire::UploadReply>, Status> {
        let request = upload::receive(request.into_inner()).await?;
        let answer = (self.0.uploads)(request).await;
        Ok(Response::new(convert::answer_to_wire(answer)))
    }

    async fn ping(
        &self,
        request: Request<wire::PingRequest>,
    ) -> Result<Response<wire::PingReply>, Status> {
        let request = request.into_inner();
        let padding_bytes = request.reply_padding_bytes.min(PADDING_MAX_BYTES);
        let offers = match self.0.replication() {
            Some(own) if !request.offers_of.is_empty() => {
                own.relay_offers(&request.offers_of).await
            }
            _ => Vec::new(),
        };
        let offering = self.0.replication().filter(|_| !request.is_brief);
        let mut reply = wire::PingReply {
            offers,
            relays_calls: true,
            lacks_quorum: self
                .0
                .replication()
                .is_some_and(|own| !own.log.has_quorum()),
            padding: vec![0; padding_bytes as usize].into(),
            serves_clients: self.0.clients.are_here(),
            is_busy: Some(self.0.clients.are_busy()),
            downloads: offering.and_then(|own| own.current_downloads()),
            ..self.0.report().clone()
        };
        if let Some(own) = self.0.replication()
            && let Some(published) = &*own.obstacles.lock()
        {
            obstacles::describe(published, &mut reply);
        }
        Ok(Response::new(reply))
    }
}
