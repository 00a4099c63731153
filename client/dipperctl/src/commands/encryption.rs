//! `snapshot keygen` and `snapshot decrypt`.

use std::{
    fs::File,
    io::{self, BufRead as _, BufReader, Write as _},
    path::{Path, PathBuf},
};

use archive::{Identities, KeyKind, KeyPair, is_encrypted};
use clap::Args;
use host::{data_dir::sync_dir, snapshots::SnapshotFile};
use tempfile::NamedTempFile;

use crate::{
    failure::{Exit, Failure},
    output::{print_line, print_note, progress::bar},
    support::{backup_file::decrypt, interrupts::Interrupts},
};

#[derive(Debug, Args)]
pub struct Keygen {
    /// The file to create for the private key
    file: PathBuf,
    /// Generate a post-quantum key (ML-KEM-768 with X25519) instead of an X25519 key
    #[arg(long)]
    post_quantum: bool,
}

impl Keygen {
    pub fn run(self) -> Result<(), Failure> {
        let kind = if self.post_quantum {
            KeyKind::PostQuantum
        } else {
            KeyKind::X25519
        };
        let pair = KeyPair::generate(kind);
        let mut output = create_beside(&self.file)?;
        let written = output.write_all(pair.identity_file().as_bytes());
        written.map_err(|error| Failure::of_file(&self.file, &error))?;
        persist(output, &self.file)?;
        print_note(&format!(
            "Private key saved at {}. Keep a copy outside the cluster: encrypted backups cannot be restored without \
             it.\nPublic key, for --backup-recipients:",
            self.file.display()
        ));
        print_line(pair.public_key())
    }
}

#[derive(Debug, Args)]
pub struct Decrypt {
    /// The encrypted backup (*.db.age)
    file: PathBuf,
    /// The snapshot file to create
    output: PathBuf,
    /// File with the private key; may be repeated
    #[arg(long, value_name = "FILE")]
    identity: Vec<PathBuf>,
}

impl Decrypt {
    /// Runs the command. Must be called outside a Tokio runtime.
    pub fn run(self) -> Result<(), Failure> {
        let Self { file, output, identity } = self;
        let Some(encrypted) = Encrypted::open(&file).map_err(|error| Failure::of_file(&file, &error))? else {
            return Err(Failure::input(format!(
                "{} is not an encrypted backup: it has no age header. If it is a snapshot, use it as it is",
                file.display()
            )));
        };
        let identities = Identities::load(&identity)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        // Decrypts on another thread, so that this one can remove the partial plaintext after a signal.
        let decrypted = runtime.block_on(async {
            let mut interrupts = Interrupts::new()?;
            let part = create_beside(&output)?;
            let (plaintext, path) = (part.as_file().try_clone()?, part.path().to_owned());
            let work =
                tokio::task::spawn_blocking(move || encrypted.decrypt_and_verify(&identities, &plaintext, &path));
            tokio::select! {
                done = work => done.expect("a panic aborts the process")?,
                () = interrupts.next() => return Err(Failure::new(Exit::Interrupted, "interrupted")),
            }
            persist(part, &output)
        });
        runtime.shutdown_background();
        decrypted?;
        print_line(&format!("Snapshot saved at {}", output.display()))
    }
}

/// An open age file.
struct Encrypted {
    path: PathBuf,
    reader: BufReader<File>,
    bytes: u64,
}

impl Encrypted {
    /// Opens a file. Returns `None` if it is not encrypted.
    fn open(path: &Path) -> io::Result<Option<Self>> {
        let file = File::open(path)?;
        let bytes = file.metadata()?.len();
        let mut reader = BufReader::new(file);
        let path = path.to_owned();
        Ok(is_encrypted(reader.fill_buf()?).then_some(Self { path, reader, bytes }))
    }

    /// Decrypts into `to`, and checks the snapshot's own checksum.
    fn decrypt_and_verify(self, identities: &Identities, to: &File, to_path: &Path) -> Result<(), Failure> {
        let path = self.path;
        let decrypting = bar(self.bytes, "decrypting");
        let decrypted = decrypt(decrypting.wrap_read(self.reader), identities, to, &path);
        decrypting.finish_and_clear();
        decrypted?;
        let snapshot = SnapshotFile::find(to_path)?;
        let bar = bar(snapshot.bytes(), "checking");
        let verified = snapshot.verify(|bytes| bar.inc(bytes as u64));
        bar.finish_and_clear();
        verified.map_err(|error| {
            let text = format!("{} does not decrypt to a valid snapshot: {error}", path.display());
            Failure::new(Exit::Error, text)
        })
    }
}

/// Creates a temporary file with mode 0600 in the directory of `path`, which must not exist.
fn create_beside(path: &Path) -> Result<NamedTempFile, Failure> {
    if path.symlink_metadata().is_ok() {
        return Err(Failure::arguments(format!(
            "{} already exists and is never overwritten. Choose another name",
            path.display()
        )));
    }
    let created = tempfile::Builder::new()
        .prefix("dipperctl-")
        .suffix(".part")
        .tempfile_in(directory_of(path));
    created.map_err(|error| Failure::of_file(path, &error))
}

/// Durably renames `file` to `path`, unless that exists.
fn persist(file: NamedTempFile, path: &Path) -> Result<(), Failure> {
    let failed = |error: io::Error| Failure::of_file(path, &error);
    file.as_file().sync_all().map_err(failed)?;
    file.persist_noclobber(path).map_err(|failure| failed(failure.error))?;
    sync_dir(directory_of(path)).map_err(failed)
}

fn directory_of(path: &Path) -> &Path {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}
