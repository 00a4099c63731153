//! Turns a backup file into a plain snapshot: it may be encrypted, compressed, or a pipe.

use std::{
    borrow::Cow,
    fs::File,
    io::{self, BufRead as _, BufReader, IsTerminal as _, Read},
    path::{Path, PathBuf},
};

use archive::{Error, Identities, is_encrypted};
use flate2::bufread::MultiGzDecoder;
use host::snapshots::{ScratchFile, SnapshotFile};
use zip::ZipArchive;

use crate::{
    failure::{Exit, Failure},
    output::progress::bar,
};

/// Maximum number of encryptions and compressions around a snapshot. A gzip file can contain itself.
const LAYERS_MAX: usize = 3;

/// A plain snapshot file.
pub struct Plaintext {
    pub snapshot: SnapshotFile,
    /// The unpacked copy. It has no name, so it disappears even if the process is killed.
    _copy: Option<ScratchFile>,
}

/// An encoding around a snapshot.
#[derive(Clone, Copy)]
enum Layer {
    Pipe,
    Age,
    Gzip,
    Zip,
}

impl Plaintext {
    /// Opens the snapshot at `path`, where `-` is standard input. Copies go to the file system of `scratch`, a directory
    /// that need not exist yet.
    pub fn open(
        path: &Path,
        identities: impl Fn() -> Result<Identities, Failure>,
        scratch: &Path,
    ) -> Result<Self, Failure> {
        let name = path.display();
        if path.is_dir() {
            let text = format!(
                "{name} is a directory, not a snapshot file. If it is an archive, use --from {name} with `restore`, \
                 `snapshot restore` or `snapshot verify`"
            );
            return Err(Failure::new(Exit::Error, text));
        }
        let mut current = PathBuf::from(if path == "-" { "/dev/stdin".as_ref() } else { path });
        if path == "-" && io::stdin().is_terminal() {
            return Err(Failure::arguments(
                "- reads the snapshot from a pipe, but standard input is a terminal",
            ));
        }
        let mut copy = None;
        for _ in 0..=LAYERS_MAX {
            // This reports a missing file in etcd's words.
            let snapshot = SnapshotFile::find(&current)?.named(path);
            let mut input = BufReader::new(File::open(&current).map_err(|error| Failure::of_file(path, &error))?);
            let Some(layer) = Layer::of(&mut input, path)? else {
                return Ok(Self { snapshot, _copy: copy });
            };
            let mut inner = ScratchFile::create(scratch)?;
            let bar = bar(snapshot.bytes(), layer.action());
            let input = bar.wrap_read(input);
            let removed = match layer {
                Layer::Pipe => unpack(input, &mut inner, path),
                Layer::Age => decrypt(input, &identities()?, &mut inner, path),
                Layer::Gzip => unpack(MultiGzDecoder::new(input), &mut inner, path),
                Layer::Zip => unzip(input, &mut inner, path),
            };
            bar.finish_and_clear();
            removed.map_err(|mut failure| {
                if failure.exit == Exit::Io {
                    failure.message = format!("{} (the temporary copy is in {})", failure.message, scratch.display());
                }
                failure
            })?;
            current = inner.path();
            copy = Some(inner);
        }
        let text = format!("{name} is compressed or encrypted too many times. Unpack it first");
        Err(Failure::new(Exit::Error, text))
    }
}

impl Layer {
    /// Returns the outermost encoding of `input`, or `None` if it may be a snapshot.
    fn of(input: &mut BufReader<File>, path: &Path) -> Result<Option<Self>, Failure> {
        let failed = |error| Failure::of_file(path, &error);
        if !input.get_ref().metadata().map_err(failed)?.is_file() {
            return Ok(Some(Self::Pipe));
        }
        let start = input.fill_buf().map_err(failed)?;
        if start.is_empty() {
            let text = format!("{} is empty. Check the command that has written it", path.display());
            return Err(Failure::new(Exit::Error, text));
        }
        if is_encrypted(start) {
            return Ok(Some(Self::Age));
        }
        match infer::get(start).map(|kind| kind.extension()) {
            None => Ok(None),
            Some("gz") => Ok(Some(Self::Gzip)),
            Some("zip") => Ok(Some(Self::Zip)),
            Some(format) => {
                let text = format!(
                    "{} holds data of the format {format}, not a snapshot. Only gzip and zip are unpacked automatically: \
                     unpack it, or pipe the snapshot to this command with - as the file",
                    path.display()
                );
                Err(Failure::new(Exit::Error, text))
            }
        }
    }

    fn action(self) -> &'static str {
        match self {
            Self::Pipe => "receiving",
            Self::Age => "decrypting",
            Self::Gzip | Self::Zip => "unpacking",
        }
    }
}

/// Decrypts `input`, the content of `path`.
pub fn decrypt(input: impl Read, identities: &Identities, mut to: impl io::Write, path: &Path) -> Result<(), Failure> {
    let path = path.display();
    let decrypted = identities.decrypt_stream(input, &mut to, |_| {});
    decrypted.map_err(|error| match error {
        Error::Corrupt(why) => Failure::new(Exit::Error, format!("{path} is damaged: {why}. Use another backup")),
        Error::Storage(why) => Failure::new(Exit::Io, format!("{path}: {why}")),
        other => Failure::new(Exit::Error, format!("{path}: {other}")),
    })
}

/// Unpacks the only file of a zip archive.
fn unzip(input: impl Read + io::Seek, to: &mut ScratchFile, path: &Path) -> Result<(), Failure> {
    let failed = |error| {
        Failure::new(
            Exit::Error,
            format!(
                "cannot unzip {}: {error}. If it is truncated, use another backup",
                path.display()
            ),
        )
    };
    let mut archive = ZipArchive::new(input).map_err(failed)?;
    let names: Result<Vec<String>, _> = archive.file_names().map(|name| name.map(Cow::into_owned)).collect();
    let mut names = names.map_err(failed)?;
    // macOS adds a hidden file for each file's attributes.
    names.retain(|name| !name.ends_with('/') && !name.starts_with("__MACOSX/"));
    let [name] = &names[..] else {
        let text = format!(
            "{} has {} files instead of one snapshot. Unzip it first",
            path.display(),
            names.len()
        );
        return Err(Failure::new(Exit::Error, text));
    };
    unpack(archive.by_name(name).map_err(failed)?, to, path)
}

fn unpack(mut input: impl Read, to: &mut ScratchFile, path: &Path) -> Result<(), Failure> {
    match io::copy(&mut input, to) {
        Ok(_) => Ok(()),
        Err(error) if error.raw_os_error().is_some() => Err(Failure::of_file(path, &error)),
        Err(error) => {
            let text = format!("{} is damaged: {error}. Use another backup", path.display());
            Err(Failure::new(Exit::Error, text))
        }
    }
}
