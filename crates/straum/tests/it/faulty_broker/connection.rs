//! A client's connection, and one to the broker for it.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};

use bytes::{Bytes, BytesMut};
use kafka_protocol::messages::{ApiKey, ProduceRequest, RequestHeader, ResponseHeader};
use kafka_protocol::protocol::{
    Decodable, Encodable, HeaderVersion, Request, decode_request_header_from_buffer,
    encode_request_header_into_buffer,
};

use super::bugs::Bug;
use super::memory::Planted;
use super::{assignments, commits, fetch, offsets, produce, topics, transactions};

/// A reason why a client gets no response.
#[derive(Debug)]
pub(crate) enum NoResponse {
    /// The connection is closed.
    Close,
    /// The connection stays open, and nothing comes any more.
    Silence,
    /// The client or the broker is gone.
    Io(io::Error),
}

impl From<io::Error> for NoResponse {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// Asks the broker: a bug may do it once, not at all, or twice.
pub(crate) type Ask<'a, Q> = dyn FnMut(&Q) -> io::Result<<Q as Request>::Response> + 'a;

/// Serves a client until it or the broker is gone.
pub(crate) fn serve(
    mut client: TcpStream,
    broker: SocketAddr,
    planted: &Planted,
) -> io::Result<()> {
    let mut broker = TcpStream::connect(broker)?;
    client.set_nodelay(true)?;
    broker.set_nodelay(true)?;
    loop {
        let request = read(&mut client)?;
        match answer(&mut broker, request, planted) {
            // All requests of a client are carried out, also if it is gone by now.
            Ok(Some(answer)) => _ = write(&mut client, &answer),
            Ok(None) => {}
            Err(NoResponse::Close) => return Ok(()),
            Err(NoResponse::Silence) => return io::copy(&mut client, &mut io::sink()).map(|_| ()),
            Err(NoResponse::Io(error)) => return Err(error),
        }
    }
}

/// Returns the response to a request, if it has one.
fn answer(
    broker: &mut TcpStream,
    request: Bytes,
    planted: &Planted,
) -> Result<Option<Bytes>, NoResponse> {
    let key = request.first_chunk().map_or(-1, |key| i16::from_be_bytes(*key));
    let is_produce = key == ApiKey::Produce as i16;
    if is_produce && decode::<ProduceRequest>(request.clone())?.1.acks == 0 {
        write(broker, &request)?;
        return Ok(None);
    }
    let touched = planted.bug.and_then(|bug| Some((bug, bug.touched(key)?)));
    let Some((bug, key)) = touched else {
        write(broker, &request)?;
        return Ok(Some(read(broker)?));
    };
    let answer = match key {
        ApiKey::Produce if bug == Bug::KeepBatch => Ok(topics::keep(planted, broker, &request)?),
        ApiKey::CreateTopics => Ok(topics::fill(planted, broker, &request)?),
        ApiKey::ListOffsets if bug == Bug::BringTopicBack => {
            Ok(topics::bring_back(planted, broker, request)?)
        }
        ApiKey::Produce if bug == Bug::CommitEarly => {
            write(broker, &request)?;
            let response = read(broker)?;
            if let Some(end) = transactions::end_early(planted, &decode(request)?.1) {
                ask(broker, &header(ApiKey::EndTxn), &end)?;
            }
            Ok(response)
        }
        ApiKey::Produce => {
            spoil(broker, request, |request, ask| produce::spoil(bug, planted, request, ask))
        }
        ApiKey::Fetch if bug.is_of_transactions() => {
            spoil(broker, request, |request, ask| transactions::fetch(bug, planted, request, ask))
        }
        ApiKey::Fetch => {
            spoil(broker, request, |request, ask| fetch::spoil(bug, planted, &request, ask))
        }
        ApiKey::ListOffsets => {
            spoil(broker, request, |request, ask| offsets::lower_latest(planted, &request, ask))
        }
        ApiKey::SyncGroup => spoil(broker, request, assignments::own_twice),
        ApiKey::ConsumerGroupHeartbeat => {
            spoil(broker, request, |request, ask| assignments::give_early(planted, &request, ask))
        }
        ApiKey::Heartbeat => {
            if let Some(leave) = commits::put_out(planted, &decode(request.clone())?.1) {
                ask(broker, &header(ApiKey::LeaveGroup), &leave)?;
            }
            spoil(broker, request, |request, ask| commits::beat(&request, ask))
        }
        ApiKey::TxnOffsetCommit if bug == Bug::ForgetStaged => {
            spoil(broker, request, |request, _| Ok(transactions::forget(&request)))
        }
        ApiKey::TxnOffsetCommit => {
            let at_once = transactions::at_once(&decode(request.clone())?.1);
            ask(broker, &header(ApiKey::OffsetCommit).with_request_api_version(2), &at_once)?;
            write(broker, &request)?;
            Ok(read(broker)?)
        }
        ApiKey::EndTxn => {
            spoil(broker, request, |request, ask| transactions::abort(planted, request, ask))
        }
        _ => spoil(broker, request, |request, ask| commits::commit(bug, planted, request, ask)),
    };
    answer.map(Some)
}

pub(crate) fn header(key: ApiKey) -> RequestHeader {
    RequestHeader::default().with_request_api_key(key as i16)
}

/// Decodes a request, lets a bug answer it, and encodes the answer.
fn spoil<Q: Request>(
    broker: &mut TcpStream,
    request: Bytes,
    bug: impl FnOnce(Q, &mut Ask<Q>) -> Result<Q::Response, NoResponse>,
) -> Result<Bytes, NoResponse> {
    let (header, request) = decode::<Q>(request)?;
    let response = bug(request, &mut |request| ask(broker, &header, request))?;
    Ok(encode(&header, &response)?)
}

pub(crate) fn encode<A: Encodable + HeaderVersion>(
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

pub(crate) fn decode<Q: Request>(mut frame: Bytes) -> io::Result<(RequestHeader, Q)> {
    if frame.len() < 4 {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let header = decode_request_header_from_buffer(&mut frame).map_err(io::Error::other)?;
    let request = Q::decode(&mut frame, header.request_api_version).map_err(io::Error::other)?;
    Ok((header, request))
}

pub(crate) fn ask<Q: Request>(
    broker: &mut TcpStream,
    header: &RequestHeader,
    request: &Q,
) -> io::Result<Q::Response> {
    let version = header.request_api_version;
    let mut frame = BytesMut::new();
    encode_request_header_into_buffer(&mut frame, header).map_err(io::Error::other)?;
    request.encode(&mut frame, version).map_err(io::Error::other)?;
    write(broker, &frame)?;
    let mut answer = read(broker)?;
    ResponseHeader::decode(&mut answer, Q::Response::header_version(version))
        .map_err(io::Error::other)?;
    Q::Response::decode(&mut answer, version).map_err(io::Error::other)
}

/// Reads a frame without its length.
pub(crate) fn read(stream: &mut TcpStream) -> io::Result<Bytes> {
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

pub(crate) fn write(stream: &mut TcpStream, frame: &[u8]) -> io::Result<()> {
    let length = u32::try_from(frame.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), frame].concat())
}
