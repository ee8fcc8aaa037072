//! Length-prefixed messages on a stream. The prefix has four bytes and is big-endian.

use std::io;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Memory is allocated in steps of this size as data arrives, so that a large announced length
/// alone costs nothing.
const STEP_BYTES: usize = 64 * 1024;

const HEADER_BYTES: usize = 4;

/// The reason why a message could not be read from or written to a stream.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The message is longer than the reader allows, or than the length field can express.
    #[error("a message of {length} bytes exceeds the limit of {limit}")]
    TooLong {
        /// The length of the message in bytes.
        length: usize,
        /// The maximum length in bytes.
        limit: usize,
    },
    /// The stream ended within a message.
    #[error("the stream ended {missing} bytes before the end of a message")]
    Truncated {
        /// The number of bytes missing from the length prefix or the message.
        missing: usize,
    },
    /// Reading from or writing to the underlying stream failed.
    #[error("the stream failed")]
    Stream(#[source] io::Error),
}

/// Writes one message with its length prefix. Does not flush.
///
/// # Errors
///
/// Fails if the message has 4 GiB or more, or if writing to the stream fails.
pub async fn write_frame<W>(writer: &mut W, message: &[u8]) -> Result<(), FrameError>
where
    W: AsyncWrite + Unpin + ?Sized,
{
    let length = u32::try_from(message.len()).map_err(|_| FrameError::TooLong {
        length: message.len(),
        limit: usize::try_from(u32::MAX).unwrap_or(usize::MAX),
    })?;
    writer.write_all(&length.to_be_bytes()).await.map_err(FrameError::Stream)?;
    writer.write_all(message).await.map_err(FrameError::Stream)
}

/// Reads one message of at most `limit` bytes. Returns `None` if the stream ends before a message
/// begins.
///
/// # Errors
///
/// Fails if the stream fails or ends within a message. A message longer than `limit` is rejected
/// before any of its content is read.
pub async fn read_frame<R>(reader: &mut R, limit: usize) -> Result<Option<Bytes>, FrameError>
where
    R: AsyncRead + Unpin + ?Sized,
{
    let header = read_up_to(reader, HEADER_BYTES).await?;
    if header.is_empty() {
        return Ok(None);
    }

    let header: [u8; HEADER_BYTES] = header
        .as_ref()
        .try_into()
        .map_err(|_| FrameError::Truncated { missing: HEADER_BYTES - header.len() })?;
    let length = usize::try_from(u32::from_be_bytes(header)).unwrap_or(usize::MAX);
    if length > limit {
        return Err(FrameError::TooLong { length, limit });
    }

    let message = read_up_to(reader, length).await?;
    if message.len() < length {
        return Err(FrameError::Truncated { missing: length - message.len() });
    }
    Ok(Some(message.freeze()))
}

/// Reads `length` bytes, or fewer if the stream ends.
async fn read_up_to<R>(reader: &mut R, length: usize) -> Result<BytesMut, FrameError>
where
    R: AsyncRead + Unpin + ?Sized,
{
    let mut bytes = BytesMut::new();
    let mut rest = reader.take(u64::try_from(length).unwrap_or(u64::MAX));
    while bytes.len() < length {
        bytes.reserve((length - bytes.len()).min(STEP_BYTES));
        if rest.read_buf(&mut bytes).await.map_err(FrameError::Stream)? == 0 {
            break;
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const LIMIT: usize = 1 << 20;

    fn written(messages: &[&[u8]]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for message in messages {
            write_frame(&mut bytes, message).now_or_never().unwrap().unwrap();
        }
        bytes
    }

    fn read(bytes: &mut &[u8], limit: usize) -> Result<Option<Bytes>, FrameError> {
        read_frame(bytes, limit).now_or_never().unwrap()
    }

    #[test]
    fn stream_messages_round_trip() {
        let long = vec![7; 3 * STEP_BYTES + 1];
        let bytes = written(&[b"one", b"", &long]);
        let mut rest = bytes.as_slice();
        assert_eq!(read(&mut rest, LIMIT).unwrap().unwrap(), "one");
        assert_eq!(read(&mut rest, LIMIT).unwrap().unwrap(), "");
        assert_eq!(read(&mut rest, LIMIT).unwrap().unwrap(), long);
        assert!(read(&mut rest, LIMIT).unwrap().is_none());
    }

    #[test]
    fn message_longer_than_the_limit_is_rejected_by_its_header() {
        let mut rest: &[u8] = &u32::MAX.to_be_bytes();
        let error = read(&mut rest, 1_000).unwrap_err();
        assert_eq!(error.to_string(), "a message of 4294967295 bytes exceeds the limit of 1000");
        let exact = written(&[&[1; 1_000]]);
        assert_eq!(read(&mut exact.as_slice(), 1_000).unwrap().unwrap().len(), 1_000);
    }

    #[test]
    fn memory_use_follows_received_bytes_not_the_announced_length() {
        let claim = u32::try_from(LIMIT).unwrap().to_be_bytes();
        let stream = [claim.as_slice(), &[9; 10]].concat();
        assert!(matches!(
            read(&mut stream.as_slice(), LIMIT),
            Err(FrameError::Truncated { missing }) if missing == LIMIT - 10
        ));
        let taken = read_up_to(&mut [9u8; 10].as_slice(), LIMIT).now_or_never().unwrap().unwrap();
        assert!(taken.capacity() <= 2 * STEP_BYTES);
    }

    #[test]
    fn truncated_message_header_is_an_error() {
        assert!(matches!(
            read(&mut [0u8, 0].as_slice(), LIMIT),
            Err(FrameError::Truncated { missing: 2 })
        ));
    }

    #[test]
    fn arbitrary_stream_bytes_are_parsed_or_rejected() {
        bolero::check!().with_iterations(2_000).for_each(|bytes: &[u8]| {
            let mut rest = bytes;
            let mut again = Vec::new();
            while let Ok(Some(message)) = read(&mut rest, 256) {
                assert!(message.len() <= 256);
                again.extend(written(&[&message]));
            }
            assert!(bytes.starts_with(&again), "what was read says what was there");
        });
    }
}
