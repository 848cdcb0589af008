//! Bugs in share groups. They patch frames in place.

use std::io;
use std::net::TcpStream;

use bytes::Bytes;
use kafka_protocol::messages::share_fetch_response::AcquiredRecords;
use kafka_protocol::messages::{ApiKey, ResponseHeader, ShareFetchResponse};
use kafka_protocol::protocol::Decodable;
use straum_check::history::share::AcknowledgeType::{Accept, Reject, Release};
use straum_check::history::share::DELIVERY_LIMIT;

use super::bugs::Bug;
use super::connection::{encode_response, read_frame, request_header, write_frame};

/// Version 2 of the `ShareFetch` response has the same fields as this one.
const FETCH_RESPONSE_VERSION: i16 = 1;

/// The end of a `ShareAcknowledge` request after the last type of its last partition: the tagged
/// fields of the range, the partition, the topic and the request.
const TRAILER: [u8; 4] = [0; 4];

/// Forwards a `ShareAcknowledge` request, with its last acknowledgement changed to another type.
pub(crate) fn swap_acknowledgement(
    bug: Bug,
    broker: &mut TcpStream,
    request: &[u8],
) -> io::Result<Bytes> {
    let (sent, applied) = match bug {
        Bug::AcceptReleased => (Release, Accept),
        Bug::ReleaseAccepted => (Accept, Release),
        Bug::AcceptRejected => (Reject, Accept),
        _ => (Accept, Reject),
    };
    let mut request = request.to_vec();
    if request.ends_with(&[&[sent as u8], &TRAILER[..]].concat()) {
        let position = request.len() - TRAILER.len() - 1;
        request[position] = applied as u8;
    }
    write_frame(broker, &request)?;
    read_frame(broker)
}

/// Forwards a `ShareFetch` request, and falsifies the delivery counts of its response.
pub(crate) fn falsify_delivery_counts(
    bug: Bug,
    broker: &mut TcpStream,
    request: &[u8],
) -> io::Result<Bytes> {
    write_frame(broker, request)?;
    let mut frame = read_frame(broker)?;
    let header = ResponseHeader::decode(&mut frame, 1).map_err(io::Error::other)?;
    let mut response =
        ShareFetchResponse::decode(&mut frame, FETCH_RESPONSE_VERSION).map_err(io::Error::other)?;
    let partitions = response.responses.iter_mut().flat_map(|topic| &mut topic.partitions);
    for AcquiredRecords { delivery_count, .. } in partitions.flat_map(|p| &mut p.acquired_records) {
        *delivery_count =
            if bug == Bug::FreezeDeliveryCount { 1 } else { *delivery_count * DELIVERY_LIMIT };
    }
    let header = request_header(ApiKey::ShareFetch)
        .with_request_api_version(FETCH_RESPONSE_VERSION)
        .with_correlation_id(header.correlation_id);
    encode_response(&header, &response)
}
