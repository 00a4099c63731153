//! Encryption in the [age](https://age-encryption.org/v1) file format.
//!
//! Members hold [`Recipients`] (public keys), so they can write backups but not read them. Only a restore needs
//! [`Identities`] (private keys). `keys` parses and generates both.

mod keys;
mod magic;
#[cfg(test)]
mod tests;

use std::{
    fmt,
    io::{self, Read, Write},
    mem,
    sync::{Arc, Mutex, PoisonError},
};

use age::{DecryptError, Decryptor, stream::StreamWriter};
use bytes::Bytes;

pub use self::{
    keys::{Identities, KeyKind, KeyPair, Recipients},
    magic::is_encrypted,
};
use crate::Error;

/// Maximum size of a header. It fits 40 post-quantum recipients. The library's parser has no limit, and takes quadratic
/// time.
const HEADER_BYTES_MAX: u64 = 64 << 10;

/// Size of the buffer for plaintext: one chunk of the format.
const CHUNK_BYTES: usize = 64 << 10;

impl Recipients {
    /// Returns `plaintext` as an age file that each recipient can decrypt.
    pub fn encrypt(&self, plaintext: &[u8]) -> Bytes {
        let mut encryptor = self.encryptor();
        encryptor.write(plaintext);
        encryptor.finish()
    }

    /// Starts an age file that is encrypted piece by piece.
    pub fn encryptor(&self) -> Encryptor {
        let output = Output::default();
        let writer = age::Encryptor::with_recipients(self.keys())
            .expect("`parse` accepts only a non-empty list of keys of one kind")
            .wrap_output(output.clone())
            .expect("writing to memory cannot fail");
        Encryptor { writer, output }
    }
}

/// An age file that is being encrypted. The file is the results of all calls to `update`, followed by that of `finish`.
pub struct Encryptor {
    writer: StreamWriter<Output>,
    output: Output,
}

impl Encryptor {
    /// Adds plaintext, and returns the ciphertext that has become ready. That may be empty: up to 64 KiB are held back.
    pub fn update(&mut self, plaintext: &[u8]) -> Bytes {
        self.write(plaintext);
        self.output.take()
    }

    /// Returns the rest of the file.
    pub fn finish(self) -> Bytes {
        self.writer.finish().expect("writing to memory cannot fail").take()
    }

    fn write(&mut self, plaintext: &[u8]) {
        self.writer.write_all(plaintext).expect("writing to memory cannot fail");
    }
}

impl fmt::Debug for Encryptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Encryptor").finish_non_exhaustive()
    }
}

/// Ciphertext that has not been returned yet. It is shared because `StreamWriter` gives no access to its writer.
#[derive(Clone, Default)]
struct Output(Arc<Mutex<Vec<u8>>>);

impl Output {
    fn take(&self) -> Bytes {
        mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner)).into()
    }
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Identities {
    /// Decrypts an age file.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if the file is damaged, and [`Error::Key`] if no identity matches.
    pub fn decrypt(&self, ciphertext: &[u8]) -> Result<Bytes, Error> {
        let mut plaintext = Vec::with_capacity(ciphertext.len());
        self.decrypt_stream(ciphertext, &mut plaintext, |_| {})?;
        Ok(plaintext.into())
    }

    /// Decrypts an age file in constant memory. Calls `progress` with the size of each read of `from`.
    ///
    /// # Errors
    /// As [`Self::decrypt`], and [`Error::Storage`] if `from` or `to` fails. After an error, `to` may have received a
    /// prefix of the plaintext, which the caller must discard.
    pub fn decrypt_stream(
        &self,
        from: impl Read,
        to: &mut impl Write,
        progress: impl FnMut(usize),
    ) -> Result<(), Error> {
        let mut source = Source { from, progress };
        let mut start = Vec::new();
        let mut limited = source.by_ref().take(HEADER_BYTES_MAX);
        limited.read_to_end(&mut start).map_err(|error| read_error(&error))?;
        if !is_encrypted(&start) || !start.windows(5).any(|bytes| bytes == b"\n--- ") {
            return Err(invalid_header());
        }
        let mut reader = Decryptor::new_buffered(start.as_slice().chain(io::BufReader::new(source)))
            .and_then(|decryptor| decryptor.decrypt(self.keys()))
            .map_err(|error| self.header_error(&error))?;
        let mut chunk = vec![0; CHUNK_BYTES];
        loop {
            let length = reader.read(&mut chunk).map_err(|error| read_error(&error))?;
            if length == 0 {
                return Ok(());
            }
            to.write_all(&chunk[..length])
                .map_err(|error| Error::Storage(format!("cannot write the decrypted data: {error}")))?;
        }
    }

    fn header_error(&self, error: &DecryptError) -> Error {
        match error {
            DecryptError::NoMatchingKeys if self.is_empty() => {
                Error::Key("the backup is encrypted. Pass its private key with --identity FILE".into())
            }
            // Damage to the wrapped file key looks the same.
            DecryptError::NoMatchingKeys => Error::Key(
                "the backup is encrypted, and none of the given private keys matches. Pass --identity FILE for a key \
                 that was in --backup-recipients when it was written. After a key rotation, pass the old and the new \
                 key"
                .into(),
            ),
            DecryptError::Io(error) => read_error(error),
            _ => invalid_header(),
        }
    }
}

fn invalid_header() -> Error {
    Error::Corrupt("the encryption header is invalid".into())
}

/// Classifies an error of the decrypting reader. [`Source`] has given all failures of the input the kind `Other`.
fn read_error(error: &io::Error) -> Error {
    match error.kind() {
        io::ErrorKind::Other => Error::Storage(format!("cannot read the encrypted data: {error}")),
        _ => Error::Corrupt("the encrypted data is truncated or was modified".into()),
    }
}

/// The input of a decryption. It reports progress, and marks its own failures so that they are not taken for damage.
struct Source<R, F> {
    from: R,
    progress: F,
}

impl<R: Read, F: FnMut(usize)> Read for Source<R, F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.from.read(buffer).map_err(|error| match error.kind() {
            io::ErrorKind::Interrupted => error,
            _ => io::Error::other(error),
        })?;
        (self.progress)(length);
        Ok(length)
    }
}

/// Returns a new key pair.
#[cfg(test)]
pub(crate) fn generate() -> (Recipients, Identities) {
    let pair = KeyPair::generate(KeyKind::X25519);
    (
        Recipients::parse(pair.public_key()).unwrap(),
        Identities::parse(&pair.identity_file()).unwrap(),
    )
}
