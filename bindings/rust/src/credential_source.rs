//! The files from which credentials were read, and whether they have changed since.

use std::fs;
use std::path::{self, Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

/// Invalid files are read again after this delay even if they are unchanged, because the
/// certificate may have become valid. Decrypting a key is too slow to repeat for every rejected
/// request.
const RETRY: Duration = Duration::from_secs(1);

/// Does not implement `Debug`, because it holds the passphrase.
#[derive(Clone, Default)]
pub(crate) struct CredentialSource {
    /// A bundle; or trust file, certificate and key. Empty for a bundle that was given as text.
    pub paths: Vec<PathBuf>,
    pub passphrase: String,
    versions: Option<Vec<FileVersion>>,
    retry_at: Option<Instant>,
}

#[derive(Clone, PartialEq)]
struct FileVersion {
    size: u64,
    modified: Option<SystemTime>,
    /// The ctime. Deployment tools may give all files the same mtime, but they cannot set the
    /// ctime.
    #[cfg(unix)]
    changed_ns: i128,
}

impl CredentialSource {
    /// Call it before reading the files, so that a change during the read is noticed later.
    pub fn new(paths: &[&Path], passphrase: &str) -> Self {
        // The program may change its directory.
        let paths: Vec<_> = paths.iter().map(|it| path::absolute(it).unwrap_or_default()).collect();
        Self { versions: versions(&paths), paths, passphrase: passphrase.into(), retry_at: None }
    }

    /// Returns whether the files are to be read now. If so, it schedules a retry: a read that
    /// succeeds replaces this source.
    pub fn begin_reload(&mut self, now: Instant) -> bool {
        let found = versions(&self.paths);
        if found.is_none() || (found == self.versions && self.retry_at.is_none_or(|at| now < at)) {
            return false;
        }
        self.versions = found;
        self.retry_at = Some(now + RETRY);
        true
    }
}

/// None if a file is missing, or is a pipe that would block.
fn versions(paths: &[PathBuf]) -> Option<Vec<FileVersion>> {
    #[cfg(unix)]
    use std::os::unix::fs::MetadataExt;
    let version = |path| {
        let status = fs::metadata(path).ok().filter(fs::Metadata::is_file)?;
        Some(FileVersion {
            size: status.len(),
            modified: status.modified().ok(),
            #[cfg(unix)]
            changed_ns: i128::from(status.ctime()) * 1_000_000_000
                + i128::from(status.ctime_nsec()),
        })
    };
    paths.iter().map(version).collect()
}
