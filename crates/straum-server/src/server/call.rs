//! A request that was cut out of a connection, and the response that is written there. Knows no kind of request.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use std::{future, iter};

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::{ApiKey, GroupId};
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Request, StrBytes};
use straum::StoredRecord;
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::oneshot::error::RecvError;
use tokio::time::timeout;

use crate::broker::Broker;
use crate::broker::thread::BrokerStopped;
use crate::broker::transactions::HeardTransactions;
use crate::groups::{ClientInfo, Pending, at_once, own};
use crate::metadata::access::{Access, Rights};
use crate::metadata::clients::Client;
use crate::metadata::topics::Topics;
use crate::server::Server;
use crate::server::memory::{Reservation, SMALL_BYTES};

/// The time after which a coordinator gives up if the store does not take a change of groups or offsets, as in Kafka's default
/// (`offsets.commit.timeout.ms`). Else the heartbeats behind it on the connection would come too late.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(5);

/// The facts about a request that are not in its body.
#[derive(Clone, Debug)]
pub struct RequestContext {
    /// The version of the request, and so of its response.
    pub version: i16,
    /// The name that the client gives itself.
    pub client_id: StrBytes,
    /// The client.
    pub client: Arc<Client>,
    /// The rights that this kind of request needs.
    pub rights: &'static Rights,
    /// The transactions of which the connection has heard.
    pub heard: Arc<HeardTransactions>,
}

impl RequestContext {
    /// The topics, groups and transactional ids that the request may use.
    pub fn access<'a>(&'a self, topics: &'a Topics) -> Access<'a> {
        Access::new(topics, &self.client, self.rights)
    }

    /// The client, as members of its group are described to others.
    pub fn client_info(&self) -> ClientInfo {
        let Client { host, principal, .. } = &*self.client;
        ClientInfo { id: own(&self.client_id), host: host.clone(), principal: principal.clone() }
    }
}

/// A request whose header is read and whose shape is checked.
#[derive(Clone, Debug)]
pub struct Call {
    /// The API key.
    pub key: i16,
    /// The client's number for this request, which the response repeats.
    pub correlation_id: i32,
    /// The facts that are not in the body.
    pub context: RequestContext,
    /// The bytes behind the header.
    pub body: Bytes,
    /// The state that all connections share.
    pub server: Arc<Server>,
}

/// A request has no response: the connection is closed, for this reason.
#[derive(Debug)]
pub struct CloseConnection(pub String);

impl From<BrokerStopped> for CloseConnection {
    fn from(_: BrokerStopped) -> Self {
        Self("the broker ends, or another broker has changed the same before".into())
    }
}

impl From<RecvError> for CloseConnection {
    fn from(error: RecvError) -> Self {
        BrokerStopped::from(error).into()
    }
}

/// The size of what is written at once, in bytes: record batches that are read for it from the disk are still in the processor's cache.
pub const PIECE_BYTES: usize = 256 * 1024;

/// A part of a response.
#[derive(Debug)]
pub enum FramePart {
    /// These bytes.
    Bytes(Bytes),
    /// A record batch that is still on the disk. It is read when all before it is written.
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
    /// The memory that the frame takes until it is written.
    pub memory: Reservation,
}

impl Response {
    /// The largest memory that it takes at once, in bytes.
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

/// A response; `None` if the client wants none.
pub type ResponseResult = Result<Option<Response>, CloseConnection>;

/// A response that comes later.
pub type PendingResponse = Pin<Box<dyn Future<Output = ResponseResult> + Send>>;

/// A handler that has begun. Requests of one connection begin in order; their responses are awaited later.
pub type HandlerFuture<'a> =
    Pin<Box<dyn Future<Output = Result<PendingResponse, CloseConnection>> + Send + 'a>>;

/// A response that needs no waiting.
pub fn ready(response: ResponseResult) -> PendingResponse {
    Box::pin(future::ready(response))
}

/// A handler that needs no waiting to begin.
pub fn begun(begun: Result<PendingResponse, CloseConnection>) -> HandlerFuture<'static> {
    Box::pin(future::ready(begun))
}

/// A request that only the coordinator of consumer groups can answer.
pub trait CoordinatorRequest: Request {
    /// The consumer group that the request is about. `None` if there may be several: then the handler checks the right to each, and
    /// whether this broker coordinates it.
    fn group(&self) -> Option<&GroupId>;

    /// The response in which all that was asked for has this error.
    fn refuse(&self, error: ResponseError) -> Self::Response;
}

/// A request on its way to the broker's thread.
struct Question<Q: Request> {
    request: Q,
    context: RequestContext,
    answer: fn(&mut Broker, &Q, &RequestContext) -> Q::Response,
    /// The rest, if only the coordinator of consumer groups can answer.
    coordinated: Option<Coordinated<Q>>,
}

/// The functions of a [`CoordinatorRequest`].
struct Coordinated<Q: Request> {
    check: fn(&Broker, &Q, &RequestContext) -> Result<(), ResponseError>,
    refuse: fn(&Q, ResponseError) -> Q::Response,
}

/// Checks whether the client may use the group, and whether this broker coordinates it.
fn check_group<Q: CoordinatorRequest>(
    broker: &Broker,
    request: &Q,
    context: &RequestContext,
) -> Result<(), ResponseError> {
    let Some(group) = request.group() else { return Ok(()) };
    context.access(&broker.topics).group(group)?;
    broker.check_coordinator(group)
}

impl<Q: Request<Response: Send> + Send + Sync + 'static> Question<Q> {
    /// The answer, when all changes are durable that it tells of. While a large one is in memory, it holds a permit. There is none if
    /// the broker should catch up first.
    async fn ask(
        self: &Arc<Self>,
        server: &Server,
        has_caught_up: bool,
    ) -> Result<(Q::Response, Option<OwnedSemaphorePermit>), BrokerStopped> {
        let permit = Arc::clone(&server.respond_permits).acquire_owned().await;
        let asked = Arc::clone(self);
        let change = move |broker: &mut Broker| {
            let answer = asked.answer(broker, has_caught_up)?;
            let size = answer.compute_size(asked.context.version);
            let is_small = size.is_ok_and(|bytes| bytes <= SMALL_BYTES);
            // The journal of a slow store takes long: small answers wait for it without a permit.
            Some((answer, permit.ok().filter(|_| !is_small)))
        };
        let Some(Coordinated { refuse, .. }) = &self.coordinated else {
            return server.broker.change(change).await?.ok_or(BrokerStopped);
        };
        match timeout(COORDINATOR_TIMEOUT, server.broker.change_groups(change)).await {
            Ok(answer) => answer?.ok_or(BrokerStopped),
            Err(_) => Ok((refuse(&self.request, ResponseError::CoordinatorNotAvailable), None)),
        }
    }

    fn answer(&self, broker: &mut Broker, has_caught_up: bool) -> Option<Q::Response> {
        if let Some(Coordinated { check, refuse }) = &self.coordinated
            && let Err(error) = check(broker, &self.request, &self.context)
        {
            let may_change = error == ResponseError::NotCoordinator && !has_caught_up;
            return (!may_change).then(|| refuse(&self.request, error));
        }
        Some((self.answer)(broker, &self.request, &self.context))
    }
}

impl Call {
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

    /// Lets the broker answer when all earlier responses of the connection are written. The response is sent when all changes are
    /// durable that it tells of.
    pub fn respond<Q: Request<Response: Send> + Send + Sync + 'static>(
        &self,
        answer: fn(&mut Broker, &Q, &RequestContext) -> Q::Response,
    ) -> HandlerFuture<'_> {
        self.answer(answer, None)
    }

    /// Like [`respond`](Self::respond), but only the coordinator of consumer groups answers. It refuses the request if the store
    /// takes no changes.
    pub fn coordinate<Q: CoordinatorRequest<Response: Send> + Send + Sync + 'static>(
        &self,
        answer: fn(&mut Broker, &Q, &RequestContext) -> Q::Response,
    ) -> HandlerFuture<'_> {
        self.answer(answer, Some(Coordinated { check: check_group, refuse: Q::refuse }))
    }

    fn answer<Q: Request<Response: Send> + Send + Sync + 'static>(
        &self,
        answer: fn(&mut Broker, &Q, &RequestContext) -> Q::Response,
        coordinated: Option<Coordinated<Q>>,
    ) -> HandlerFuture<'_> {
        let catches_up = coordinated.is_none() || self.key == ApiKey::OffsetFetch as i16;
        self.when_due(move |request, context, server, frame| async move {
            if catches_up {
                server.catch_up().await?; // Another broker may have changed it a moment ago.
            }
            let question = Arc::new(Question { request, context, answer, coordinated });
            let mut has_caught_up = catches_up || !server.is_shared;
            let (answer, _permit) = loop {
                match question.ask(&server, has_caught_up).await {
                    // Another broker has changed the same before, or just given the group to this one, which asks again when it knows.
                    Err(BrokerStopped) if server.is_shared => {
                        let caught_up = server.catch_up().await;
                        if has_caught_up {
                            caught_up?; // Else the answer is that others coordinate the group.
                        }
                        has_caught_up = true;
                    }
                    answer => break answer?,
                }
            };
            let Some(response) = frame.of(&answer)? else { return Ok(None) };
            drop(answer);
            let memory = server.response_memory.reserve(response.size_bytes).await;
            Ok(Some(Response { memory, ..response }))
        })
    }

    /// Like [`coordinate`](Self::coordinate), for answers that may take minutes: until other members of a group have joined, for
    /// instance. If the server ends before, there is no response, and the client asks again.
    pub fn coordinate_later<Q: CoordinatorRequest<Response: Send> + Send + Sync + 'static>(
        &self,
        answer: fn(&mut Broker, &Q, &RequestContext) -> Pending<Q::Response>,
    ) -> HandlerFuture<'_> {
        self.when_due(move |request: Q, context, server, frame| async move {
            let asked = Arc::new((request, context));
            let begin = || {
                let asked = Arc::clone(&asked);
                server.broker.read(move |broker| {
                    let (request, context) = &*asked;
                    check_group(broker, request, context)?;
                    Ok(answer(broker, request, context))
                })
            };
            let request = &asked.0;
            let answer = async {
                let mut later = begin().await?;
                if server.is_shared && matches!(later, Err(ResponseError::NotCoordinator)) {
                    server.catch_up().await.ok(); // Another broker may just have given the group to this one.
                    later = begin().await?;
                }
                let later = later.unwrap_or_else(|error| at_once(request.refuse(error)));
                let answer = later.await?;
                // Members hear of no generation that a restart would not know.
                match timeout(COORDINATOR_TIMEOUT, server.broker.change_groups(|_| ())).await {
                    Ok(stored) => stored.map(|()| answer).map_err(BrokerStopped::from),
                    Err(_) => Ok(request.refuse(ResponseError::CoordinatorNotAvailable)),
                }
            };
            let answer = tokio::select! {
                answer = answer => answer,
                () = server.stopped() => return Ok(None),
            };
            // Without an answer, another broker coordinates the groups.
            frame.of(&answer.unwrap_or_else(|_| request.refuse(ResponseError::NotCoordinator)))
        })
    }

    /// Lets the broker submit commands of a transaction when all earlier responses of the connection are written. The response is sent
    /// when they are durable.
    pub fn transact<
        Q: Decodable + Send + 'static,
        A: Encodable + HeaderVersion + Send + 'static,
    >(
        &self,
        answer: fn(&mut Broker, &Q, &RequestContext) -> BoxFuture<'static, Result<A, RecvError>>,
    ) -> HandlerFuture<'_> {
        // Another broker may just have created the topics.
        let catches_up = self.key == ApiKey::AddPartitionsToTxn as i16;
        self.when_due(move |request, context, server, frame| async move {
            if catches_up {
                server.catch_up().await?;
            }
            let submit = move |broker: &mut Broker| answer(broker, &request, &context);
            let submitted = if server.is_shared {
                server.broker.read(submit) // The journal says when they are durable.
            } else {
                server.broker.change(submit)
            };
            frame.of(&submitted.await?.await?)
        })
    }

    /// Decodes the request now, and begins to answer when all earlier responses of the connection are written.
    fn when_due<Q: Decodable, F: Future<Output = ResponseResult> + Send + 'static>(
        &self,
        respond: impl FnOnce(Q, RequestContext, Arc<Server>, ResponseFrame) -> F,
    ) -> HandlerFuture<'_> {
        let respond = |request| {
            let server = Arc::clone(&self.server);
            Box::pin(respond(request, self.context.clone(), server, self.frame())) as _
        };
        begun(self.decode().map(respond))
    }

    /// The frame for the response.
    pub fn frame(&self) -> ResponseFrame {
        ResponseFrame { correlation_id: self.correlation_id, version: self.context.version }
    }
}

/// The facts that a response's frame needs. It begins with its length, the request's correlation id, and tagged fields
/// if the version has them.
#[derive(Clone, Copy, Debug)]
pub struct ResponseFrame {
    /// The request's number, which the response repeats.
    pub correlation_id: i32,
    /// The version of the request and of the response.
    pub version: i16,
}

impl ResponseFrame {
    /// A response with this body.
    ///
    /// # Errors
    /// [`CloseConnection`], if the body has a value that this version has no place for.
    pub fn of<A: Encodable + HeaderVersion>(self, body: &A) -> ResponseResult {
        let mut out = self.begin(A::header_version(self.version) > 0, 256);
        body.encode(&mut out, self.version)
            .map_err(|error| CloseConnection(format!("a response cannot be written: {error}")))?;
        Self::end(out, Vec::new())
    }

    /// Begins a frame with room for a body of `bytes` bytes.
    pub fn begin(self, is_flexible: bool, bytes: usize) -> BytesMut {
        let mut out = BytesMut::with_capacity(bytes + 16);
        out.put_i32(0);
        out.put_i32(self.correlation_id);
        if is_flexible {
            out.put_u8(0);
        }
        out
    }

    /// Fills in the length of a frame that goes on with `rest`.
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
