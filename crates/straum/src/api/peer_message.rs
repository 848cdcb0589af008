//! Inter-broker messages. Only the first one on a connection has a response.

use bytes::BufMut;

use crate::api::call::{Call, PendingResponse, ResponseFrame, ready};
use crate::api::session::Session;
use crate::cluster::handshake;
use crate::cluster::links;

/// Handles a message. `None` if the sender fails authentication: then the connection is closed.
pub(crate) async fn begin(call: &Call, session: &mut Session) -> Option<PendingResponse> {
    if call.context.version != links::VERSION {
        return None;
    }
    let broker = &call.server.broker;
    let Some(link) = &mut session.link else {
        let known =
            broker.read_local(|broker| (broker.instance_id(), handshake::secret(broker.engine())));
        let (own_id, secret) = known.await.ok()?;
        let (answer, begun) = handshake::answer(&secret?, own_id, &call.body, &session.binding)?;
        session.link = Some(begun);
        let mut response = call.frame().begin(false, answer.len());
        response.put_slice(&answer);
        return Some(ready(ResponseFrame::end(response, Vec::new())));
    };
    let is_introduction = link.is_new();
    let message = link.open(&call.body)?;
    let received = broker.receive_from_peer((link.caller, link.secret), is_introduction, message);
    received.await.then(|| ready(Ok(None)))
}
