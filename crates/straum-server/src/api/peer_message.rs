//! Messages between brokers that share a journal. Only the first one of a connection has a response.

use bytes::BufMut;

use crate::journal::handshake;
use crate::journal::links;
use crate::server::call::{Call, PendingResponse, ResponseFrame, ready};
use crate::server::session::Session;

/// Takes a message. `None` if the client is no broker that knows the secret of this one: then the connection ends.
pub(crate) async fn begin(call: &Call, session: &mut Session) -> Option<PendingResponse> {
    if call.context.version != links::VERSION {
        return None;
    }
    let broker = &call.server.broker;
    let Some(link) = &mut session.link else {
        let known = broker.read(|broker| (broker.id(), handshake::secret(&broker.journal)));
        let (own_id, secret) = known.await.ok()?;
        let (answer, begun) = handshake::answer(&secret?, own_id, &call.body, &session.binding)?;
        session.link = Some(begun);
        let mut response = call.frame().begin(false, answer.len());
        response.put_slice(&answer);
        return Some(ready(ResponseFrame::end(response, Vec::new())));
    };
    let is_introduction = link.is_new();
    let message = link.open(&call.body)?;
    let (id, secret) = (link.caller, link.secret);
    let taken = broker.read(move |broker| {
        if handshake::secret(&broker.journal) != Some(secret) {
            return false;
        }
        if is_introduction {
            if let Err(error) = broker.introduce(id, &message) {
                tracing::warn!("broker {id} does not say where it is: {error}");
            }
        } else if let Some(journal) = broker.journal.shared() {
            journal.receive(id, &message);
        }
        true
    });
    taken.await.ok()?.then(|| ready(Ok(None)))
}
