//! Proxies one client connection over its own connection to the broker.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};

use bytes::{Bytes, BytesMut};
use kafka_protocol::messages::{ApiKey, ProduceRequest, RequestHeader, ResponseHeader};
use kafka_protocol::protocol::{
    Decodable, Encodable, HeaderVersion, Request, decode_request_header_from_buffer,
    encode_request_header_into_buffer,
};

use super::bugs::Bug;
use super::state::BugInjector;
use super::{assignments, commits, fetch, offsets, produce, share, topics, transactions};

/// The reason why a client gets no response.
#[derive(Debug)]
pub(crate) enum NoResponseReason {
    /// The connection is closed.
    Close,
    /// The connection stays open, but no further responses are sent.
    Hang,
    /// The client or the broker has disconnected.
    Io(io::Error),
}

impl From<io::Error> for NoResponseReason {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// Forwards a request to the broker. A bug may call it once, twice or not at all.
pub(crate) type ForwardFn<'a, Q> = dyn FnMut(&Q) -> io::Result<<Q as Request>::Response> + 'a;

/// Serves a client until it or the broker disconnects.
pub(crate) fn serve(
    mut client: TcpStream,
    broker: SocketAddr,
    injector: &BugInjector,
) -> io::Result<()> {
    let mut broker = TcpStream::connect(broker)?;
    client.set_nodelay(true)?;
    broker.set_nodelay(true)?;
    loop {
        let request = read_frame(&mut client)?;
        match handle_request(&mut broker, request, injector) {
            // Keep processing the client's requests even if it has disconnected.
            Ok(Some(response)) => _ = write_frame(&mut client, &response),
            Ok(None) => {}
            Err(NoResponseReason::Close) => return Ok(()),
            Err(NoResponseReason::Hang) => {
                return io::copy(&mut client, &mut io::sink()).map(|_| ());
            }
            Err(NoResponseReason::Io(error)) => return Err(error),
        }
    }
}

/// Returns the response to a request, if it has one.
fn handle_request(
    broker: &mut TcpStream,
    request: Bytes,
    injector: &BugInjector,
) -> Result<Option<Bytes>, NoResponseReason> {
    let key = request.first_chunk().map_or(-1, |key| i16::from_be_bytes(*key));
    let is_produce = key == ApiKey::Produce as i16;
    if is_produce && decode_request::<ProduceRequest>(request.clone())?.1.acks == 0 {
        write_frame(broker, &request)?;
        return Ok(None);
    }
    let intercepted = injector.bug.and_then(|bug| Some((bug, bug.intercepted_api(key)?)));
    let Some((bug, key)) = intercepted else {
        write_frame(broker, &request)?;
        return Ok(Some(read_frame(broker)?));
    };
    let result = match key {
        ApiKey::Produce if bug == Bug::LeakDeletedBatch => {
            Ok(topics::save_first_produce(injector, broker, &request)?)
        }
        ApiKey::CreateTopics => Ok(topics::create_and_replay(injector, broker, &request)?),
        ApiKey::ListOffsets if bug == Bug::ResurrectTopic => {
            Ok(topics::resurrect_topic(injector, broker, request)?)
        }
        ApiKey::Produce if bug == Bug::CommitEarly => {
            write_frame(broker, &request)?;
            let response = read_frame(broker)?;
            if let Some(end) =
                transactions::premature_commit_request(injector, &decode_request(request)?.1)
            {
                // The first may be told to retry, if the connection has not seen the transaction.
                for _ in 0..2 {
                    call_broker(broker, &request_header(ApiKey::EndTxn), &end)?;
                }
            }
            Ok(response)
        }
        ApiKey::Produce => intercept(broker, request, |request, forward| {
            produce::handle_produce(bug, injector, request, forward)
        }),
        ApiKey::Fetch if bug.needs_transactions() => {
            intercept(broker, request, |request, forward| {
                transactions::handle_fetch(bug, injector, request, forward)
            })
        }
        ApiKey::Fetch => intercept(broker, request, |request, forward| {
            fetch::handle_fetch(bug, injector, &request, forward)
        }),
        ApiKey::ListOffsets => intercept(broker, request, |request, forward| {
            offsets::zero_latest_offset(injector, &request, forward)
        }),
        ApiKey::SyncGroup => intercept(broker, request, assignments::assign_twice),
        ApiKey::ConsumerGroupHeartbeat => intercept(broker, request, |request, forward| {
            assignments::assign_before_revoke(injector, &request, forward)
        }),
        ApiKey::Heartbeat => {
            if let Some(leave) =
                commits::second_member_leave_request(injector, &decode_request(request.clone())?.1)
            {
                call_broker(broker, &request_header(ApiKey::LeaveGroup), &leave)?;
            }
            intercept(broker, request, |request, forward| {
                commits::handle_heartbeat(&request, forward)
            })
        }
        ApiKey::TxnOffsetCommit if bug == Bug::LoseStagedOffsets => {
            intercept(broker, request, |request, _| Ok(transactions::fake_acknowledgment(&request)))
        }
        ApiKey::TxnOffsetCommit => {
            let immediate_commit =
                transactions::to_immediate_commit(&decode_request(request.clone())?.1);
            call_broker(
                broker,
                &request_header(ApiKey::OffsetCommit).with_request_api_version(2),
                &immediate_commit,
            )?;
            write_frame(broker, &request)?;
            Ok(read_frame(broker)?)
        }
        ApiKey::ShareFetch => Ok(share::falsify_delivery_counts(bug, broker, &request)?),
        ApiKey::ShareAcknowledge => Ok(share::swap_acknowledgement(bug, broker, &request)?),
        ApiKey::EndTxn => intercept(broker, request, |request, forward| {
            transactions::abort_instead_of_commit(injector, request, forward)
        }),
        _ => intercept(broker, request, |request, forward| {
            commits::handle_offset_commit(bug, injector, request, forward)
        }),
    };
    result.map(Some)
}

pub(crate) fn request_header(key: ApiKey) -> RequestHeader {
    RequestHeader::default().with_request_api_key(key as i16)
}

/// Decodes a request, passes it to a bug's handler, and encodes the response.
fn intercept<Q: Request>(
    broker: &mut TcpStream,
    request: Bytes,
    handler: impl FnOnce(Q, &mut ForwardFn<Q>) -> Result<Q::Response, NoResponseReason>,
) -> Result<Bytes, NoResponseReason> {
    let (header, request) = decode_request::<Q>(request)?;
    let response = handler(request, &mut |request| call_broker(broker, &header, request))?;
    Ok(encode_response(&header, &response)?)
}

pub(crate) fn encode_response<A: Encodable + HeaderVersion>(
    header: &RequestHeader,
    response: &A,
) -> io::Result<Bytes> {
    let version = header.request_api_version;
    let mut frame = BytesMut::new();
    ResponseHeader::default()
        .with_correlation_id(header.correlation_id)
        .encode(&mut frame, A::header_version(version))
        .map_err(io::Error::other)?;
    response.encode(&mut frame, version).map_err(io::Error::other)?;
    Ok(frame.freeze())
}

pub(crate) fn decode_request<Q: Request>(mut frame: Bytes) -> io::Result<(RequestHeader, Q)> {
    if frame.len() < 4 {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let header = decode_request_header_from_buffer(&mut frame).map_err(io::Error::other)?;
    let request = Q::decode(&mut frame, header.request_api_version).map_err(io::Error::other)?;
    Ok((header, request))
}

pub(crate) fn call_broker<Q: Request>(
    broker: &mut TcpStream,
    header: &RequestHeader,
    request: &Q,
) -> io::Result<Q::Response> {
    let version = header.request_api_version;
    let mut frame = BytesMut::new();
    encode_request_header_into_buffer(&mut frame, header).map_err(io::Error::other)?;
    request.encode(&mut frame, version).map_err(io::Error::other)?;
    write_frame(broker, &frame)?;
    let mut body = read_frame(broker)?;
    ResponseHeader::decode(&mut body, Q::Response::header_version(version))
        .map_err(io::Error::other)?;
    Q::Response::decode(&mut body, version).map_err(io::Error::other)
}

/// Reads a frame and strips its length prefix.
pub(crate) fn read_frame(stream: &mut TcpStream) -> io::Result<Bytes> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let length = u32::from_be_bytes(length);
    let mut frame = Vec::new();
    stream.take(length.into()).read_to_end(&mut frame)?;
    if frame.len() < length as usize {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(frame.into())
}

pub(crate) fn write_frame(stream: &mut TcpStream, frame: &[u8]) -> io::Result<()> {
    let length = u32::try_from(frame.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), frame].concat())
}
