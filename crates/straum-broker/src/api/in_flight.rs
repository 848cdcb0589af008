//! Runs the two phases of a handler in the scope of their request. A large request moves to
//! another runtime, so that decoding and encoding it does not delay other connections.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;

use kafka_protocol::messages::ApiKey;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use crate::api::call::{ApiCall, CloseConnection, HandlerFuture, PendingResponse, ResponseResult};
use crate::api::server::ServerState;
use crate::broker::handle::BrokerError;
use crate::broker::jobs::{CURRENT_REQUEST, RequestScope};

/// A request is large if it or its response has more elements than this.
pub(super) const MAX_SMALL_ELEMENTS: usize = 1_000;

/// The number of bytes that take about as long to process as one element.
pub(super) const BYTES_PER_ELEMENT: usize = 2 * 1024;

/// A request that has been dispatched.
pub struct InFlight {
    /// The request's API key and memory.
    pub scope: Arc<RequestScope>,
    pub(super) response: PendingResponse,
}

impl InFlight {
    /// Completes the request. Afterward the request's memory covers only the response.
    ///
    /// # Errors
    /// Returns [`CloseConnection`] if no response is possible.
    pub(crate) async fn respond(self, server: &Arc<ServerState>) -> ResponseResult {
        let Self { scope, mut response } = self;
        // Only `Produce` takes effect before this point. Any other request has merely waited for
        // earlier requests, so its authorization counts from now.
        if scope.api_key != ApiKey::Produce as i16 {
            scope.authorization.restart_grace_period();
        }
        let while_small = poll_fn(|task| match large_request_runtime(server, &scope) {
            Some(runtime) => Poll::Ready(Err(runtime)),
            None => CURRENT_REQUEST
                .sync_scope(Arc::clone(&scope), || response.as_mut().poll(task))
                .map(Ok),
        });
        let result = match while_small.await {
            Ok(result) => {
                drop(response); // Frees the request before its memory is released below.
                result
            }
            Err(runtime) => Box::pin(run_on(runtime, server, &scope, response)).await,
        };

        if let Ok(Some(response)) = &result {
            server.report_errors(&scope, &response.errors);
            // Batches on disk may be larger than expected, and are not read until this is reserved.
            let memory = &scope.memory;
            let bytes = response.memory_bytes();
            let missing_bytes = bytes.saturating_sub(memory.bytes());
            memory.grow(missing_bytes.min(memory.max_growth_bytes())).await?;
            memory.resize(bytes);
        }
        result
    }
}

/// Runs the first phase of a handler.
pub(super) fn start_handler(
    handler: fn(&ApiCall) -> HandlerFuture<'_>,
    call: &ApiCall,
) -> HandlerFuture<'_> {
    let Some(runtime) = large_request_runtime(&call.server, &call.scope) else {
        return handler(call);
    };
    let moved = call.clone();
    Box::pin(run_on(runtime, &call.server, &call.scope, async move { handler(&moved).await }))
}

fn large_request_runtime<'a>(server: &'a ServerState, scope: &RequestScope) -> Option<&'a Handle> {
    server.large_requests.as_ref().filter(|_| scope.is_large.load(Ordering::Relaxed))
}

async fn run_on<T: Send + 'static>(
    runtime: &Handle,
    server: &Arc<ServerState>,
    scope: &Arc<RequestScope>,
    phase: impl Future<Output = Result<T, CloseConnection>> + Send + 'static,
) -> Result<T, CloseConnection> {
    let server = Arc::clone(server);
    let user = scope.user_hash;
    let phase = async move { server.limits.large_request_turns.run(|| user, pin!(phase)).await };
    let mut task = JoinSet::new(); // Aborts the task if the connection closes.
    task.spawn_on(CURRENT_REQUEST.scope(Arc::clone(scope), phase), runtime);
    task.join_next().await.and_then(Result::ok).ok_or(BrokerError::ShuttingDown)?
}
