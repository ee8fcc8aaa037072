//! Frames of a terminal session, after the upgrade of `GET /v1/terminal/{node}`.
//!
//! A frame is a kind (one byte), the payload's length (two bytes, big endian), and the payload. The
//! caller sends input, terminal sizes and the end of its input; the machine sends output and the
//! exit status. Unknown kinds are skipped, so that newer versions can add some.

/// The length of a frame's header, in bytes.
const HEADER_LENGTH: usize = 3;

/// The maximum length of a frame's payload, in bytes.
const PAYLOAD_LENGTH_MAX: usize = u16::MAX as usize;

const DATA: u8 = 0;
const RESIZE: u8 = 1;
const EXIT: u8 = 2;
const END_OF_INPUT: u8 = 3;
const ERROR: u8 = 4;

/// A message from the client of a terminal session to the member that runs the command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClientFrame {
    /// Bytes for the command's standard input.
    Data(Vec<u8>),
    /// The size of the caller's terminal has changed.
    Resize {
        /// The new height, in characters.
        rows: u16,
        /// The new width, in characters.
        columns: u16,
    },
    /// The client will send no more input.
    EndOfInput,
}

/// A message from the member that runs a terminal session to its client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServerFrame {
    /// Bytes that the command has written to its terminal or standard output.
    Data(Vec<u8>),
    /// Bytes that a command without a terminal has written to its standard error.
    Error(Vec<u8>),
    /// The command's exit status, or 128 + N after signal N. This is the last frame.
    Exit(i32),
}

/// The error for a terminal frame whose payload has the wrong length for its kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a terminal frame of kind {kind} has the wrong length, {length} bytes")]
pub struct FrameError {
    /// The kind byte in the frame's header.
    pub kind: u8,
    /// The length of the received payload, in bytes.
    pub length: usize,
}

/// The wire encoding of a terminal session's frames, implemented once for each direction.
pub trait TerminalFrame: Sized {
    /// Appends the encoded frame to `output`. Long data is split into several frames.
    fn encode(&self, output: &mut Vec<u8>);

    /// Decodes the payload of a frame. Returns `None` if `kind` is unknown.
    ///
    /// # Errors
    ///
    /// Fails if the payload has the wrong length for `kind`.
    fn decode(kind: u8, payload: &[u8]) -> Result<Option<Self>, FrameError>;
}

impl TerminalFrame for ClientFrame {
    fn encode(&self, output: &mut Vec<u8>) {
        match self {
            Self::Data(data) => encode_data(DATA, data, output),
            Self::Resize { rows, columns } => {
                let [a, b] = rows.to_be_bytes();
                let [c, d] = columns.to_be_bytes();
                encode_frame(RESIZE, &[a, b, c, d], output);
            }
            Self::EndOfInput => encode_frame(END_OF_INPUT, &[], output),
        }
    }

    fn decode(kind: u8, payload: &[u8]) -> Result<Option<Self>, FrameError> {
        match (kind, payload) {
            (DATA, data) => Ok(Some(Self::Data(data.to_vec()))),
            (RESIZE, &[a, b, c, d]) => Ok(Some(Self::Resize {
                rows: u16::from_be_bytes([a, b]),
                columns: u16::from_be_bytes([c, d]),
            })),
            (END_OF_INPUT, []) => Ok(Some(Self::EndOfInput)),
            (RESIZE | END_OF_INPUT, _) => Err(FrameError { kind, length: payload.len() }),
            _ => Ok(None),
        }
    }
}

impl TerminalFrame for ServerFrame {
    fn encode(&self, output: &mut Vec<u8>) {
        match self {
            Self::Data(data) => encode_data(DATA, data, output),
            Self::Error(data) => encode_data(ERROR, data, output),
            Self::Exit(status) => encode_frame(EXIT, &status.to_be_bytes(), output),
        }
    }

    fn decode(kind: u8, payload: &[u8]) -> Result<Option<Self>, FrameError> {
        match (kind, payload) {
            (DATA, data) => Ok(Some(Self::Data(data.to_vec()))),
            (ERROR, data) => Ok(Some(Self::Error(data.to_vec()))),
            (EXIT, &[a, b, c, d]) => Ok(Some(Self::Exit(i32::from_be_bytes([a, b, c, d])))),
            (EXIT, _) => Err(FrameError { kind, length: payload.len() }),
            _ => Ok(None),
        }
    }
}

fn encode_data(kind: u8, data: &[u8], output: &mut Vec<u8>) {
    for piece in data.chunks(PAYLOAD_LENGTH_MAX) {
        encode_frame(kind, piece, output);
    }
}

/// Appends one frame to `output`. The payload must not exceed [`PAYLOAD_LENGTH_MAX`], which
/// `encode_data` ensures.
fn encode_frame(kind: u8, payload: &[u8], output: &mut Vec<u8>) {
    let length = u16::try_from(payload.len()).unwrap_or(u16::MAX);
    output.push(kind);
    output.extend_from_slice(&length.to_be_bytes());
    output.extend_from_slice(payload);
}

/// Splits a byte stream into frames. It buffers at most one frame and the last read.
#[derive(Debug, Default)]
pub struct FrameDecoder {
    buffer: Vec<u8>,
    /// The offset in `buffer` of the first byte that has not been decoded.
    start: usize,
}

impl FrameDecoder {
    /// Appends received bytes to the decoder's buffer.
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.drain(..self.start);
        self.start = 0;
        self.buffer.extend_from_slice(bytes);
    }

    /// Decodes the next complete frame, skipping unknown kinds. Returns `None` if more bytes are
    /// needed.
    ///
    /// # Errors
    ///
    /// Fails if a frame's payload has the wrong length for its kind.
    pub fn next_frame<F: TerminalFrame>(&mut self) -> Result<Option<F>, FrameError> {
        loop {
            let rest = self.buffer.get(self.start..).unwrap_or_default();
            let &[kind, high, low, ref body @ ..] = rest else {
                return Ok(None);
            };
            let length = usize::from(u16::from_be_bytes([high, low]));
            let Some(payload) = body.get(..length) else {
                return Ok(None);
            };
            let frame = F::decode(kind, payload)?;
            self.start += HEADER_LENGTH + length;
            if frame.is_some() {
                return Ok(frame);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode_all<F: TerminalFrame>(bytes: &[u8], step: usize) -> Vec<F> {
        let mut decoder = FrameDecoder::default();
        let mut frames = Vec::new();
        for piece in bytes.chunks(step) {
            decoder.push(piece);
            while let Some(frame) = decoder.next_frame().unwrap() {
                frames.push(frame);
            }
        }
        frames
    }

    #[test]
    fn terminal_frames_are_decoded_from_chunks_of_any_size() {
        let sent = [
            ClientFrame::Data(b"ls\r".to_vec()),
            ClientFrame::Resize { rows: 50, columns: 400 },
            ClientFrame::EndOfInput,
        ];
        let mut bytes = Vec::new();
        for frame in &sent {
            frame.encode(&mut bytes);
        }
        for step in 1..=bytes.len() {
            assert_eq!(decode_all::<ClientFrame>(&bytes, step), sent);
        }
    }

    #[test]
    fn long_output_is_split_into_frames_and_exit_status_can_be_negative() {
        let mut bytes = Vec::new();
        ServerFrame::Data(vec![7; 70_000]).encode(&mut bytes);
        ServerFrame::Exit(-1).encode(&mut bytes);
        let frames = decode_all::<ServerFrame>(&bytes, 1000);
        assert_eq!(
            frames,
            [
                ServerFrame::Data(vec![7; 65_535]),
                ServerFrame::Data(vec![7; 4_465]),
                ServerFrame::Exit(-1)
            ]
        );
    }

    #[test]
    fn unknown_frame_type_is_skipped_and_wrong_length_is_refused() {
        let mut bytes = vec![9, 0, 2, 1, 1];
        ServerFrame::Exit(3).encode(&mut bytes);
        assert_eq!(decode_all::<ServerFrame>(&bytes, 2), [ServerFrame::Exit(3)]);

        let mut decoder = FrameDecoder::default();
        decoder.push(&[EXIT, 0, 1, 5]);
        let refused = decoder.next_frame::<ServerFrame>();
        assert_eq!(refused, Err(FrameError { kind: EXIT, length: 1 }));
    }

    #[test]
    fn terminal_frame_decoder_never_panics() {
        bolero::check!().with_iterations(2000).for_each(|bytes: &[u8]| {
            let mut decoder = FrameDecoder::default();
            for piece in bytes.chunks(5) {
                decoder.push(piece);
                while let Ok(Some(_)) = decoder.next_frame::<ClientFrame>() {}
            }
            let mut decoder = FrameDecoder::default();
            decoder.push(bytes);
            while let Ok(Some(_)) = decoder.next_frame::<ServerFrame>() {}
        });
    }
}
