//! A received request and the framing of its response, independent of any particular API.

use std::borrow::Borrow;
use std::fmt::Display;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{future, iter};

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::GroupId;
use kafka_protocol::protocol::{Decodable, Request, StrBytes};
use straum_engine::StoredPayload;
use tokio::time::timeout;

use crate::api::error_codes::{ResponseBody, ResponseErrors};
use crate::api::groups::offset_slices::{OffsetsRequest, write_in_slices};
use crate::api::in_flight::MAX_SMALL_ELEMENTS;
use crate::api::server::ServerState;
use crate::api::session::ConnectionState;
use crate::api::slices::Weighed;
use crate::audit::AuditedChange;
use crate::auth::authorizer::{Authorizer, RequiredPermissions};
use crate::broker::Broker;
use crate::broker::coordination::CoordinatorContext;
use crate::broker::handle::BrokerError;
use crate::broker::jobs::RequestScope;
use crate::groups::{self, ClientInfo, DelayedResponse, copy_str};
use crate::limits::memory::{BlockedOn, Reservation, ReserveError};
use crate::metadata::clients::Client;
use crate::metadata::image::MetadataImage;
use crate::metadata::nodes::Node;

/// How long a group request waits for the journal, as in Kafka (`offsets.commit.timeout.ms`).
/// Waiting longer would delay the heartbeats queued behind it on the connection.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(5);

/// Request metadata from the header and the connection.
#[derive(Clone, Debug)]
pub(crate) struct RequestContext {
    /// The API version of the request and its response.
    pub(crate) version: i16,
    /// The newest supported version of the API.
    pub(crate) newest_version: i16,
    /// The client's `client.id`.
    pub(crate) client_id: StrBytes,
    /// The client's principal, host and listener.
    pub(crate) client: Arc<Client>,
    /// The id of the SCRAM user that the client authenticated as, who may since have been deleted.
    pub(crate) user_id: Option<u64>,
    /// The permissions that this API requires.
    pub(crate) permissions: &'static RequiredPermissions,
    /// The state that the requests of this connection share.
    pub(crate) connection_state: Arc<ConnectionState>,
    /// The request in progress.
    pub(crate) scope: Arc<RequestScope>,
}

impl RequestContext {
    /// Returns an authorizer for this request's topics, groups and transactional ids.
    pub(crate) fn authorizer<'a>(&'a self, image: &'a MetadataImage) -> Authorizer<'a> {
        Authorizer::new(image, &self.client, self.permissions)
            .audited(&self.scope.missing_permissions)
    }

    /// Starts the audit event for a change that this request makes.
    pub(super) fn audit(&self, resource: impl Display, details: impl Display) -> AuditedChange {
        AuditedChange::start(&self.client, self.scope.api_key, resource, details)
    }

    /// Reserves the memory of a coordinator's response. A small request can have a large response,
    /// which must not wait for memory once it exists. If there is no memory, the response is
    /// replaced by `COORDINATOR_NOT_AVAILABLE`. The member then rejoins or sends a full heartbeat,
    /// and so gets the same information again.
    fn reserve_response<A: ResponseBody>(&self, response: A) -> Result<A, ResponseError> {
        let bytes = 2 * response.compute_size(self.version).unwrap_or(0);
        let memory = &self.scope.memory;
        let has_memory =
            bytes <= SMALL_RESPONSE_BYTES.max(memory.bytes()) || memory.try_grow(bytes);
        has_memory.then_some(response).ok_or(ResponseError::CoordinatorNotAvailable)
    }

    /// Returns the client details that the group coordinator stores for a member.
    pub(crate) fn client_info(&self) -> ClientInfo {
        let Client { host, principal, .. } = &*self.client;
        ClientInfo {
            id: copy_str(&self.client_id),
            host: host.clone(),
            principal: principal.clone(),
        }
    }
}

/// An incoming request with a parsed header and a body that is not decoded yet.
#[derive(Clone, Debug)]
pub(crate) struct ApiCall {
    /// The API key.
    pub(crate) key: i16,
    /// The correlation id, which the response echoes.
    pub(crate) correlation_id: i32,
    /// Metadata from the header and the connection.
    pub(crate) context: RequestContext,
    /// The encoded request body.
    pub(crate) body: Bytes,
    /// The state that all connections share.
    pub(crate) server: Arc<ServerState>,
    /// The request's memory, and its place in the queue of the broker's thread.
    pub(crate) scope: Arc<RequestScope>,
}

/// An error that closes the connection instead of sending a response. Holds the reason, for
/// logging.
///
/// Clients then treat the outcome of their in-flight requests as unknown, refresh their metadata,
/// and retry.
#[derive(Debug)]
pub struct CloseConnection(pub String);

impl From<BrokerError> for CloseConnection {
    fn from(error: BrokerError) -> Self {
        Self(error.to_string())
    }
}

impl From<ReserveError> for CloseConnection {
    fn from(error: ReserveError) -> Self {
        Self(error.to_string())
    }
}

/// The failure of a request that reads from the group coordinator.
#[derive(Debug)]
pub(crate) enum GroupReadError {
    /// The whole request fails with this error code.
    Code(ResponseError),
    /// No response is possible.
    Close(CloseConnection),
}

impl From<ResponseError> for GroupReadError {
    fn from(error: ResponseError) -> Self {
        Self::Code(error)
    }
}

impl From<CloseConnection> for GroupReadError {
    fn from(error: CloseConnection) -> Self {
        Self::Close(error)
    }
}

/// The metadata of the cluster, for handlers that do not need the broker's thread.
#[derive(Debug)]
pub(crate) struct ClusterView {
    /// The topics, configs, users and ACLs.
    pub(crate) image: Arc<MetadataImage>,
    /// The live brokers, with the addresses for the client's listener.
    pub(crate) nodes: Vec<Node>,
    /// The id of this broker.
    pub(crate) node_id: i32,
}

/// The size up to which a coordinator's response may wait for its memory, in bytes.
const SMALL_RESPONSE_BYTES: usize = 4 * 1024;

/// The size of one socket write, in bytes: small enough that record batches read from disk are
/// still in the CPU cache.
pub(crate) const WRITE_CHUNK_BYTES: usize = 256 * 1024;

/// The size of the length that starts each request and response frame, in bytes.
pub(crate) const LENGTH_PREFIX_BYTES: usize = 4;

/// An upper bound on the size of a response's length prefix and header, in bytes.
const MAX_RESPONSE_HEADER_BYTES: usize = 16;

/// A part of a response frame.
#[derive(Debug)]
pub enum FramePart {
    /// Bytes in memory.
    Bytes(Bytes),
    /// A record batch on disk. It is read once the preceding parts are written.
    OnDisk(StoredPayload),
}

impl FramePart {
    fn size_bytes(&self) -> usize {
        match self {
            Self::Bytes(bytes) => bytes.len(),
            Self::OnDisk(batch) => batch.size_bytes(),
        }
    }
}

/// An encoded response.
#[derive(Debug)]
pub struct Response {
    /// The parts of the complete frame.
    pub frame: Vec<FramePart>,
    /// The size of the frame, in bytes.
    pub size_bytes: usize,
    /// The errors that the response contains.
    pub errors: ResponseErrors,
}

impl Response {
    /// Returns the peak memory needed to write the response, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let mut in_memory_bytes = 0;
        let mut on_disk_bytes = 0;
        let mut largest_bytes = 0;
        for part in &self.frame {
            match part {
                FramePart::Bytes(bytes) => in_memory_bytes += bytes.len(),
                FramePart::OnDisk(batch) => {
                    on_disk_bytes += batch.size_bytes();
                    largest_bytes = largest_bytes.max(batch.size_bytes());
                }
            }
        }
        let parts_bytes = self.frame.capacity() * size_of::<FramePart>();
        parts_bytes + in_memory_bytes + on_disk_bytes.min(WRITE_CHUNK_BYTES + largest_bytes)
    }
}

/// The result of a request: its response, or `None` if the client expects none.
pub(crate) type ResponseResult = Result<Option<Response>, CloseConnection>;

/// A response that is not ready yet.
pub(crate) type PendingResponse = Pin<Box<dyn Future<Output = ResponseResult> + Send>>;

/// The first phase of a handler, which yields the pending response. A connection runs this phase
/// for its requests in order, and awaits their responses later.
pub(crate) type HandlerFuture<'a> =
    Pin<Box<dyn Future<Output = Result<PendingResponse, CloseConnection>> + Send + 'a>>;

/// Wraps a result in a pending response that resolves immediately.
pub(crate) fn ready_response(response: ResponseResult) -> PendingResponse {
    Box::pin(future::ready(response))
}

/// Wraps a result in a handler future that resolves immediately.
pub(crate) fn ready_handler(
    result: Result<PendingResponse, CloseConnection>,
) -> HandlerFuture<'static> {
    Box::pin(future::ready(result))
}

/// A request that only a group coordinator can serve.
pub(crate) trait CoordinatorRequest:
    Request<Response: ResponseBody> + Send + Sync + 'static
{
    /// Whether the request reads committed offsets or lists groups, and so needs a read barrier.
    const IS_LINEARIZABLE: bool = false;

    /// Returns the request's group, which is authorized before the handler runs. Returns `None` if
    /// the request can name several groups; the handler must then authorize each.
    fn group(&self) -> Option<&GroupId>;

    /// Returns the request's partitions. If any cannot be resolved, a read barrier is taken before
    /// the handler runs.
    fn partitions(&self) -> impl Iterator<Item = (&str, i32)> {
        iter::empty()
    }

    /// Builds the response that fails the whole request with `error`.
    fn error_response(&self, error: ResponseError) -> Self::Response;

    /// Adapts the response to a rebalance request to its version.
    fn for_version(response: Self::Response, _version: i16) -> Self::Response {
        response
    }
}

/// The handler of a [`CoordinatorRequest`]. It runs on the broker's thread.
pub(crate) type GroupHandler<Q, T> =
    fn(&mut CoordinatorContext<'_>, &Arc<Q>, &RequestContext) -> Result<T, ResponseError>;

/// A response that resolves once a proposed write batch has been applied.
pub(crate) type ResponseAfterWrite<A> = BoxFuture<'static, Result<A, ResponseError>>;

/// A rebalance request that the group coordinator has accepted.
struct StartedRebalance<A> {
    pending: DelayedResponse<A>,
    /// Whether the response is available at once.
    is_ready: bool,
    /// Identifies the load of the group's shard in which the request was accepted.
    load_id: u64,
}

/// Admission and decoding.
impl ApiCall {
    /// Returns the metadata image to authorize this request against.
    ///
    /// This is the only check that stops a stale broker from serving requests.
    ///
    /// # Errors
    /// Returns [`CloseConnection`] if a read barrier fails or the user was deleted.
    pub(crate) async fn fresh_image(&self) -> Result<Arc<MetadataImage>, CloseConnection> {
        match self.server.broker.fresh_image() {
            Some(image) => self.check_user_exists(image),
            None => Box::pin(self.read_barrier()).await,
        }
    }

    /// Takes a read barrier, and returns an image with every change acknowledged before this call.
    ///
    /// # Errors
    /// Returns [`CloseConnection`] if the barrier fails or the user was deleted.
    pub(crate) async fn read_barrier(&self) -> Result<Arc<MetadataImage>, CloseConnection> {
        self.check_user_exists(self.server.broker.read_barrier().await?)
    }

    /// Returns a [fresh image](Self::fresh_image) if it satisfies `is_sufficient`, and otherwise
    /// takes a [read barrier](Self::read_barrier): another broker may have just created a partition
    /// or granted access.
    ///
    /// # Errors
    /// Returns [`CloseConnection`] if a read barrier fails or the user was deleted.
    pub(crate) async fn image_where(
        &self,
        is_sufficient: impl FnOnce(&Authorizer<'_>) -> bool,
    ) -> Result<Arc<MetadataImage>, CloseConnection> {
        let image = self.fresh_image().await?;
        if is_sufficient(&self.context.authorizer(&image)) {
            return Ok(image);
        }
        drop(image); // The wait must not keep an outdated image in memory.
        Box::pin(self.read_barrier()).await
    }

    /// Returns `image`, unless it no longer has the user who sent this request.
    pub(super) fn check_user_exists(
        &self,
        image: Arc<MetadataImage>,
    ) -> Result<Arc<MetadataImage>, CloseConnection> {
        let principal = &*self.context.client.principal;
        let current_id = || image.users().user_id(principal.strip_prefix("User:")?);
        if self.context.user_id.is_some_and(|id| current_id() != Some(id)) {
            return Err(CloseConnection(format!("principal {principal} was deleted")));
        }
        Ok(image)
    }

    /// Returns the live brokers and the newest durable image.
    ///
    /// # Errors
    /// Returns [`CloseConnection`] if the broker has stopped.
    pub(crate) async fn cluster_view(&self) -> Result<ClusterView, CloseConnection> {
        let broker = &self.server.broker;
        let client = Arc::clone(&self.context.client);
        let (nodes, node_id) =
            broker.read_local(move |broker| (broker.live_nodes(&client), broker.node_id())).await?;
        Ok(ClusterView { image: broker.image(), nodes, node_id })
    }

    /// Waits until the request has `bytes` more memory.
    ///
    /// # Errors
    /// Returns [`CloseConnection`] if no request may have that much.
    pub(crate) async fn reserve(&self, bytes: usize) -> Result<(), CloseConnection> {
        Ok(self.scope.memory.grow(bytes).await?)
    }

    /// Plans a read on the broker's thread, and reserves the memory for the read in `owner`.
    ///
    /// A plan keeps records alive, so it must not wait for memory: it is dropped, and made again
    /// once the memory is reserved. The job on the broker's thread makes that decision, because the
    /// request's task may not run again for a long time.
    ///
    /// # Errors
    /// Returns [`CloseConnection`] if the broker has stopped, or the request may not wait.
    pub(super) async fn plan_read<P: Send + 'static>(
        &self,
        owner: &Arc<impl Borrow<Reservation> + Send + Sync + 'static>,
        plan: impl Fn(&Broker) -> Option<P> + Send + Sync + 'static,
        memory_bytes: fn(&P) -> usize,
    ) -> Result<Option<P>, CloseConnection> {
        let memory: &Reservation = (**owner).borrow();
        let plan = Arc::new(plan);
        let held_bytes = memory.bytes();
        // The last quarter is for what only the read reveals, such as its aborted transactions.
        let max_bytes = memory.max_growth_bytes() / 4 * 3;
        loop {
            let plan = Arc::clone(&plan);
            let owner = Arc::clone(owner);
            let job = move |broker: &Broker| {
                let planned = plan(broker);
                let memory: &Reservation = (*owner).borrow();
                let bytes = max_bytes.min(planned.as_ref().map_or(0, memory_bytes));
                let missing_bytes = (held_bytes + bytes).saturating_sub(memory.bytes());
                memory.try_grow(missing_bytes).then_some(planned).ok_or(bytes)
            };
            match self.server.broker.read_local(job).await? {
                Ok(planned) => return Ok(planned),
                Err(bytes) => {
                    memory.resize(held_bytes);
                    memory.grow(bytes).await?;
                }
            }
        }
    }

    /// Announces work on this many elements. If they are many, the handler moves to the runtime for
    /// large requests the next time that it yields. Returns whether the request is large.
    pub(crate) fn expect_elements(&self, elements: usize) -> bool {
        if elements > MAX_SMALL_ELEMENTS {
            self.mark_large();
        }
        self.is_large()
    }

    /// Announces work that grows with the broker's state, which makes the request large.
    pub(super) fn mark_large(&self) {
        self.scope.is_large.store(true, Ordering::Relaxed);
    }

    /// Returns whether the request runs on the runtime for large requests.
    pub(super) fn is_large(&self) -> bool {
        self.scope.is_large.load(Ordering::Relaxed)
    }

    /// Decodes the request.
    ///
    /// # Errors
    /// Returns [`CloseConnection`] if the body cannot be decoded.
    pub(crate) fn decode<Q: Decodable>(&self) -> Result<Q, CloseConnection> {
        let version = self.context.version;
        Q::decode(&mut self.body.clone(), version).map_err(|error| {
            CloseConnection(format!(
                "cannot decode v{version} request with API key {}: {error}",
                self.key
            ))
        })
    }

    /// Returns the framer for this request's response.
    pub(crate) fn response_framer(&self) -> ResponseFramer {
        ResponseFramer { correlation_id: self.correlation_id, version: self.context.version }
    }
}

/// Handler runners. Each decodes the request immediately, and runs the handler once all earlier
/// responses on the connection are written.
impl ApiCall {
    /// Runs a handler on the connection's task.
    pub(crate) fn run_on_connection_task<Q, A, F>(
        &self,
        handler: fn(Self, Q) -> F,
    ) -> HandlerFuture<'_>
    where
        Q: Decodable + Send + 'static,
        A: ResponseBody,
        F: Future<Output = Result<A, CloseConnection>> + Send + 'static,
    {
        self.run_after_earlier_responses(move |call, request| async move {
            let response = handler(call.clone(), request).await?;
            call.encode_response(response).await
        })
    }

    /// Like [`run_metadata_read`](Self::run_metadata_read), for a handler that may visit all
    /// topics, ACLs or users.
    pub(crate) fn run_metadata_scan<Q: Request<Response: ResponseBody> + Send + Sync + 'static>(
        &self,
        handler: fn(&ClusterView, &Q, &RequestContext) -> Q::Response,
    ) -> HandlerFuture<'_> {
        self.mark_large();
        self.run_metadata_read(handler)
    }

    /// Runs a handler that only reads metadata, as a linearizable read. Its response is kept only
    /// if the request has the memory for it.
    pub(crate) fn run_metadata_read<Q: Request<Response: ResponseBody> + Send + Sync + 'static>(
        &self,
        handler: fn(&ClusterView, &Q, &RequestContext) -> Q::Response,
    ) -> HandlerFuture<'_> {
        self.run_after_earlier_responses(move |call, request: Q| async move {
            call.read_barrier().await?;
            let view = call.cluster_view().await?;
            let mut response = handler(&view, &request, &call.context);
            let bytes = response.memory_bytes(call.context.version);
            if !call.scope.memory.try_grow(bytes) {
                drop(response);
                call.reserve(bytes).await?;
                response = handler(&view, &request, &call.context);
            }
            call.response_framer().encode(&response)
        })
    }

    /// Runs a handler in the group coordinator, in one job.
    pub(crate) fn run_in_coordinator<Q: CoordinatorRequest>(
        &self,
        handler: GroupHandler<Q, Q::Response>,
    ) -> HandlerFuture<'_> {
        self.run_after_earlier_responses(move |call, request: Q| async move {
            call.encode_response(call.coordinator_response(request, handler).await).await
        })
    }

    /// Returns the response that a handler in the group coordinator gives to a decoded request.
    pub(super) async fn coordinator_response<Q: CoordinatorRequest>(
        &self,
        request: Q,
        handler: impl Fn(
            &mut CoordinatorContext<'_>,
            &Arc<Q>,
            &RequestContext,
        ) -> Result<Q::Response, ResponseError>
        + Clone
        + Send
        + 'static,
    ) -> Q::Response {
        let request = Arc::new(request);
        let response = self.invoke_coordinator(&request, move |coordinator, request, context| {
            context.reserve_response(handler(coordinator, request, context)?)
        });
        with_coordinator_timeout(response)
            .await
            .unwrap_or_else(|error| request.error_response(error))
    }

    /// Runs a handler that reads any number of groups, in as many jobs as it needs.
    pub(crate) fn run_coordinator_read<Q: CoordinatorRequest, F>(
        &self,
        handler: fn(Self, Arc<Q>) -> F,
    ) -> HandlerFuture<'_>
    where
        F: Future<Output = Result<Q::Response, GroupReadError>> + Send + 'static,
    {
        self.run_after_earlier_responses(move |call, request: Q| async move {
            let request = Arc::new(request);
            let read = async {
                if Q::IS_LINEARIZABLE {
                    with_coordinator_timeout(call.coordinator_barrier()).await?;
                }
                handler(call.clone(), Arc::clone(&request)).await
            };
            match read.await {
                Ok(response) => call.encode_response(response).await,
                Err(GroupReadError::Code(error)) => {
                    call.encode_response(request.error_response(error)).await
                }
                Err(GroupReadError::Close(error)) => Err(error),
            }
        })
    }

    /// Runs a handler that commits or deletes offsets in the group coordinator.
    pub(super) fn run_coordinator_write<Q: OffsetsRequest>(
        &self,
        handler: GroupHandler<Q, ResponseAfterWrite<Q::Response>>,
    ) -> HandlerFuture<'_> {
        self.run_after_earlier_responses(move |call, request: Q| async move {
            let call = &call;
            let response = write_in_slices(request, |slice| {
                with_coordinator_timeout(async move {
                    call.invoke_coordinator(&slice, handler).await?.await
                })
            });
            call.encode_response(response.await).await
        })
    }

    /// Runs a handler in the group coordinator, and waits for the rebalance, which can take
    /// minutes. The request's memory is released before that. If the broker shuts down first, no
    /// response is sent.
    pub(crate) fn run_rebalance<Q: CoordinatorRequest>(
        &self,
        handler: GroupHandler<Q, DelayedResponse<Q::Response>>,
    ) -> HandlerFuture<'_> {
        self.run_after_earlier_responses(move |call, request: Q| async move {
            let request = Arc::new(request);
            let version = call.context.version;
            let error_response =
                |request: &Q, error| Q::for_version(request.error_response(error), version);
            let group = GroupId(request.group().map(|id| copy_str(id)).unwrap_or_default());
            let id = group.clone();
            let start = move |coordinator: &mut CoordinatorContext<'_>,
                              request: &_,
                              context: &RequestContext| {
                let mut pending = handler(coordinator, request, context)?;
                let is_ready = !pending.is_empty();
                if is_ready && let Ok(response) = pending.try_recv() {
                    pending = groups::ready_response(context.reserve_response(response)?);
                }
                let load_id = coordinator.group(&id)?.shard.id;
                Ok(StartedRebalance { pending, is_ready, load_id })
            };
            let started = with_coordinator_timeout(call.invoke_coordinator(&request, start));
            let StartedRebalance { pending, is_ready, load_id } = match started.await {
                Ok(started) => started,
                Err(error) => return call.encode_response(error_response(&request, error)).await,
            };

            // Encode both possible errors now, so that the request can be freed before the wait.
            let framer = call.response_framer();
            let [moved, unavailable] =
                [ResponseError::NotCoordinator, ResponseError::CoordinatorNotAvailable]
                    .map(|error| framer.encode(&error_response(&request, error)));
            let Self { server, scope, .. } = { call };
            drop(request);
            if !is_ready {
                let moved_bytes: usize = moved.iter().flatten().map(Response::memory_bytes).sum();
                scope.memory.resize(super::frame_memory_bytes(group.len() + moved_bytes));
            }

            // Later requests on the connection wait behind this request.
            let blocked = scope.memory.account().blocked(BlockedOn::Client);
            let response = tokio::select! {
                response = pending => response,
                () = server.wait_for_shutdown() => return Ok(None),
            };
            drop(blocked);
            scope.authorization.restart_grace_period();
            let Ok(response) = response.map(|response| Q::for_version(response, version)) else {
                return moved;
            };

            // The rebalance has completed only in memory. Respond once its write is applied, and
            // only if the shard was not unloaded or reloaded in the meantime.
            let written = server
                .broker
                .run_in_coordinator(move |coordinator| Ok(coordinator.group(&group)?.shard.id));
            match with_coordinator_timeout(written).await.flatten() {
                Ok(id) if id == load_id => framer.reserve_and_encode(&scope, &response).await,
                Err(ResponseError::CoordinatorNotAvailable) => unavailable,
                _ => moved,
            }
        })
    }

    async fn coordinator_barrier(&self) -> Result<(), ResponseError> {
        self.read_barrier().await.map(drop).map_err(|_| ResponseError::CoordinatorNotAvailable)
    }

    /// Runs a handler in the coordinator and returns its result.
    ///
    /// `NOT_COORDINATOR` and authorization errors are retried once after a read barrier, because
    /// the shard may have just been assigned or the permission just granted.
    async fn invoke_coordinator<Q: CoordinatorRequest, T: Send + 'static>(
        &self,
        request: &Arc<Q>,
        handler: impl Fn(
            &mut CoordinatorContext<'_>,
            &Arc<Q>,
            &RequestContext,
        ) -> Result<T, ResponseError>
        + Clone
        + Send
        + 'static,
    ) -> Result<T, ResponseError> {
        let image = self.server.broker.image();
        let authorizer = self.context.authorizer(&image);
        let mut needs_barrier = Q::IS_LINEARIZABLE
            || request
                .partitions()
                .any(|(topic, index)| authorizer.log_name(topic, index).is_err());
        drop(image); // The job may wait long.
        loop {
            if needs_barrier {
                self.coordinator_barrier().await?;
            }
            let request = Arc::clone(request);
            let context = self.context.clone();
            let handler = handler.clone();
            let invocation = self.server.broker.run_in_coordinator(move |coordinator| {
                if let Some(group) = request.group() {
                    context.authorizer(coordinator.broker().image()).authorize_group(group)?;
                    coordinator.group(group)?;
                }
                handler(coordinator, &request, &context)
            });
            match invocation.await? {
                Err(
                    ResponseError::NotCoordinator
                    | ResponseError::GroupAuthorizationFailed
                    | ResponseError::TransactionalIdAuthorizationFailed,
                ) if !needs_barrier => needs_barrier = true,
                result => return result,
            }
        }
    }

    /// Decodes the request now, and calls `respond` once all earlier responses are written.
    /// Rechecks first that the image is fresh and the user still exists.
    pub(super) fn run_after_earlier_responses<
        Q: Decodable + Send + 'static,
        F: Future<Output = ResponseResult> + Send + 'static,
    >(
        &self,
        respond: impl FnOnce(Self, Q) -> F + Send + 'static,
    ) -> HandlerFuture<'_> {
        let call = self.clone();
        ready_handler(self.decode().map(|request| {
            Box::pin(async move {
                call.fresh_image().await?;
                respond(call, request).await
            }) as _
        }))
    }

    /// Encodes a response once there is memory for it.
    ///
    /// # Errors
    /// Returns [`CloseConnection`] if the response is too large or cannot be encoded.
    pub(crate) async fn encode_response<A: ResponseBody>(&self, body: A) -> ResponseResult {
        self.response_framer().reserve_and_encode(&self.scope, &body).await
    }
}

/// Fails a step of a group request with a retriable error after [`COORDINATOR_TIMEOUT`].
pub(super) async fn with_coordinator_timeout<T>(
    step: impl Future<Output = Result<T, ResponseError>>,
) -> Result<T, ResponseError> {
    timeout(COORDINATOR_TIMEOUT, step).await.unwrap_or_else(|_| {
        if let Some(request) = RequestScope::current() {
            request.memory.keep_until_dropped(); // The abandoned job still holds the request.
        }
        Err(ResponseError::CoordinatorNotAvailable)
    })
}

/// Builds the response frame for one request. A frame starts with its length, the correlation id,
/// and tagged fields if the version has them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResponseFramer {
    /// The request's correlation id.
    pub(crate) correlation_id: i32,
    /// The version of the request and of the response.
    pub(crate) version: i16,
}

impl ResponseFramer {
    /// Encodes a complete response with this body.
    ///
    /// # Errors
    /// Returns [`CloseConnection`] if the body has a value that this version cannot encode.
    pub(crate) fn encode<A: ResponseBody>(self, body: &A) -> ResponseResult {
        let body_bytes = body.compute_size(self.version).unwrap_or(0);
        let mut out = self.write_header(A::header_version(self.version) > 0, body_bytes);
        body.encode(&mut out, self.version)
            .map_err(|error| CloseConnection(format!("cannot encode response: {error}")))?;
        Self::finish(out, Vec::new(), body.errors())
    }

    /// Encodes a response. Half of the request's memory is meant for that; a larger response waits
    /// for the rest.
    async fn reserve_and_encode<A: ResponseBody>(
        self,
        scope: &RequestScope,
        body: &A,
    ) -> ResponseResult {
        let bytes = body.compute_size(self.version).unwrap_or(0);
        scope.memory.grow(bytes.saturating_sub(scope.memory.bytes() / 2)).await?;
        self.encode(body)
    }

    /// Starts a frame with capacity for a body of `body_bytes` bytes.
    pub(crate) fn write_header(self, is_flexible: bool, body_bytes: usize) -> BytesMut {
        let mut out = BytesMut::with_capacity(body_bytes + MAX_RESPONSE_HEADER_BYTES);
        out.put_i32(0); // The length, which `finish` fills in.
        out.put_i32(self.correlation_id);
        if is_flexible {
            out.put_u8(0); // No tagged fields.
        }
        out
    }

    /// Completes a frame that consists of `head` followed by `rest`, and fills in its length.
    ///
    /// # Errors
    /// Returns [`CloseConnection`] if the frame exceeds 2 GiB.
    pub(crate) fn finish(
        mut head: BytesMut,
        rest: Vec<FramePart>,
        errors: ResponseErrors,
    ) -> ResponseResult {
        let size_bytes = head.len() + rest.iter().map(FramePart::size_bytes).sum::<usize>();
        let length = i32::try_from(size_bytes - LENGTH_PREFIX_BYTES)
            .map_err(|_| CloseConnection("response size exceeds 2 GiB".into()))?;
        head[..LENGTH_PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
        let frame = iter::once(FramePart::Bytes(head.freeze())).chain(rest).collect();
        Ok(Some(Response { frame, size_bytes, errors }))
    }
}
