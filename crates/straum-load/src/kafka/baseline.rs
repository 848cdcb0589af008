//! The baseline broker. It appends produce requests to a file, fsyncs once for all pending
//! requests, and responds. It never parses records and cannot serve them.

use std::fs::File;
use std::io::Write as _;
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;

use anyhow::{Context as _, Result, bail};
use bytes::{Bytes, BytesMut};
use clap::Args;
use kafka_protocol::messages::{
    ApiKey, CreateTopicsResponse, InitProducerIdResponse, ListOffsetsResponse, ProduceResponse,
    RequestHeader, ResponseHeader,
};
use kafka_protocol::protocol::{Decodable as _, Encodable, HeaderVersion};

use super::{encode_frame, read_frame};

/// The size of the file. It is written in full up front and then overwritten cyclically, which
/// makes each fsync as cheap as possible.
const FILE_BYTES: usize = 256 * 1024 * 1024;

/// The size of each write that fills the file with zeros.
const ZERO_FILL_BYTES: usize = 1024 * 1024;

/// The prefix of a request that is copied to decode its header. It fits the headers of our clients.
const MAX_HEADER_BYTES: usize = 64;

/// Later header versions only append tagged fields, so this version decodes them too.
const REQUEST_HEADER_VERSION: i16 = 1;

#[derive(Debug, Args)]
pub(crate) struct BaselineCommand {
    /// Address to listen on.
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:9092")]
    listen: String,
    /// File to write to.
    #[arg(long, value_name = "PATH")]
    file: PathBuf,
}

/// A produce request and the response to send after the next fsync.
struct PendingAppend {
    request: Vec<u8>,
    stream: TcpStream,
    response: BytesMut,
}

impl BaselineCommand {
    pub(super) fn run(&self) -> Result<()> {
        let file = File::create(&self.file).context("cannot create the file")?;
        let zeros = vec![0; ZERO_FILL_BYTES];
        for offset in (0..FILE_BYTES).step_by(zeros.len()) {
            file.write_all_at(&zeros, offset as u64)?;
        }
        file.sync_all()?;

        let listener = TcpListener::bind(&self.listen).context("cannot listen")?;
        let (appends, pending) = mpsc::channel();
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let appends = appends.clone();
                // On any error the connection closes, which the client detects.
                thread::spawn(move || serve_connection(stream, &appends));
            }
        });
        run_group_commit(&file, &pending)
    }
}

/// Repeatedly appends all pending requests, fsyncs once, and sends their responses.
fn run_group_commit(file: &File, pending: &Receiver<PendingAppend>) -> Result<()> {
    let mut offset = 0;
    let mut group = Vec::new();
    loop {
        group.push(pending.recv()?);
        group.extend(pending.try_iter());
        for PendingAppend { request, .. } in &group {
            if offset + request.len() > FILE_BYTES {
                offset = 0;
            }
            file.write_all_at(request, offset as u64)?;
            offset += request.len();
        }
        file.sync_data()?;
        for PendingAppend { mut stream, response, .. } in group.drain(..) {
            stream.write_all(&response).ok();
        }
    }
}

fn serve_connection(mut stream: TcpStream, appends: &Sender<PendingAppend>) -> Result<()> {
    stream.set_nodelay(true)?;
    loop {
        let request = read_frame(&mut stream)?;
        let mut head = Bytes::copy_from_slice(&request[..request.len().min(MAX_HEADER_BYTES)]);
        let header = RequestHeader::decode(&mut head, REQUEST_HEADER_VERSION)?;
        let response = match ApiKey::try_from(header.request_api_key) {
            Ok(ApiKey::Produce) => {
                let response = encode_response(&header, &ProduceResponse::default())?;
                appends.send(PendingAppend { request, stream: stream.try_clone()?, response })?;
                continue;
            }
            Ok(ApiKey::CreateTopics) => encode_response(&header, &CreateTopicsResponse::default())?,
            Ok(ApiKey::InitProducerId) => {
                encode_response(&header, &InitProducerIdResponse::default())?
            }
            Ok(ApiKey::ListOffsets) => encode_response(&header, &ListOffsetsResponse::default())?,
            _ => bail!("the baseline broker does not support API key {}", header.request_api_key),
        };
        stream.write_all(&response)?;
    }
}

fn encode_response<R: Encodable + HeaderVersion>(
    request: &RequestHeader,
    response: &R,
) -> Result<BytesMut> {
    let header = ResponseHeader::default().with_correlation_id(request.correlation_id);
    let mut frame = BytesMut::new();
    encode_frame(&header, response, request.request_api_version, &mut frame)?;
    Ok(frame)
}
