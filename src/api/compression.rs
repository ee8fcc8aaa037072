//! Compresses files while they are sent to a member.
//!
//! A file is split into chunks, and each chunk is compressed into its own frame with DEFLATE (RFC
//! 1951). A download can therefore resume at any offset, and no frame can expand to more than
//! 256 KiB.

use std::io::{self, Read as _};

use bytes::Bytes;
use flate2::Compression;
use flate2::bufread::{DeflateDecoder, DeflateEncoder};
use futures_util::stream::try_unfold;
use futures_util::{Stream, TryStreamExt as _};
use raptor_mesh::stream::frame::{read_frame, write_frame};
use raptor_sys::task::spawn_blocking;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio_util::io::StreamReader;

use crate::transport::Body;

/// The maximum number of uncompressed bytes in one frame.
const CHUNK_SIZE: usize = 256 * 1024;

/// The maximum size of a compressed frame, in bytes. Incompressible data grows a little when it is
/// compressed.
const FRAME_SIZE_MAX: usize = 2 * CHUNK_SIZE;

/// The DEFLATE compression level. This is the fastest level that does not inflate random data, as
/// level 1 does.
const LEVEL: u32 = 2;

/// Reads and compresses the next chunk of `file`. Returns `None` at the end of the file.
async fn compress_next(file: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Vec<u8>>> {
    let mut chunk = Vec::with_capacity(CHUNK_SIZE);
    if AsyncReadExt::take(file, CHUNK_SIZE as u64).read_to_end(&mut chunk).await? == 0 {
        return Ok(None);
    }

    let work = spawn_blocking(move || {
        let mut frame = Vec::new();
        let mut encoder = DeflateEncoder::new(chunk.as_slice(), Compression::new(LEVEL));
        encoder.read_to_end(&mut frame).map(|_| Some(frame))
    });
    work.await.map_err(io::Error::other)?
}

/// Decompresses one frame. Fails if the frame expands to more than [`CHUNK_SIZE`] bytes.
async fn decompress(frame: Bytes) -> io::Result<Bytes> {
    let work = spawn_blocking(move || -> io::Result<Bytes> {
        let mut chunk = Vec::with_capacity(CHUNK_SIZE);
        DeflateDecoder::new(&frame[..]).take(CHUNK_SIZE as u64 + 1).read_to_end(&mut chunk)?;
        if chunk.len() > CHUNK_SIZE {
            return Err(io::Error::other("a compressed chunk exceeds the size limit"));
        }
        Ok(chunk.into())
    });
    work.await.map_err(io::Error::other)?
}

/// Returns an HTTP body that reads and compresses `file` while the body is sent.
pub fn compressed_body(file: impl AsyncRead + Unpin + Send + 'static) -> Body {
    Body::wrap_stream(try_unfold(file, |mut file| async move {
        let Some(chunk) = compress_next(&mut file).await? else { return Ok(None) };
        let mut frame = Vec::<u8>::new();
        write_frame(&mut frame, &chunk).await.map_err(io::Error::other)?;
        Ok::<_, io::Error>(Some((frame, file)))
    }))
}

/// Decompresses the received `chunks` of a [`compressed_body`] into the bytes of the original file.
pub fn decompressed<E: std::error::Error + Send + Sync + 'static>(
    chunks: impl Stream<Item = Result<Bytes, E>> + Unpin + Send + 'static,
) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
    let reader: Box<dyn AsyncRead + Unpin + Send> =
        Box::new(StreamReader::new(chunks.map_err(io::Error::other)));
    try_unfold(reader, |mut reader| async move {
        let frame = read_frame(&mut reader, FRAME_SIZE_MAX).await.map_err(io::Error::other)?;
        let Some(frame) = frame else { return Ok(None) };
        Ok::<_, io::Error>(Some((decompress(frame).await?, reader)))
    })
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;

    use super::*;

    async fn unpack(sent: &[u8]) -> io::Result<Vec<u8>> {
        // The chunks of a connection do not end where frames end.
        let chunks: Vec<io::Result<Bytes>> =
            sent.chunks(1_000).map(|chunk| Ok(Bytes::copy_from_slice(chunk))).collect();
        let output: Vec<Bytes> =
            decompressed(futures_util::stream::iter(chunks)).try_collect().await?;
        Ok(output.concat())
    }

    #[tokio::test]
    async fn file_arrives_whole_in_fewer_bytes_and_a_cut_is_noticed() {
        let file = b"a layer of an image\n".repeat(40_000);
        let body = compressed_body(io::Cursor::new(file.clone()));
        let sent = body.collect().await.unwrap().to_bytes();
        assert!(sent.len() < file.len() / 10, "{}", sent.len());
        assert_eq!(unpack(&sent).await.unwrap(), file);
        assert!(unpack(&sent[..sent.len() - 1]).await.is_err());
    }

    #[tokio::test]
    async fn decompression_bomb_is_refused() {
        let zeros = vec![0_u8; 4 * CHUNK_SIZE];
        let mut bomb = Vec::new();
        DeflateEncoder::new(zeros.as_slice(), Compression::best()).read_to_end(&mut bomb).unwrap();
        let error = decompress(bomb.into()).await.unwrap_err();
        assert!(error.to_string().contains("exceeds the size limit"), "{error}");
    }
}
