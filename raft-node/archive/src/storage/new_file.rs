//! Creates a file atomically and only if it is absent, also on file systems without hard links.
//!
//! The content is written and fsynced under a temporary name that contains `#`, which listings skip. The first of
//! these methods that the file system supports then gives it its name:
//!
//! | Method | File systems |
//! |---|---|
//! | `link` | Local disks, NFS |
//! | `renameat2` with `RENAME_NOREPLACE` | SMB |
//! | [`rename_after_fencing`] | FUSE mounts that have neither |

use std::{
    fs::{self, DirBuilder, File, Permissions},
    io::{self, ErrorKind, Write as _},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _},
    path::Path,
};

use host::data_dir::sync_dir;
use rustix::{
    fs::{CWD, RenameFlags, renameat_with},
    io::Errno,
};

/// The directory below the root in which [`rename_after_fencing`] announces files.
pub const PENDING: &str = ".pending";

/// The mode of every object. The archive is as sensitive as the data directory.
const FILE_MODE: u32 = 0o600;

/// A system call that gives a file a name, and fails with `EEXIST` if the name is taken.
pub type Primitive = fn(&Path, &Path) -> io::Result<()>;

/// The primitives in the order in which they are tried.
pub const PRIMITIVES: [Primitive; 2] = [
    |from, to| fs::hard_link(from, to),
    |from, to| Ok(renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE)?),
];

/// Creates the archive's directory if it is missing.
pub fn create_root(root: &Path) -> io::Result<()> {
    if root.is_dir() {
        return Ok(());
    }
    create_directories(root)?;
    // The parent may be writable without being readable.
    File::open(root.join("..")).map_or(Ok(()), |parent| parent.sync_all())
}

/// Durably creates the directory of `target`, a file below `root`, and returns it.
pub fn create_parent<'a>(root: &'a Path, target: &'a Path) -> io::Result<&'a Path> {
    let parent = target.parent().unwrap_or(root);
    if !parent.is_dir() {
        create_root(root)?;
        create_directories(parent)?;
        for directory in parent.ancestors().take_while(|path| path.starts_with(root)) {
            sync_dir(directory)?;
        }
    }
    Ok(parent)
}

fn create_directories(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Makes the temporary files in `directory` private.
pub fn restrict_temporary_files(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().contains('#') {
            // A share whose modes are mount options refuses this.
            drop(fs::set_permissions(entry.path(), Permissions::from_mode(FILE_MODE)));
        }
    }
    Ok(())
}

/// Durably creates the file `name` below `root`. Returns false if it already exists.
pub fn create(root: &Path, name: &str, content: &[u8], primitives: &[Primitive]) -> io::Result<bool> {
    let target = root.join(name);
    let parent = create_parent(root, &target)?;
    let mut random = [0; 8];
    aws_lc_rs::rand::fill(&mut random).map_err(|_| io::Error::other("the system has no source of randomness"))?;
    let id = u64::from_le_bytes(random);
    let staged = root.join(format!("{name}#{id}"));
    let published = write(&staged, content).and_then(|()| {
        let mut results = primitives.iter().map(|primitive| primitive(&staged, &target));
        let supported = results.find(|result| !result.as_ref().is_err_and(is_unsupported));
        supported.unwrap_or_else(|| rename_after_fencing(root, name, id, &staged))
    });
    // A leftover is harmless, and a rename leaves none.
    drop(fs::remove_file(&staged));
    match published {
        Ok(()) => sync_dir(parent).map(|()| true),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
        Err(error) => Err(error),
    }
}

fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut options = File::options();
    let mut file = options.write(true).create_new(true).mode(FILE_MODE).open(path)?;
    file.write_all(content)?;
    file.sync_all()
}

fn is_unsupported(error: &io::Error) -> bool {
    let unsupported = [Errno::OPNOTSUPP, Errno::NOSYS, Errno::PERM, Errno::INVAL, Errno::MLINK];
    Errno::from_io_error(error).is_some_and(|errno| unsupported.contains(&errno))
}

/// Gives `staged` its name with a plain rename, after making sure that no other writer can.
///
/// A writer moves its file to [`PENDING`], deletes the other files there that are meant for the same name, checks that
/// the name is free, and renames. Of two writers, the later one to announce its file either deletes the other's file,
/// whose rename then fails, or finds the name taken. Both can fail, but both cannot succeed. There is no lock that a
/// crashed or paused writer could keep.
fn rename_after_fencing(root: &Path, name: &str, id: u64, staged: &Path) -> io::Result<()> {
    let (pending, target) = (root.join(PENDING), root.join(name));
    let prefix = format!("{}#", name.replace('/', "_"));
    let own = pending.join(format!("{prefix}{id}"));
    let publish = || {
        create_directories(&pending)?;
        fs::rename(staged, &own)?;
        for entry in fs::read_dir(&pending)? {
            let entry = entry?;
            if entry.path() != own && entry.file_name().to_string_lossy().starts_with(&prefix) {
                match fs::remove_file(entry.path()) {
                    Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                    _ => {}
                }
            }
        }
        if target.try_exists()? {
            return Err(ErrorKind::AlreadyExists.into());
        }
        fs::rename(&own, &target).map_err(|error| match error.kind() {
            ErrorKind::NotFound => io::Error::other("another member is writing the same file"),
            _ => error,
        })
    };
    publish().inspect_err(|_| drop(fs::remove_file(&own)))
}
