//! Makes the headers that frame a message agree with the body that the gateway forwards. This
//! module does no I/O.
//!
//! hyper decodes a body according to the incoming headers, and encodes it according to the outgoing
//! headers. If the two disagree, it silently truncates or drops the body.

use hyper::Version;
use hyper::header::{CONTENT_LENGTH, HeaderMap, HeaderValue, TRANSFER_ENCODING};
use hyper::http::request::Parts;

use crate::http::refused::Rejection;

/// Sets the framing headers of a request whose hop-by-hop headers have been removed. `length` is
/// the size of its body in bytes, if known.
pub(super) fn frame_request(parts: &mut Parts, length: Option<u64>) {
    if length.is_some() {
        return;
    }

    parts.headers.remove(CONTENT_LENGTH);
    if parts.version == Version::HTTP_11 {
        // Without this header, hyper assumes that a GET or HEAD request has no body.
        parts.headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
}

/// Removes `Content-Length` from a response that also has `Transfer-Encoding`. Call this before the
/// hop-by-hop headers are removed.
///
/// # Errors
///
/// Rejects a transfer encoding that hyper has not decoded. The client would take the encoded bytes
/// for the body.
pub(super) fn frame_response(headers: &mut HeaderMap) -> Result<(), Rejection> {
    let mut encodings = headers.get_all(TRANSFER_ENCODING).iter().map(HeaderValue::as_bytes);
    let Some(encoding) = encodings.next() else { return Ok(()) };

    let is_decoded =
        encoding.eq_ignore_ascii_case(b"chunked") || encoding.eq_ignore_ascii_case(b"identity");
    if !is_decoded || encodings.next().is_some() {
        return Err(Rejection::UnknownResponseEncoding);
    }

    // `Transfer-Encoding` overrides `Content-Length`, which a proxy must then remove (RFC 9112,
    // 6.3).
    headers.remove(CONTENT_LENGTH);
    Ok(())
}
