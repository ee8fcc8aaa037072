//! Encrypts and decrypts age files (version 1) with X25519 keys. The specification is at
//! <https://age-encryption.org/v1>.
//!
//! The header does not name the recipients. It has one stanza for each, with a copy of the file's
//! key that only this recipient can decrypt. Stanzas of other types are ignored, as the format
//! requires.
//!
//! The payload is encrypted in chunks of 64 KiB. The nonce of each chunk contains the chunk's
//! number and whether it is the last chunk (the STREAM construction).

use data_encoding::BASE64_NOPAD;
use ring::{aead, hkdf, hmac};
use zeroize::Zeroizing;

use crate::secrets::{AgeIdentity, AgeRecipient, SealError};

const VERSION_LINE: &str = "age-encryption.org/v1\n";
const X25519: &str = "X25519";
const PURPOSE: &[u8] = b"age-encryption.org/v1/X25519";
const NONCE_SIZE: usize = 16;

/// The number of characters in a full line of a stanza's body.
const LINE_LENGTH: usize = 64;

/// The maximum size of a header that is read, in bytes. It is enough for 10,000 recipients.
const HEADER_SIZE_MAX: usize = 2 * 1024 * 1024;

/// Encrypts `text` as an age file that each of `recipients` can decrypt. Use a new random `seed`
/// for each call.
///
/// # Errors
///
/// Fails if `recipients` is empty or contains a weak key.
pub fn seal(
    text: &[u8],
    recipients: &[AgeRecipient],
    seed: &[u8; 32],
) -> Result<Vec<u8>, SealError> {
    if recipients.is_empty() {
        return Err(SealError::NoRecipient);
    }

    let mut random = SeededBytes::new(seed);
    let file_key = random.next::<16>();
    let mut header = VERSION_LINE.to_owned();
    for recipient in recipients {
        let ephemeral = AgeIdentity::from_seed(&random.next());
        let share = ephemeral.recipient();
        let shared = ephemeral.agree(recipient.as_bytes())?;
        let key = wrapping_key(&shared, share.as_bytes(), recipient);
        let cipher = Cipher::new(&key).ok_or(SealError::WeakKey)?;
        let body = cipher.seal([0; 12], file_key.as_slice()).ok_or(SealError::WeakKey)?;
        let share = BASE64_NOPAD.encode(share.as_bytes());
        let body = BASE64_NOPAD.encode(&body);
        for part in ["-> ", X25519, " ", &share, "\n", &body, "\n"] {
            header.push_str(part);
        }
    }

    header.push_str("---");
    let mac = hmac::sign(&header_key(&file_key), header.as_bytes());
    for part in [" ", &BASE64_NOPAD.encode(mac.as_ref()), "\n"] {
        header.push_str(part);
    }

    let nonce = random.next::<NONCE_SIZE>();
    let cipher = payload_cipher(&file_key, nonce.as_slice()).ok_or(SealError::WeakKey)?;
    let payload = seal_payload(&cipher, text).ok_or(SealError::WeakKey)?;
    Ok([header.as_bytes(), nonce.as_slice(), &payload].concat())
}

/// Decrypts an age file with the first of `identities` that is one of its recipients.
///
/// # Errors
///
/// Fails if `file` is not an age file, was not encrypted for any of `identities`, or has been
/// modified or truncated.
pub fn open(file: &[u8], identities: &[AgeIdentity]) -> Result<Zeroizing<Vec<u8>>, SealError> {
    let header = Header::read(file).ok_or(SealError::NotSealed)?;
    let file_key = header.file_key(identities)?;
    // `verify` compares in constant time.
    hmac::verify(&header_key(&file_key), header.signed, &header.mac)
        .map_err(|_| SealError::Altered)?;
    let (nonce, payload) = header.rest.split_at_checked(NONCE_SIZE).ok_or(SealError::Altered)?;
    let cipher = payload_cipher(&file_key, nonce).ok_or(SealError::Altered)?;
    open_payload(&cipher, payload)
}

/// The part of an age header that is meant for one X25519 recipient.
struct Stanza {
    /// The sender's ephemeral public key.
    share: [u8; 32],
    /// The file's key, encrypted for the recipient.
    body: [u8; 32],
}

struct Header<'a> {
    stanzas: Vec<Stanza>,
    /// The bytes of the header that the MAC covers.
    signed: &'a [u8],
    mac: [u8; 32],
    /// The bytes after the header: the nonce and the payload.
    rest: &'a [u8],
}

impl<'a> Header<'a> {
    fn read(file: &'a [u8]) -> Option<Self> {
        let mut lines = HeaderLines { file, position: 0 };
        if lines.next()? != VERSION_LINE.trim_end() {
            return None;
        }
        let mut stanzas = Vec::new();
        loop {
            let start = lines.position;
            let line = lines.next()?;
            if let Some(mac) = line.strip_prefix("--- ") {
                let signed = file.get(..start + "---".len())?;
                let rest = file.get(lines.position..)?;
                return Some(Self { stanzas, signed, mac: decode_32_bytes(mac)?, rest });
            }

            let mut words = line.strip_prefix("-> ")?.split(' ');
            let kind = words.next()?;
            let share = words.next();
            let more = words.next();
            let body = lines.body()?;
            if kind == X25519 {
                let share = decode_32_bytes(share?)?;
                let body = decode_32_bytes(&body)?;
                if more.is_some() {
                    return None;
                }
                stanzas.push(Stanza { share, body });
            }
        }
    }

    /// Decrypts the file's key with the first of `identities` that has a stanza in this header.
    fn file_key(&self, identities: &[AgeIdentity]) -> Result<Zeroizing<[u8; 16]>, SealError> {
        for identity in identities {
            let recipient = identity.recipient();
            for stanza in &self.stanzas {
                let shared = identity.agree(&stanza.share)?;
                let key = wrapping_key(&shared, &stanza.share, &recipient);
                let opened =
                    Cipher::new(&key).and_then(|cipher| cipher.open([0; 12], &stanza.body));
                if let Some(opened) = opened {
                    let mut file_key = Zeroizing::new([0; 16]);
                    file_key.copy_from_slice(&opened);
                    return Ok(file_key);
                }
            }
        }
        Err(SealError::WrongKey)
    }
}

/// A reader for the lines of an age header. It stops at [`HEADER_SIZE_MAX`], or at a line that is
/// not ASCII.
struct HeaderLines<'a> {
    file: &'a [u8],
    position: usize,
}

impl<'a> HeaderLines<'a> {
    fn next(&mut self) -> Option<&'a str> {
        let rest = self.file.get(self.position..self.file.len().min(HEADER_SIZE_MAX))?;
        let length = rest.iter().position(|byte| *byte == b'\n')?;
        self.position += length + 1;
        let line = rest.get(..length)?;
        if !line.is_ascii() {
            return None;
        }
        std::str::from_utf8(line).ok()
    }

    /// Reads a stanza's body, which consists of any number of full lines and one shorter line.
    fn body(&mut self) -> Option<String> {
        let mut body = String::new();
        loop {
            let line = self.next()?;
            body.push_str(line);
            match line.len() {
                LINE_LENGTH => {}
                shorter if shorter < LINE_LENGTH => return Some(body),
                _ => return None,
            }
        }
    }
}

/// Decodes exactly 32 bytes from canonical base64 without padding.
fn decode_32_bytes(digits: &str) -> Option<[u8; 32]> {
    BASE64_NOPAD.decode(digits.as_bytes()).ok()?.try_into().ok()
}

fn wrapping_key(shared: &[u8; 32], share: &[u8; 32], to: &AgeRecipient) -> Zeroizing<[u8; 32]> {
    hkdf(shared, &[share.as_slice(), to.as_bytes()].concat(), PURPOSE)
}

fn header_key(file_key: &[u8; 16]) -> hmac::Key {
    let key = hkdf::<32>(file_key, &[], b"header");
    hmac::Key::new(hmac::HMAC_SHA256, key.as_slice())
}

fn payload_cipher(file_key: &[u8; 16], nonce: &[u8]) -> Option<Cipher> {
    Cipher::new(&hkdf(file_key, nonce, b"payload"))
}

pub(super) const CHUNK_SIZE: usize = 64 * 1024;
pub(super) const TAG_SIZE: usize = 16;

/// A ChaCha20-Poly1305 key.
pub(super) struct Cipher(aead::LessSafeKey);

impl Cipher {
    pub(super) fn new(key: &[u8; 32]) -> Option<Self> {
        let key = aead::UnboundKey::new(&aead::CHACHA20_POLY1305, key).ok()?;
        Some(Self(aead::LessSafeKey::new(key)))
    }

    /// Encrypts `text` and appends the authentication tag. Use each nonce only once.
    pub(super) fn seal(&self, nonce: [u8; 12], text: &[u8]) -> Option<Vec<u8>> {
        // Reserve space for the tag, because growing the vector would leave a copy of the plaintext
        // in memory.
        let mut bytes = Vec::with_capacity(text.len() + TAG_SIZE);
        bytes.extend_from_slice(text);
        let nonce = aead::Nonce::assume_unique_for_key(nonce);
        self.0.seal_in_place_append_tag(nonce, aead::Aad::empty(), &mut bytes).ok()?;
        Some(bytes)
    }

    /// Verifies and decrypts `sealed`. Returns `None` if the key or nonce is wrong, or if the data
    /// was modified.
    pub(super) fn open(&self, nonce: [u8; 12], sealed: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
        let mut bytes = Zeroizing::new(sealed.to_vec());
        let nonce = aead::Nonce::assume_unique_for_key(nonce);
        let length = self.0.open_in_place(nonce, aead::Aad::empty(), &mut bytes).ok()?.len();
        bytes.truncate(length);
        Some(bytes)
    }
}

/// Returns the nonce of a payload chunk: its number in 11 big-endian bytes, and one byte that marks
/// the last chunk.
pub(super) fn nonce(number: u64, is_last: bool) -> [u8; 12] {
    let mut nonce = [0; 12];
    nonce[3..11].copy_from_slice(&number.to_be_bytes());
    nonce[11] = u8::from(is_last);
    nonce
}

pub(super) fn seal_payload(cipher: &Cipher, text: &[u8]) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(text.len() + (text.len() / CHUNK_SIZE + 1) * TAG_SIZE);
    let all_chunks: Vec<&[u8]> =
        if text.is_empty() { vec![text] } else { text.chunks(CHUNK_SIZE).collect() };
    let last = all_chunks.len() - 1;
    for (index, chunk) in all_chunks.into_iter().enumerate() {
        let number = u64::try_from(index).ok()?;
        out.extend_from_slice(&cipher.seal(nonce(number, index == last), chunk)?);
    }
    Some(out)
}

pub(super) fn open_payload(
    cipher: &Cipher,
    sealed: &[u8],
) -> Result<Zeroizing<Vec<u8>>, SealError> {
    let mut out = Zeroizing::new(Vec::with_capacity(sealed.len()));
    let count = sealed.len().div_ceil(CHUNK_SIZE + TAG_SIZE);
    for (index, chunk) in sealed.chunks(CHUNK_SIZE + TAG_SIZE).enumerate() {
        let is_last = index + 1 == count;
        let number = u64::try_from(index).map_err(|_| SealError::Altered)?;
        let text = cipher.open(nonce(number, is_last), chunk).ok_or(SealError::Altered)?;
        // Only an empty file has an empty chunk.
        if text.is_empty() && index > 0 {
            return Err(SealError::Altered);
        }
        out.extend_from_slice(&text);
    }
    if count == 0 { Err(SealError::Altered) } else { Ok(out) }
}

/// A deterministic generator of random bytes from one seed, using HKDF-SHA-256 with a counter as
/// the info. Its output is unpredictable without the seed.
pub(super) struct SeededBytes {
    key: hkdf::Prk,
    counter: u64,
}

impl SeededBytes {
    /// Creates a generator from a random `seed`. Use each seed only once.
    pub(super) fn new(seed: &[u8; 32]) -> Self {
        let salt = hkdf::Salt::new(hkdf::HKDF_SHA256, b"raptor/1 draw");
        Self { key: salt.extract(seed), counter: 0 }
    }

    pub(super) fn next<const N: usize>(&mut self) -> Zeroizing<[u8; N]> {
        self.counter += 1;
        expand(&self.key, &self.counter.to_le_bytes())
    }
}

/// Derives `N` bytes from `secret` with HKDF-SHA-256 (RFC 5869). `purpose` is the HKDF info.
pub(super) fn hkdf<const N: usize>(
    secret: &[u8],
    salt: &[u8],
    purpose: &[u8],
) -> Zeroizing<[u8; N]> {
    expand(&hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(secret), purpose)
}

/// Runs the expand step of HKDF. `N` must be at most 255 * 32 (RFC 5869), and no caller needs more
/// than 32.
fn expand<const N: usize>(key: &hkdf::Prk, purpose: &[u8]) -> Zeroizing<[u8; N]> {
    struct Length(usize);
    impl hkdf::KeyType for Length {
        fn len(&self) -> usize {
            self.0
        }
    }
    let mut bytes = Zeroizing::new([0u8; N]);
    let purpose = [purpose];
    let filled = key.expand(&purpose, Length(N)).and_then(|okm| okm.fill(bytes.as_mut_slice()));
    debug_assert!(filled.is_ok());
    bytes
}
