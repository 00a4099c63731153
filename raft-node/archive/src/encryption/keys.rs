//! Parsing and generation of age keys.
//!
//! No error repeats its input, because a private key may have been pasted in the wrong place.

#![expect(
    deprecated,
    reason = "the age crate prefers post-quantum keys, but most existing keys are X25519"
)]

use std::{
    collections::BTreeMap,
    fmt,
    fs::File,
    io::Read as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use age::{
    pq,
    secrecy::{ExposeSecret as _, SecretString},
    x25519,
};
use aws_lc_rs::{
    agreement,
    digest::{Context, SHA256},
};

use crate::Error;

/// Maximum number of recipients. Each adds a key exchange and up to 1.6 KB to every object.
const RECIPIENTS_MAX: usize = 20;

/// Maximum size of a key file. It stops a backup that was passed by mistake from being read into memory.
const KEY_FILE_BYTES_MAX: u64 = 1 << 20;

const PRIVATE_KEY_PREFIX: &str = "AGE-SECRET-KEY-";

type PublicKey = Box<dyn age::Recipient + Send + Sync>;
type PrivateKey = Arc<dyn age::Identity + Send + Sync>;

/// The algorithm of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyKind {
    /// X25519 (`age1...`), which every version of age supports.
    X25519,
    /// ML-KEM-768 combined with X25519 (`age1pq1...`).
    PostQuantum,
}

/// The public keys that backups are encrypted to: at least one, and all of one [`KeyKind`].
#[derive(Clone)]
pub struct Recipients(Arc<BTreeMap<String, PublicKey>>);

impl Recipients {
    /// Parses public keys that are separated by commas or white space. `#` starts a comment.
    ///
    /// # Errors
    /// Returns a message that identifies the bad key by its position.
    pub fn parse(text: &str) -> Result<Self, String> {
        if contains_private_key(text) {
            return Err(
                "found a private key (AGE-SECRET-KEY-...). Members need only the public key (age1...). Keep \
                 the private key off the cluster's hosts"
                    .into(),
            );
        }
        let (mut keys, mut first_kind) = (BTreeMap::new(), None);
        for (index, word) in words(text).enumerate() {
            let (kind, key) = parse_public_key(word).ok_or_else(|| {
                format!(
                    "key {} is not a valid age public key (age1...). Copy it again, or create one with `dipperctl \
                     snapshot keygen`. SSH keys and plugins are not supported",
                    index + 1
                )
            })?;
            if *first_kind.get_or_insert(kind) != kind {
                return Err(
                    "post-quantum keys (age1pq1...) cannot be mixed with X25519 keys. Use one kind for all".into(),
                );
            }
            keys.insert(word.to_owned(), key);
            if keys.len() > RECIPIENTS_MAX {
                return Err(format!("at most {RECIPIENTS_MAX} public keys are supported"));
            }
        }
        if keys.is_empty() {
            return Err("found no public key. Create one with `dipperctl snapshot keygen`".into());
        }
        Ok(Self(Arc::new(keys)))
    }

    /// Reads public keys from a file.
    ///
    /// # Errors
    /// As [`Self::parse`], or if the file cannot be read.
    pub fn load(path: &Path) -> Result<Self, String> {
        Self::parse(&read_key_file(path)?).map_err(|why| format!("{}: {why}", path.display()))
    }

    /// Returns a nonzero hash of the set of keys. Archives store it, so it must be the same in every release.
    pub fn fingerprint(&self) -> u64 {
        let mut hash = Context::new(&SHA256);
        for key in self.0.keys() {
            hash.update(key.as_bytes());
            hash.update(b"\n");
        }
        let hash = hash.finish();
        let start = hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes");
        u64::from_be_bytes(*start).max(1)
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &dyn age::Recipient> {
        self.0.values().map(|key| &**key as &dyn age::Recipient)
    }
}

impl PartialEq for Recipients {
    fn eq(&self, other: &Self) -> bool {
        self.0.keys().eq(other.0.keys())
    }
}

impl Eq for Recipients {}

/// Writes the keys as [`Recipients::parse`] reads them.
impl fmt::Display for Recipients {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.keys().map(String::as_str).collect::<Vec<_>>().join(","))
    }
}

impl fmt::Debug for Recipients {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

/// The private keys that backups are decrypted with, each after its public key. The default has none.
#[derive(Clone, Default)]
pub struct Identities(Vec<(String, PrivateKey)>);

impl Identities {
    /// Reads identity files as `age-keygen` writes them. A file may hold several keys.
    ///
    /// # Errors
    /// [`Error::Key`] if a file cannot be read, or holds no key or an invalid one.
    pub fn load(paths: &[PathBuf]) -> Result<Self, Error> {
        let mut keys = Vec::new();
        for path in paths {
            let text = read_key_file(path).map_err(|why| Error::Key(format!("--identity: {why}")))?;
            let parsed = Self::parse(&text);
            keys.extend(
                parsed
                    .map_err(|why| Error::Key(format!("--identity: {} {why}", path.display())))?
                    .0,
            );
        }
        Ok(Self(keys))
    }

    /// Returns whether there is no key.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the public key of the first private key.
    pub fn recipients(&self) -> Option<Recipients> {
        Recipients::parse(&self.0.first()?.0).ok()
    }

    /// Returns whether a key decrypts the files of `recipients`.
    pub fn opens(&self, recipients: &Recipients) -> bool {
        self.0.iter().any(|(public, _)| recipients.0.contains_key(public))
    }

    pub(super) fn parse(text: &str) -> Result<Self, String> {
        if super::is_encrypted(text.as_bytes()) || text.starts_with("-----BEGIN AGE ENCRYPTED FILE") {
            return Err("is itself encrypted. If it holds a key, decrypt it first with `age --decrypt`".into());
        }
        let mut keys = Vec::new();
        // `age-keygen > FILE 2>&1` adds this line.
        let lines = text
            .lines()
            .zip(1..)
            .filter(|(line, _)| !line.starts_with("Public key: "));
        for (line, number) in lines {
            for word in words(line) {
                keys.push(parse_private_key(word).ok_or_else(|| {
                    let found = if word.starts_with("age1") {
                        "a public key"
                    } else {
                        "no valid key"
                    };
                    format!("has {found} in line {number}. Pass the file with the private key (AGE-SECRET-KEY-...)")
                })?);
            }
        }
        if keys.is_empty() {
            return Err("holds no key. Pass the file with the private key (AGE-SECRET-KEY-...)".into());
        }
        Ok(Self(keys))
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &dyn age::Identity> {
        self.0.iter().map(|(_, key)| &**key as &dyn age::Identity)
    }
}

impl fmt::Debug for Identities {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Identities({} keys)", self.0.len())
    }
}

/// A newly generated key pair.
#[derive(Debug)]
pub struct KeyPair {
    public: String,
    private: SecretString,
}

impl KeyPair {
    /// Generates a key pair from the operating system's random numbers.
    pub fn generate(kind: KeyKind) -> Self {
        let (public, private) = match kind {
            KeyKind::X25519 => {
                let key = x25519::Identity::generate();
                (key.to_public().to_string(), key.to_string())
            }
            KeyKind::PostQuantum => {
                let key = pq::Identity::generate();
                (key.to_public().to_string(), key.to_string())
            }
        };
        Self { public, private }
    }

    /// Returns the public key, `age1...`.
    pub fn public_key(&self) -> &str {
        &self.public
    }

    /// Returns the contents of an identity file, which include the private key.
    pub fn identity_file(&self) -> String {
        format!("# public key: {}\n{}\n", self.public, self.private.expose_secret())
    }
}

fn parse_public_key(word: &str) -> Option<(KeyKind, PublicKey)> {
    if let Ok(key) = word.parse::<pq::Recipient>() {
        return Some((KeyKind::PostQuantum, Box::new(key)));
    }
    let key: PublicKey = Box::new(word.parse::<x25519::Recipient>().ok()?);
    allows_key_exchange(word).then_some((KeyKind::X25519, key))
}

/// Returns whether an X25519 public key, in valid Bech32, yields a shared secret. A point of low order, such as a
/// placeholder of all zeros, does not. The age crate parses such a key and then panics when it encrypts.
fn allows_key_exchange(key: &str) -> bool {
    const BECH32_DIGITS: &str = "qpzry9x8gf2tvdw0s3jn54khce6mua7l";
    let digits = key.chars().skip("age1".len()).filter_map(|c| BECH32_DIGITS.find(c));
    let bits = digits.flat_map(|digit| (0..5).rev().map(move |bit| u8::from((digit >> bit) & 1 == 1)));
    let mut point = [0_u8; 32];
    for (index, bit) in bits.take(256).enumerate() {
        point[index / 8] |= bit << (7 - index % 8);
    }
    let peer = agreement::UnparsedPublicKey::new(&agreement::X25519, point);
    agreement::PrivateKey::generate(&agreement::X25519)
        .is_ok_and(|own| agreement::agree(&own, peer, (), |_| Ok(())).is_ok())
}

/// Returns the public key and the private key.
fn parse_private_key(word: &str) -> Option<(String, PrivateKey)> {
    if let Ok(key) = word.parse::<pq::Identity>() {
        return Some((key.to_public().to_string(), Arc::new(key)));
    }
    let key = word.parse::<x25519::Identity>().ok()?;
    Some((key.to_public().to_string(), Arc::new(key)))
}

fn contains_private_key(text: &str) -> bool {
    // Requires more than the prefix, so that a file may be named `age-secret-key-1.txt`.
    let text = text.to_ascii_uppercase();
    let mut rests = text.split(PRIVATE_KEY_PREFIX).skip(1);
    rests.any(|rest| rest.trim_start_matches("PQ-").starts_with('1') && rest.len() > 20)
}

/// Splits text at commas and white space, and drops comments and byte order marks.
fn words(text: &str) -> impl Iterator<Item = &str> {
    text.lines()
        .map(|line| line.split_once('#').map_or(line, |(before, _)| before))
        .flat_map(|line| line.split(|c: char| c == ',' || c == '\u{feff}' || c.is_whitespace()))
        .filter(|word| !word.is_empty())
}

/// Reads a text file in UTF-8, or in UTF-16 as Windows PowerShell redirects output.
fn read_key_file(path: &Path) -> Result<String, String> {
    if contains_private_key(&path.to_string_lossy()) {
        return Err("expected the name of a file, but found a private key".into());
    }
    let mut bytes = Vec::new();
    let length = File::open(path)
        .and_then(|file| file.take(KEY_FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
        .map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    if length as u64 > KEY_FILE_BYTES_MAX {
        return Err(format!("{} is not a key file: it exceeds 1 MiB", path.display()));
    }
    Ok(match bytes.strip_prefix(b"\xff\xfe") {
        Some(utf16) => {
            let units: Vec<_> = utf16.as_chunks().0.iter().copied().map(u16::from_le_bytes).collect();
            String::from_utf16_lossy(&units)
        }
        None => String::from_utf8_lossy(&bytes).into_owned(),
    })
}
