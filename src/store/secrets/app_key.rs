//! The keys of an app: for the ids of its sealed values, and for the files of its project folder.
//!
//! Equal content gives equal ids and equal encrypted files, so that an unchanged deploy changes nothing.
//! Without the key they tell nothing about the content but its length.

use std::collections::BTreeMap;
use std::io;

use data_encoding::{BASE64, HEXLOWER};
use raptor_model::manifest::{Manifest, ManifestError};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::secrets::age::{CHUNK_SIZE, Cipher, TAG, hkdf, nonce, open_payload, seal_payload};

#[derive(Clone)]
pub struct AppKey(Zeroizing<[u8; 32]>);

/// A manifest as the members store it. They fetch its packs without a key.
#[derive(Serialize, Deserialize)]
struct SealedManifest {
    packs: BTreeMap<String, u64>,
    /// Its key is derived from this, so no two manifests share one.
    id: String,
    sealed: String,
}

impl AppKey {
    pub fn new(secret: &[u8], app: &str) -> Self {
        Self(hkdf(secret, b"raptor/1 app key", app.as_bytes()))
    }

    pub fn from_text(text: &str) -> Option<Self> {
        Some(Self(Zeroizing::new(HEXLOWER.decode(text.as_bytes()).ok()?.try_into().ok()?)))
    }

    pub fn to_text(&self) -> Zeroizing<String> {
        Zeroizing::new(HEXLOWER.encode(&*self.0))
    }

    /// Another key, which does not reveal this one.
    #[must_use]
    pub fn derive(&self, purpose: &str) -> Self {
        Self(hkdf(&*self.0, b"raptor/1 derived key", purpose.as_bytes()))
    }

    /// A keyed hash, as `2 * N` hexadecimal digits.
    pub fn id<const N: usize>(&self, content: &[u8]) -> String {
        HEXLOWER.encode(&*hkdf::<N>(content, &*self.0, b"raptor/1 id"))
    }

    pub fn seal_manifest(&self, manifest: &Manifest) -> Option<Vec<u8>> {
        let text = Zeroizing::new(serde_json::to_vec(manifest).ok()?);
        let id = self.id::<32>(&text);
        let sealed = BASE64.encode(&seal_payload(&self.cipher("manifest", &id)?, &text)?);
        serde_json::to_vec(&SealedManifest { packs: manifest.packs.clone(), id, sealed }).ok()
    }

    /// Decrypts and parses what [`Self::seal_manifest`] has returned.
    ///
    /// # Errors
    ///
    /// Fails if this key does not decrypt the bytes, or if the manifest is invalid.
    pub fn open_manifest(&self, bytes: &[u8]) -> Result<Manifest, ManifestError> {
        let open = || {
            let SealedManifest { id, sealed, .. } = serde_json::from_slice(bytes).ok()?;
            open_payload(&self.cipher("manifest", &id)?, &BASE64.decode(sealed.as_bytes()).ok()?)
                .ok()
        };
        Manifest::parse(&open().ok_or(ManifestError::WrongKey)?)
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

/// Encrypts or decrypts one file as it streams by, in the chunks of age's payload.
pub struct FileCipher<W> {
    cipher: Option<Cipher>,
    opens: bool,
    number: u64,
    pending: Vec<u8>,
    output: W,
}

impl AppKey {
    /// For the file whose content has this SHA-256. It must get no other content.
    pub fn sealer<W>(&self, sha256: &str, output: W) -> FileCipher<W> {
        let cipher = self.cipher("file", sha256);
        FileCipher { cipher, opens: false, number: 0, pending: Vec::new(), output }
    }

    pub fn opener<W>(&self, sha256: &str, output: W) -> FileCipher<W> {
        FileCipher { opens: true, ..self.sealer(sha256, output) }
    }

    pub fn sealed_size(size: u64) -> u64 {
        size + size.div_ceil(CHUNK_SIZE as u64).max(1) * TAG as u64
    }
}

impl<W: FnMut(&[u8]) -> io::Result<()>> FileCipher<W> {
    pub fn push(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        let full = if self.opens { CHUNK_SIZE + TAG } else { CHUNK_SIZE };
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

    /// Fails for a file that was cut short.
    pub fn finish(mut self) -> io::Result<()> {
        self.emit(true)
    }

    fn emit(&mut self, is_last: bool) -> io::Result<()> {
        let nonce = nonce(self.number, is_last);
        let chunk = self.cipher.as_ref().and_then(|cipher| {
            if self.opens {
                cipher.open(nonce, &self.pending).map(|mut text| std::mem::take(&mut *text))
            } else {
                cipher.seal(nonce, &self.pending)
            }
        });
        self.number += 1;
        self.pending.clear();
        (self.output)(&chunk.ok_or_else(|| io::Error::other("an encrypted file is damaged"))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn through(key: &AppKey, opens: bool, bytes: &[u8]) -> io::Result<Vec<u8>> {
        let mut all = Vec::new();
        let output = |chunk: &[u8]| io::Write::write_all(&mut all, chunk);
        let mut cipher = FileCipher { opens, ..key.sealer("digest", output) };
        bytes.chunks(50_000).try_for_each(|part| cipher.push(part))?;
        cipher.finish()?;
        Ok(all)
    }

    #[test]
    fn sealed_file_opens_only_whole_and_with_its_key() {
        let (key, other) = (AppKey::new(b"a", "shop"), AppKey::new(b"a", "blog"));
        for size in [0, 1, CHUNK_SIZE - 1, CHUNK_SIZE, CHUNK_SIZE + 1, 3 * CHUNK_SIZE] {
            let text = vec![7; size];
            let sealed = through(&key, false, &text).unwrap();
            assert_eq!(sealed.len() as u64, AppKey::sealed_size(size as u64));
            assert_eq!(
                sealed,
                seal_payload(&key.cipher("file", "digest").unwrap(), &text).unwrap()
            );
            assert_eq!(through(&key, true, &sealed).unwrap(), text);
            assert!(through(&other, true, &sealed).is_err());
            assert!(
                through(&key, true, &sealed[..(sealed.len() - 1).min(CHUNK_SIZE + TAG)]).is_err()
            );
        }
    }
}
