//! Encrypts and decrypts age files, version 1, with X25519 keys. <https://age-encryption.org/v1>
//!
//! A header does not name recipients: each has a stanza with the file's key, which only that recipient can
//! decrypt. Stanzas of other types are ignored, as the format requires.
//!
//! The payload is in chunks of 64 KiB. The nonce of each contains its number and whether it is the last
//! (STREAM).

use data_encoding::BASE64_NOPAD;
use ring::{aead, hkdf, hmac};
use zeroize::Zeroizing;

use crate::secrets::{AgeIdentity, AgeRecipient, SealError};

const VERSION_LINE: &str = "age-encryption.org/v1\n";
const X25519: &str = "X25519";
const PURPOSE: &[u8] = b"age-encryption.org/v1/X25519";
const NONCE: usize = 16;

/// Characters in a full line of a stanza's body.
const LINE: usize = 64;

/// Longest header to read: 10,000 recipients.
const HEADER_SIZE_MAX: usize = 2 * 1024 * 1024;

/// Encrypts `text` for `recipients`. Use a new `seed` for each call.
pub fn seal(
    text: &[u8],
    recipients: &[AgeRecipient],
    seed: &[u8; 32],
) -> Result<Vec<u8>, SealError> {
    if recipients.is_empty() {
        return Err(SealError::NoRecipient);
    }
    let mut draw = SeededBytes::new(seed);
    let file_key = draw.next::<16>();
    let mut header = VERSION_LINE.to_owned();
    for recipient in recipients {
        let once = AgeIdentity::from_seed(&draw.next());
        let share = once.recipient();
        let shared = once.agree(recipient.as_bytes())?;
        let key = wrapping_key(&shared, share.as_bytes(), recipient);
        let cipher = Cipher::new(&key).ok_or(SealError::WeakKey)?;
        let body = cipher.seal([0; 12], file_key.as_slice()).ok_or(SealError::WeakKey)?;
        let (share, body) = (BASE64_NOPAD.encode(share.as_bytes()), BASE64_NOPAD.encode(&body));
        for part in ["-> ", X25519, " ", &share, "\n", &body, "\n"] {
            header.push_str(part);
        }
    }
    header.push_str("---");
    let mac = hmac::sign(&header_key(&file_key), header.as_bytes());
    for part in [" ", &BASE64_NOPAD.encode(mac.as_ref()), "\n"] {
        header.push_str(part);
    }
    let nonce = draw.next::<NONCE>();
    let cipher = payload_cipher(&file_key, nonce.as_slice()).ok_or(SealError::WeakKey)?;
    let payload = seal_payload(&cipher, text).ok_or(SealError::WeakKey)?;
    Ok([header.as_bytes(), nonce.as_slice(), &payload].concat())
}

pub fn open(file: &[u8], identities: &[AgeIdentity]) -> Result<Zeroizing<Vec<u8>>, SealError> {
    let header = Header::read(file).ok_or(SealError::NotSealed)?;
    let file_key = header.file_key(identities)?;
    // Compares in constant time.
    hmac::verify(&header_key(&file_key), header.signed, &header.mac)
        .map_err(|_| SealError::Altered)?;
    let (nonce, payload) = header.rest.split_at_checked(NONCE).ok_or(SealError::Altered)?;
    let cipher = payload_cipher(&file_key, nonce).ok_or(SealError::Altered)?;
    open_payload(&cipher, payload)
}

/// One recipient's part of a header, of the only supported type.
struct Stanza {
    share: [u8; 32],
    body: [u8; 32],
}

struct Header<'a> {
    stanzas: Vec<Stanza>,
    /// The part that the MAC protects.
    signed: &'a [u8],
    mac: [u8; 32],
    rest: &'a [u8],
}

impl<'a> Header<'a> {
    fn read(file: &'a [u8]) -> Option<Self> {
        let mut lines = HeaderLines { file, place: 0 };
        if lines.next()? != VERSION_LINE.trim_end() {
            return None;
        }
        let mut stanzas = Vec::new();
        loop {
            let start = lines.place;
            let line = lines.next()?;
            if let Some(mac) = line.strip_prefix("--- ") {
                let signed = file.get(..start + "---".len())?;
                let rest = file.get(lines.place..)?;
                return Some(Self { stanzas, signed, mac: fixed(mac)?, rest });
            }
            let mut words = line.strip_prefix("-> ")?.split(' ');
            let (kind, share, more) = (words.next()?, words.next(), words.next());
            let body = lines.body()?;
            if kind == X25519 {
                let (share, body) = (fixed(share?)?, fixed(&body)?);
                if more.is_some() {
                    return None;
                }
                stanzas.push(Stanza { share, body });
            }
        }
    }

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

/// The lines of a header; ends at the length limit, or where it is not text.
struct HeaderLines<'a> {
    file: &'a [u8],
    place: usize,
}

impl<'a> HeaderLines<'a> {
    fn next(&mut self) -> Option<&'a str> {
        let rest = self.file.get(self.place..self.file.len().min(HEADER_SIZE_MAX))?;
        let length = rest.iter().position(|byte| *byte == b'\n')?;
        self.place += length + 1;
        let line = rest.get(..length)?;
        line.is_ascii().then(|| std::str::from_utf8(line).ok()).flatten()
    }

    /// A stanza's body: full lines, and a shorter one at the end.
    fn body(&mut self) -> Option<String> {
        let mut body = String::new();
        loop {
            let line = self.next()?;
            body.push_str(line);
            match line.len() {
                LINE => {}
                shorter if shorter < LINE => return Some(body),
                _ => return None,
            }
        }
    }
}

/// Decodes 32 bytes; refuses non-canonical base64.
fn fixed(digits: &str) -> Option<[u8; 32]> {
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
pub(super) const TAG: usize = 16;

pub(super) struct Cipher(aead::LessSafeKey);

impl Cipher {
    pub(super) fn new(key: &[u8; 32]) -> Option<Self> {
        let key = aead::UnboundKey::new(&aead::CHACHA20_POLY1305, key).ok()?;
        Some(Self(aead::LessSafeKey::new(key)))
    }

    /// Use each nonce only once.
    pub(super) fn seal(&self, nonce: [u8; 12], text: &[u8]) -> Option<Vec<u8>> {
        // With room for the tag, so that no copy of the plain text stays in memory when it grows.
        let mut bytes = Vec::with_capacity(text.len() + TAG);
        bytes.extend_from_slice(text);
        let nonce = aead::Nonce::assume_unique_for_key(nonce);
        self.0.seal_in_place_append_tag(nonce, aead::Aad::empty(), &mut bytes).ok()?;
        Some(bytes)
    }

    pub(super) fn open(&self, nonce: [u8; 12], sealed: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
        let mut bytes = Zeroizing::new(sealed.to_vec());
        let nonce = aead::Nonce::assume_unique_for_key(nonce);
        let length = self.0.open_in_place(nonce, aead::Aad::empty(), &mut bytes).ok()?.len();
        bytes.truncate(length);
        Some(bytes)
    }
}

/// The number of a chunk, 11 bytes, and whether it is the last.
pub(super) fn nonce(number: u64, is_last: bool) -> [u8; 12] {
    let mut nonce = [0; 12];
    nonce[3..11].copy_from_slice(&number.to_be_bytes());
    nonce[11] = u8::from(is_last);
    nonce
}

pub(super) fn seal_payload(cipher: &Cipher, text: &[u8]) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(text.len() + (text.len() / CHUNK_SIZE + 1) * TAG);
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
    let count = sealed.len().div_ceil(CHUNK_SIZE + TAG);
    for (index, chunk) in sealed.chunks(CHUNK_SIZE + TAG).enumerate() {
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

/// Derives many random bytes from one seed: HKDF-SHA-256 with a counter as info. Only someone with the seed
/// can predict them.
pub(super) struct SeededBytes {
    key: hkdf::Prk,
    counter: u64,
}

impl SeededBytes {
    /// Use each seed only once.
    pub(super) fn new(seed: &[u8; 32]) -> Self {
        let salt = hkdf::Salt::new(hkdf::HKDF_SHA256, b"raptor/1 draw");
        Self { key: salt.extract(seed), counter: 0 }
    }

    pub(super) fn next<const N: usize>(&mut self) -> Zeroizing<[u8; N]> {
        self.counter += 1;
        expand(&self.key, &self.counter.to_le_bytes())
    }
}

/// HKDF with SHA-256 (RFC 5869).
pub(super) fn hkdf<const N: usize>(
    secret: &[u8],
    salt: &[u8],
    purpose: &[u8],
) -> Zeroizing<[u8; N]> {
    expand(&hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(secret), purpose)
}

/// At most 255 * 32 bytes (RFC 5869); no caller needs more than 32.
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
