//! The baseline node: the minimum work needed to reply to lines over pipes. It never parses a
//! request.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd as _;

use anyhow::Result;

/// The reply to every request. It is an `init_ok`, so that the baseline can be run like any node,
/// padded to the length of a typical `send_ok`.
const REPLY: &[u8] = b"{\"src\":\"n0\",\"dest\":\"c1\",\"body\":\
    {\"type\":\"init_ok\",\"in_reply_to\":1,\"pad\":\"--------------\"}}\n";

/// The default pipe capacity on Linux.
const READ_BYTES: usize = 64 * 1024;

/// The pipe capacity that `maelstrom-kafka` sets. The baseline uses the same, so that it is not at
/// a disadvantage.
#[cfg(target_os = "linux")]
const PIPE_BYTES: usize = 256 * 1024;

pub(crate) fn run() -> Result<()> {
    // Use plain files to bypass the buffering of std's stdin and stdout.
    let stdin = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    #[cfg(target_os = "linux")]
    for pipe in [&stdin, &stdout] {
        // Failure is harmless: the stream may not be a pipe, or the size may exceed the limit.
        rustix::pipe::fcntl_setpipe_size(pipe, PIPE_BYTES).ok();
    }
    Ok(reply_to_lines(stdin, stdout)?)
}

fn reply_to_lines(mut requests: impl Read, mut replies: impl Write) -> io::Result<()> {
    let mut input = vec![0; READ_BYTES];
    let mut output = Vec::with_capacity(READ_BYTES);
    loop {
        let length = requests.read(&mut input)?;
        if length == 0 {
            return Ok(());
        }
        output.clear();
        memchr::memchr_iter(b'\n', &input[..length]).for_each(|_| output.extend_from_slice(REPLY));
        replies.write_all(&output)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_complete_line_gets_one_reply() {
        let mut replies = Vec::new();
        reply_to_lines(&b"{}\n{\"a\":1}\n\nunfinished"[..], &mut replies).unwrap();
        assert_eq!(replies, REPLY.repeat(3));
    }

    #[test]
    fn reply_is_one_90_byte_json_line() {
        assert_eq!(memchr::memchr(b'\n', REPLY), Some(89));
        let parsed: serde_json::Value = serde_json::from_slice(REPLY).unwrap();
        assert_eq!(parsed["body"]["type"], "init_ok");
    }
}
