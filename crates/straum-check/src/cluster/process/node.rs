//! A node's child process and its pipes.

use std::ffi::OsString;
use std::io::{self, ErrorKind, Read};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::{ChildStderr, ChildStdout, Command, Stdio};

use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};

use super::group::ProcessGroup;
use super::lines::LineSplitter;
use super::stdin::StdinBuffer;

/// The maximum line length. It bounds memory use if a node never writes a newline.
const MAX_LINE_BYTES: usize = 64 * 1024 * 1024;

/// A node's child process, which is killed on drop.
#[derive(Debug)]
pub(super) struct NodeProcess {
    pub(super) group: ProcessGroup,
    pub(super) stdin: StdinBuffer,
    /// `None` after end of file.
    pub(super) stdout: Option<ChildStdout>,
    /// `None` after end of file.
    pub(super) stderr: Option<ChildStderr>,
    pub(super) lines: LineSplitter,
}

impl NodeProcess {
    pub(super) fn spawn(program: &Path, args: &[OsString]) -> io::Result<Self> {
        let mut group = ProcessGroup::spawn(
            Command::new(program)
                .args(args)
                .current_dir(std::env::temp_dir()) // as Maelstrom does
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .stderr(Stdio::piped()),
        )?;
        let child = &mut group.child;
        let stdin = child.stdin.take();
        let stdout = child.stdout.take();
        let stderr = child.stderr.take();
        let (Some(stdin), Some(stdout), Some(stderr)) = (stdin, stdout, stderr) else {
            return Err(io::Error::other("child process has no stdio pipes"));
        };
        let stdin = StdinBuffer::new(into_nonblocking(stdin)?);
        let stdout = Some(into_nonblocking(stdout)?);
        let stderr = Some(into_nonblocking(stderr)?);
        Ok(Self { group, stdin, stdout, stderr, lines: LineSplitter::new(MAX_LINE_BYTES) })
    }
}

fn into_nonblocking<Pipe: AsFd>(pipe: Pipe) -> io::Result<Pipe> {
    fcntl_setfl(&pipe, fcntl_getfl(&pipe)? | OFlags::NONBLOCK)?;
    Ok(pipe)
}

/// Reads the available bytes, up to the size of `buffer`. Sets `pipe` to `None` at end of file.
pub(super) fn read_available<'a>(
    pipe: &mut Option<impl Read>,
    buffer: &'a mut [u8],
) -> io::Result<&'a [u8]> {
    let Some(source) = pipe else { return Ok(&[]) };
    match source.read(buffer) {
        Ok(0) => *pipe = None,
        Ok(count) => return Ok(&buffer[..count]),
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
        Err(error) => return Err(error),
    }
    Ok(&[])
}
