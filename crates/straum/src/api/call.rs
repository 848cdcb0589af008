//! A received request and the framing of its response, independent of any particular API.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use std::{future, iter};

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::GroupId;
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Request, StrBytes};
use straum_engine::StoredRecord;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

use crate::api::server::Server;
use crate::api::session::ProducerHistory;
use crate::auth::access::{Access, Permissions};
use crate::broker::Broker;
use crate::broker::coordination::Coordination;
use crate::broker::handle::BrokerError;
use crate::groups::{ClientInfo, Pending, own};
use crate::limits::memory::{Reservation, SMALL_BYTES};
use crate::metadata::clients::Client;
use crate::metadata::image::MetadataImage;

/// How long a group request waits for the journal, as in Kafka (`offsets.commit.timeout.ms`).
/// Waiting longer would delay the heartbeats behind it on the connection.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(5);

/// The facts about a request that are not in its body.
#[derive(Clone, Debug)]
pub struct RequestContext {
    /// The version of the request, and so of its response.
    pub version: i16,
    /// The client's `client.id`.
    pub client_id: StrBytes,
    /// The client.
    pub client: Arc<Client>,
    /// Whether the client authenticated with a SCRAM credential, which may be deleted.
    pub has_credential: bool,
    /// The permissions that this API requires.
    pub permissions: &'static Permissions,
    /// The connection's history of its producers.
    pub producers: Arc<ProducerHistory>,
}

impl RequestContext {
    /// The topics, groups and transactional ids that the request may use.
    pub fn access<'a>(&'a self, image: &'a MetadataImage) -> Access<'a> {
        Access::new(image, &self.client, self.permissions)
    }

    /// The client, as it is described to other members of its group.
    pub fn client_info(&self) -> ClientInfo {
        let Client { host, principal, .. } = &*self.client;
        ClientInfo { id: own(&self.client_id), host: host.clone(), principal: principal.clone() }
    }
}

/// A request whose header is parsed and whose shape is validated.
#[derive(Clone, Debug)]
pub struct Call {
    /// The API key.
    pub key: i16,
    /// The correlation id, which the response echoes.
    pub correlation_id: i32,
    /// The facts that are not in the body.
    pub context: RequestContext,
    /// The bytes after the header.
    pub body: Bytes,
    /// The state that all connections share.
    pub server: Arc<Server>,
}

/// A request gets no response, and the connection is closed for this reason. Clients then treat
/// their requests in flight as indefinite, refresh their metadata, and retry.
#[derive(Debug)]
pub struct CloseConnection(pub String);

impl From<BrokerError> for CloseConnection {
    fn from(error: BrokerError) -> Self {
        Self(error.to_string())
    }
}

/// The size of one socket write, in bytes: small enough that record batches read from disk are
/// still in the CPU cache.
pub const PIECE_BYTES: usize = 256 * 1024;

/// A part of a response.
#[derive(Debug)]
pub enum FramePart {
    /// Bytes in memory.
    Bytes(Bytes),
    /// A record batch on disk. It is read once the preceding parts are written.
    Stored(StoredRecord),
}

impl FramePart {
    /// Its size, in bytes.
    fn size_bytes(&self) -> usize {
        match self {
            Self::Bytes(bytes) => bytes.len(),
            Self::Stored(batch) => batch.size_bytes(),
        }
    }
}

/// The bytes of a response.
#[derive(Debug)]
pub struct Response {
    /// A whole frame.
    pub frame: Vec<FramePart>,
    /// The size of the frame, in bytes.
    pub size_bytes: usize,
    /// The memory reserved for the frame until it is written.
    pub memory: Reservation,
}

impl Response {
    /// Its peak memory use, in bytes.
    pub fn memory_bytes(&self) -> usize {
        let (mut ready_bytes, mut stored_bytes, mut largest_bytes) = (0, 0, 0);
        for part in &self.frame {
            match part {
                FramePart::Bytes(bytes) => ready_bytes += bytes.len(),
                FramePart::Stored(batch) => {
                    stored_bytes += batch.size_bytes();
                    largest_bytes = largest_bytes.max(batch.size_bytes());
                }
            }
        }
        ready_bytes + stored_bytes.min(PIECE_BYTES + largest_bytes)
    }
}

/// A response; `None` if the client expects none.
pub type ResponseResult = Result<Option<Response>, CloseConnection>;

/// A response that is not ready yet.
pub type PendingResponse = Pin<Box<dyn Future<Output = ResponseResult> + Send>>;

/// The first phase of a handler. A connection's requests start in order; their responses are
/// awaited later.
pub type HandlerFuture<'a> =
    Pin<Box<dyn Future<Output = Result<PendingResponse, CloseConnection>> + Send + 'a>>;

/// A response that is ready immediately.
pub fn ready(response: ResponseResult) -> PendingResponse {
    Box::pin(future::ready(response))
}

/// A handler whose first phase completes immediately.
pub fn begun(begun: Result<PendingResponse, CloseConnection>) -> HandlerFuture<'static> {
    Box::pin(future::ready(begun))
}

/// A request that only a group coordinator can serve.
pub trait CoordinatorRequest: Request<Response: Send> + Send + Sync + 'static {
    /// Whether the request reads committed offsets or lists groups, and so needs a read barrier.
    const IS_LINEARIZABLE: bool = false;

    /// The group that the request is about, which is authorized before the handler runs. `None` if
    /// there may be several: then the handler authorizes each.
    fn group(&self) -> Option<&GroupId>;

    /// The partitions that the request names. If one cannot be resolved, a barrier is taken first.
    fn partitions(&self) -> impl Iterator<Item = (&str, i32)> {
        iter::empty()
    }

    /// The response that fails the whole request with this error.
    fn refuse(&self, error: ResponseError) -> Self::Response;
}

/// The handler of a [`CoordinatorRequest`]. It runs on the broker's thread.
pub type GroupHandler<Q, T> =
    fn(&mut Coordination<'_>, &Arc<Q>, &RequestContext) -> Result<T, ResponseError>;

/// A response that depends on a proposal's outcomes.
pub type AfterWrite<A> = BoxFuture<'static, Result<A, ResponseError>>;

/// Admission and decoding.
impl Call {
    /// The image to authorize this request against. This is the one place that keeps a stale broker
    /// from serving clients, and a deleted user from being served.
    ///
    /// # Errors
    /// [`CloseConnection`].
    pub async fn image(&self) -> Result<Arc<MetadataImage>, CloseConnection> {
        match self.server.broker.fresh_image() {
            Some(image) => self.check_user(image),
            None => Box::pin(self.barrier()).await,
        }
    }

    /// Like [`image`](Self::image), with every change that was acknowledged before this call.
    ///
    /// # Errors
    /// [`CloseConnection`].
    pub async fn barrier(&self) -> Result<Arc<MetadataImage>, CloseConnection> {
        self.check_user(self.server.broker.barrier().await?)
    }

    /// An [`image`](Self::image) in which the client can use all these partitions, or else one
    /// after a [`barrier`](Self::barrier): another broker may just have created or permitted them.
    ///
    /// # Errors
    /// [`CloseConnection`].
    pub async fn image_with<'a>(
        &self,
        partitions: impl IntoIterator<Item = (&'a str, i32)>,
    ) -> Result<Arc<MetadataImage>, CloseConnection> {
        let image = self.image().await?;
        let access = self.context.access(&image);
        if partitions.into_iter().all(|(topic, index)| access.log(topic, index).is_ok()) {
            return Ok(image);
        }
        Box::pin(self.barrier()).await
    }

    fn check_user(&self, image: Arc<MetadataImage>) -> Result<Arc<MetadataImage>, CloseConnection> {
        let principal = &*self.context.client.principal;
        let exists = |name| image.users().contains(name);
        if self.context.has_credential && !principal.strip_prefix("User:").is_some_and(exists) {
            return Err(CloseConnection(format!("{principal} has been deleted")));
        }
        Ok(image)
    }

    /// Decodes the request.
    ///
    /// # Errors
    /// [`CloseConnection`], if the body cannot be decoded.
    pub fn decode<Q: Decodable>(&self) -> Result<Q, CloseConnection> {
        let version = self.context.version;
        Q::decode(&mut self.body.clone(), version).map_err(|error| {
            CloseConnection(format!("request {} version {version}: {error}", self.key))
        })
    }

    /// The frame for the response.
    pub fn frame(&self) -> ResponseFrame {
        ResponseFrame { correlation_id: self.correlation_id, version: self.context.version }
    }
}

/// The ways to run a handler. Each decodes the request now, and runs the handler when all earlier
/// responses of the connection are written.
impl Call {
    /// Runs a handler on the connection's task.
    pub fn serve<Q, A, F>(&self, handler: fn(Self, Q) -> F) -> HandlerFuture<'_>
    where
        Q: Decodable + Send + 'static,
        A: Encodable + HeaderVersion + Send,
        F: Future<Output = Result<A, CloseConnection>> + Send + 'static,
    {
        self.when_due(move |call, request| async move {
            let response = handler(call.clone(), request).await?;
            call.encode(response).await
        })
    }

    /// Runs a read-only handler on the broker's thread, as a linearizable read.
    pub fn read<Q: Request<Response: Send> + Send + Sync + 'static>(
        &self,
        handler: fn(&Broker, &Q, &RequestContext) -> Q::Response,
    ) -> HandlerFuture<'_> {
        self.when_due(move |call, request: Q| async move {
            let shared = Arc::new((request, call.context.clone()));
            let permits = &call.server.limits.respond_permits;
            // The first attempt holds no permit during its barrier, so barriers stay shared.
            let mut permit = None;
            loop {
                let (shared, pool) = (Arc::clone(&shared), Arc::clone(permits));
                let read = call.server.broker.read(move |broker| {
                    let permit = permit.or_else(|| pool.try_acquire_owned().ok())?;
                    let (request, context) = &*shared;
                    let response = handler(broker, request, context);
                    let permit = is_large(&response, context.version).then_some(permit);
                    Some((response, permit))
                });
                match read.await? {
                    Some((response, _permit)) => return call.encode(response).await,
                    None => permit = Arc::clone(permits).acquire_owned().await.ok(),
                }
            }
        })
    }

    /// Runs a handler in the group coordinator.
    pub fn coordinate<Q: CoordinatorRequest>(
        &self,
        handler: GroupHandler<Q, Q::Response>,
    ) -> HandlerFuture<'_> {
        self.when_due(move |call, request: Q| async move {
            let request = Arc::new(request);
            let visit = call.visit_coordinator(&request, handler, is_large);
            let (response, _permit) = match in_time(visit).await {
                Ok(visited) => visited,
                Err(error) => (request.refuse(error), None),
            };
            call.encode(response).await
        })
    }

    /// Runs a handler in the group coordinator that writes or deletes offsets.
    pub fn coordinate_write<Q: CoordinatorRequest>(
        &self,
        handler: GroupHandler<Q, AfterWrite<Q::Response>>,
    ) -> HandlerFuture<'_> {
        self.when_due(move |call, request: Q| async move {
            let request = Arc::new(request);
            let written =
                async { call.visit_coordinator(&request, handler, |_, _| false).await?.0.await };
            let response = in_time(written).await;
            call.encode(response.unwrap_or_else(|error| request.refuse(error))).await
        })
    }

    /// Runs a handler in the group coordinator whose response waits for a rebalance, perhaps for
    /// minutes. If the server stops first, there is no response.
    pub fn coordinate_rebalance<Q: CoordinatorRequest>(
        &self,
        handler: GroupHandler<Q, Pending<Q::Response>>,
    ) -> HandlerFuture<'_> {
        self.when_due(move |call, request: Q| async move {
            let request = Arc::new(request);
            let group = request.group().cloned().unwrap_or_default();
            let rebalanced = async {
                let id = group.clone();
                let with_load = move |it: &mut Coordination<'_>, request: &_, context: &_| {
                    Ok((handler(it, request, context)?, it.group(&id)?.shard.id))
                };
                let ((pending, load), _) =
                    in_time(call.visit_coordinator(&request, with_load, |_, _| false)).await?;
                let response = pending.await.map_err(|_| ResponseError::NotCoordinator)?;
                // The rebalance completed in memory. Its write must be applied within the same
                // load.
                let written =
                    call.server.broker.coordinate(move |it| Ok(it.group(&group)?.shard.id));
                let is_same_load = in_time(written).await?? == load;
                if is_same_load { Ok(response) } else { Err(ResponseError::NotCoordinator) }
            };
            let response = tokio::select! {
                response = rebalanced => response,
                () = call.server.stopped() => return Ok(None),
            };
            call.encode(response.unwrap_or_else(|error| request.refuse(error))).await
        })
    }

    /// Runs a handler in the coordinator, and returns its result with a permit if it `is_large`.
    /// A denial is retried once after a barrier: the shard or the permission may just have arrived.
    async fn visit_coordinator<Q: CoordinatorRequest, T: Send + 'static>(
        &self,
        request: &Arc<Q>,
        handler: impl Fn(&mut Coordination<'_>, &Arc<Q>, &RequestContext) -> Result<T, ResponseError>
        + Clone
        + Send
        + 'static,
        is_large: fn(&T, i16) -> bool,
    ) -> Result<(T, Option<OwnedSemaphorePermit>), ResponseError> {
        let unavailable = |_| ResponseError::CoordinatorNotAvailable;
        let image = self.server.broker.image();
        let access = self.context.access(&image);
        let mut takes_barrier = Q::IS_LINEARIZABLE
            || request.partitions().any(|(topic, index)| access.log(topic, index).is_err());
        loop {
            if takes_barrier {
                self.barrier().await.map_err(unavailable)?;
            }
            let permit = Arc::clone(&self.server.limits.respond_permits).acquire_owned().await;
            let (request, context, handler) =
                (Arc::clone(request), self.context.clone(), handler.clone());
            let visited = self.server.broker.coordinate(move |coordination| {
                if let Some(group) = request.group() {
                    context.access(coordination.broker().image()).group(group)?;
                    coordination.group(group)?;
                }
                let value = handler(coordination, &request, &context)?;
                let permit = permit.ok().filter(|_| is_large(&value, context.version));
                Ok((value, permit))
            });
            match visited.await? {
                Err(
                    ResponseError::NotCoordinator
                    | ResponseError::GroupAuthorizationFailed
                    | ResponseError::TransactionalIdAuthorizationFailed,
                ) if !takes_barrier => takes_barrier = true,
                result => return result,
            }
        }
    }

    /// Decodes the request now, and admits it again when its turn has come.
    pub(super) fn when_due<
        Q: Decodable + Send + 'static,
        F: Future<Output = ResponseResult> + Send + 'static,
    >(
        &self,
        respond: impl FnOnce(Self, Q) -> F + Send + 'static,
    ) -> HandlerFuture<'_> {
        let call = self.clone();
        begun(self.decode().map(|request| {
            Box::pin(async move {
                call.image().await?;
                respond(call, request).await
            }) as _
        }))
    }

    /// Encodes a response, and reserves memory for it until it is written.
    ///
    /// # Errors
    /// [`CloseConnection`], if it cannot be encoded.
    pub async fn encode<A: Encodable + HeaderVersion>(&self, body: A) -> ResponseResult {
        let Some(response) = self.frame().of(&body)? else { return Ok(None) };
        drop(body);
        let memory = self.server.limits.response_memory.reserve(response.size_bytes).await;
        Ok(Some(Response { memory, ..response }))
    }
}

/// Whether a response keeps its permit. Small ones do not, since they may wait long for the
/// journal.
fn is_large(response: &impl Encodable, version: i16) -> bool {
    !response.compute_size(version).is_ok_and(|bytes| bytes <= SMALL_BYTES)
}

/// Fails a step of a group request retriably after [`COORDINATOR_TIMEOUT`].
async fn in_time<T>(
    step: impl Future<Output = Result<T, ResponseError>>,
) -> Result<T, ResponseError> {
    timeout(COORDINATOR_TIMEOUT, step).await.unwrap_or(Err(ResponseError::CoordinatorNotAvailable))
}

/// The parameters of a response frame. A frame starts with its length, the correlation id, and
/// tagged fields if the version has them.
#[derive(Clone, Copy, Debug)]
pub struct ResponseFrame {
    /// The request's correlation id.
    pub correlation_id: i32,
    /// The version of the request and of the response.
    pub version: i16,
}

impl ResponseFrame {
    /// A response with this body.
    ///
    /// # Errors
    /// [`CloseConnection`], if this version cannot encode a value of the body.
    pub fn of<A: Encodable + HeaderVersion>(self, body: &A) -> ResponseResult {
        let mut out = self.begin(A::header_version(self.version) > 0, 256);
        body.encode(&mut out, self.version)
            .map_err(|error| CloseConnection(format!("a response cannot be written: {error}")))?;
        Self::end(out, Vec::new())
    }

    /// Starts a frame with capacity for a body of `bytes` bytes.
    pub fn begin(self, is_flexible: bool, bytes: usize) -> BytesMut {
        let mut out = BytesMut::with_capacity(bytes + 16);
        out.put_i32(0);
        out.put_i32(self.correlation_id);
        if is_flexible {
            out.put_u8(0);
        }
        out
    }

    /// Fills in the length of a frame that continues with `rest`.
    ///
    /// # Errors
    /// [`CloseConnection`], if the frame is longer than 2 GiB.
    pub fn end(mut begun: BytesMut, rest: Vec<FramePart>) -> ResponseResult {
        let size_bytes = begun.len() + rest.iter().map(FramePart::size_bytes).sum::<usize>();
        let length = i32::try_from(size_bytes - 4)
            .map_err(|_| CloseConnection("a response has more than 2 GiB".into()))?;
        begun[..4].copy_from_slice(&length.to_be_bytes());
        let frame = iter::once(FramePart::Bytes(begun.freeze())).chain(rest).collect();
        Ok(Some(Response { frame, size_bytes, memory: Reservation::default() }))
    }
}
