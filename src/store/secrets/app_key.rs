//! An app's key, which derives the ids of its encrypted values and encrypts the files of its
//! project directory.
//!
//! Equal content gives equal ids and equal encrypted files, so that an unchanged deploy changes
//! nothing. Without the key, they reveal nothing about the content except its length.

use std::collections::BTreeMap;
use std::io;

use data_encoding::{BASE64, HEXLOWER};
use raptor_model::AppName;
use raptor_model::manifest::{Manifest, ManifestError};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::secrets::age::{CHUNK_SIZE, Cipher, TAG_SIZE, hkdf, nonce, open_payload, seal_payload};

/// A symmetric key of one app. It is wiped from memory when dropped, and `Debug` does not show it.
#[derive(Clone)]
pub struct AppKey(Zeroizing<[u8; 32]>);

/// The encrypted manifest of a project directory, as members store it.
#[derive(Serialize, Deserialize)]
struct SealedManifest {
    /// The manifest's packs. They are not encrypted, so that members can fetch them without a key.
    packs: BTreeMap<String, u64>,
    /// A keyed hash of the manifest. The encryption key is derived from it, so no two manifests
    /// share a key.
    id: String,
    sealed: String,
}

impl AppKey {
    /// Derives the key of `app` from `secret` with HKDF.
    pub fn new(secret: &[u8], app: &AppName) -> Self {
        Self(hkdf(secret, b"raptor/1 app key", app.as_bytes()))
    }

    /// Parses the result of [`Self::to_text`]. Returns `None` for any other text.
    pub fn from_text(text: &str) -> Option<Self> {
        Some(Self(Zeroizing::new(HEXLOWER.decode(text.as_bytes()).ok()?.try_into().ok()?)))
    }

    /// Encodes this key as 64 hexadecimal digits.
    pub fn to_text(&self) -> Zeroizing<String> {
        Zeroizing::new(HEXLOWER.encode(&*self.0))
    }

    /// Derives a separate key for `purpose`, which reveals nothing about this key.
    #[must_use]
    pub fn derive(&self, purpose: &str) -> Self {
        Self(hkdf(&*self.0, b"raptor/1 derived key", purpose.as_bytes()))
    }

    /// Returns a keyed hash of `content`, as `2 * N` hexadecimal digits.
    pub fn keyed_hash<const N: usize>(&self, content: &[u8]) -> String {
        HEXLOWER.encode(&*hkdf::<N>(content, &*self.0, b"raptor/1 id"))
    }

    /// Encrypts the manifest of a project directory. Equal manifests give equal bytes. Returns
    /// `None` if serialisation or encryption fails.
    pub fn seal_manifest(&self, manifest: &Manifest) -> Option<Vec<u8>> {
        let text = Zeroizing::new(serde_json::to_vec(manifest).ok()?);
        let id = self.keyed_hash::<32>(&text);
        let sealed = BASE64.encode(&seal_payload(&self.cipher("manifest", &id)?, &text)?);
        serde_json::to_vec(&SealedManifest { packs: manifest.packs.clone(), id, sealed }).ok()
    }

    /// Decrypts and parses what [`Self::seal_manifest`] has returned.
    ///
    /// # Errors
    ///
    /// Fails if this key does not decrypt the bytes, or if the manifest is invalid.
    pub fn open_manifest(&self, bytes: &[u8]) -> Result<Manifest, ManifestError> {
        Manifest::parse(&self.decrypt_manifest(bytes).ok_or(ManifestError::WrongKey)?)
    }

    fn decrypt_manifest(&self, bytes: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
        let SealedManifest { id, sealed, .. } = serde_json::from_slice(bytes).ok()?;
        let cipher = self.cipher("manifest", &id)?;
        let payload = BASE64.decode(sealed.as_bytes()).ok()?;
        open_payload(&cipher, &payload).ok()
    }

    fn cipher(&self, kind: &str, id: &str) -> Option<Cipher> {
        Cipher::new(&self.derive(&format!("{kind} {id}")).0)
    }
}

impl std::fmt::Debug for AppKey {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("AppKey(..)")
    }
}

/// Encrypts or decrypts one file as a stream, in the chunk format of age's payload. `W` is the
/// callback that receives each output chunk.
pub struct FileCipher<W> {
    cipher: Option<Cipher>,
    decrypts: bool,
    chunk_number: u64,
    pending: Vec<u8>,
    output: W,
}

impl AppKey {
    /// Returns a cipher that encrypts the file whose content has the hash `sha256`, and passes the
    /// result to `output`.
    ///
    /// Never encrypt any other content with the same `sha256`, because that would reuse the key and
    /// the nonces.
    pub fn file_encryptor<W>(&self, sha256: &str, output: W) -> FileCipher<W> {
        let cipher = self.cipher("file", sha256);
        FileCipher { cipher, decrypts: false, chunk_number: 0, pending: Vec::new(), output }
    }

    /// Returns a cipher that decrypts the file whose plaintext has the hash `sha256`, and passes
    /// the result to `output`.
    pub fn file_decryptor<W>(&self, sha256: &str, output: W) -> FileCipher<W> {
        FileCipher { decrypts: true, ..self.file_encryptor(sha256, output) }
    }

    /// Returns the size in bytes of a file of `size` bytes after encryption.
    pub fn sealed_size(size: u64) -> u64 {
        size + size.div_ceil(CHUNK_SIZE as u64).max(1) * TAG_SIZE as u64
    }
}

impl<W: FnMut(&[u8]) -> io::Result<()>> FileCipher<W> {
    /// Processes the next `bytes` of the file, and passes each completed chunk to the output.
    ///
    /// # Errors
    ///
    /// Fails if a chunk cannot be decrypted, or if the output returns an error.
    pub fn push(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        let full = if self.decrypts { CHUNK_SIZE + TAG_SIZE } else { CHUNK_SIZE };
        while !bytes.is_empty() {
            if self.pending.len() == full {
                self.emit(false)?;
            }
            let (now, later) = bytes.split_at(bytes.len().min(full - self.pending.len()));
            self.pending.extend_from_slice(now);
            bytes = later;
        }
        Ok(())
    }

    /// Processes the file's last chunk.
    ///
    /// # Errors
    ///
    /// Fails if an encrypted file is damaged or truncated, or if the output returns an error.
    pub fn finish(mut self) -> io::Result<()> {
        self.emit(true)
    }

    fn emit(&mut self, is_last: bool) -> io::Result<()> {
        let nonce = nonce(self.chunk_number, is_last);
        let chunk = self.cipher.as_ref().and_then(|cipher| {
            if self.decrypts {
                cipher.open(nonce, &self.pending).map(|mut text| std::mem::take(&mut *text))
            } else {
                cipher.seal(nonce, &self.pending)
            }
        });
        self.chunk_number += 1;
        self.pending.clear();
        (self.output)(&chunk.ok_or_else(|| io::Error::other("an encrypted file is damaged"))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run_cipher(key: &AppKey, decrypts: bool, bytes: &[u8]) -> io::Result<Vec<u8>> {
        let mut all = Vec::new();
        let output = |chunk: &[u8]| io::Write::write_all(&mut all, chunk);
        let mut cipher = FileCipher { decrypts, ..key.file_encryptor("digest", output) };
        bytes.chunks(50_000).try_for_each(|part| cipher.push(part))?;
        cipher.finish()?;
        Ok(all)
    }

    #[test]
    fn sealed_file_opens_only_whole_and_with_its_key() {
        let key = AppKey::new(b"a", &"shop".into());
        let other = AppKey::new(b"a", &"blog".into());
        for size in [0, 1, CHUNK_SIZE - 1, CHUNK_SIZE, CHUNK_SIZE + 1, 3 * CHUNK_SIZE] {
            let text = vec![7; size];
            let sealed = run_cipher(&key, false, &text).unwrap();
            assert_eq!(sealed.len() as u64, AppKey::sealed_size(size as u64));
            assert_eq!(
                sealed,
                seal_payload(&key.cipher("file", "digest").unwrap(), &text).unwrap()
            );
            assert_eq!(run_cipher(&key, true, &sealed).unwrap(), text);
            assert!(run_cipher(&other, true, &sealed).is_err());
            assert!(
                run_cipher(&key, true, &sealed[..(sealed.len() - 1).min(CHUNK_SIZE + TAG_SIZE)])
                    .is_err()
            );
        }
    }
}
