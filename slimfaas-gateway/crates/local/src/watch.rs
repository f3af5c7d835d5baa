//! Detects changes of files by polling, which also works on the shared directories of virtual
//! machines and containers.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ignore::overrides::{Override, OverrideBuilder};
use ignore::{DirEntry, WalkBuilder};
use slimfaas_platform::clock;
use tokio::time::sleep;

const PERIOD: Duration = Duration::from_millis(250);
/// Time without a further change before one is reported. Editors and compilers write in several
/// steps.
const SETTLE: Duration = Duration::from_millis(100);
/// Multiple of a scan's duration until the next one, so that a large tree takes at most a tenth of
/// a CPU.
const PAUSE_FACTOR: u32 = 10;
/// Directories that are skipped even without a `.gitignore`, unless a pattern starts in them.
const GENERATED: [&str; 5] = ["node_modules", "__pycache__", "target", "venv", "vendor"];

/// A file, a directory, or the files below a directory that match a glob.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WatchPattern {
    root: PathBuf,
    /// In the syntax of `.gitignore`, relative to `root`.
    glob: Option<String>,
}

impl WatchPattern {
    pub(crate) fn path(root: PathBuf) -> Self {
        Self { root, glob: None }
    }

    /// Parses a path or a glob that is relative to `directory`.
    pub(crate) fn parse(directory: &Path, text: &str) -> Result<Self, ignore::Error> {
        let Some(wildcard) = text.find(['*', '?', '[', '{']) else {
            return Ok(Self::path(directory.join(text)));
        };

        let pattern = match text[..wildcard].rfind('/') {
            // The slash anchors the glob, which otherwise matches at any depth.
            Some(slash) => Self {
                root: directory.join(&text[..=slash]),
                glob: Some(text[slash..].to_owned()),
            },
            None => Self {
                root: directory.to_owned(),
                glob: Some(text.to_owned()),
            },
        };

        // Rejects an invalid glob.
        pattern.matcher()?;
        Ok(pattern)
    }

    fn matcher(&self) -> Result<Override, ignore::Error> {
        match &self.glob {
            Some(glob) => OverrideBuilder::new(&self.root).add(glob)?.build(),
            None => Ok(Override::empty()),
        }
    }

    fn hash_files(&self, hasher: &mut impl Hasher) {
        let Ok(matcher) = self.matcher() else { return };
        let walk = WalkBuilder::new(&self.root)
            // The rules of parent directories could exclude a root that was named on purpose.
            .parents(false)
            .require_git(false)
            .git_global(false)
            .filter_entry(|entry| !is_generated(entry))
            .sort_by_file_name(Ord::cmp)
            .build();

        for entry in walk.flatten() {
            if !matcher.matched(entry.path(), false).is_ignore() {
                hash_file(entry.path(), hasher);
            }
        }
    }
}

fn is_generated(entry: &DirEntry) -> bool {
    GENERATED.iter().any(|name| entry.file_name() == *name)
}

/// Hashes what changes when a file is written or replaced. Ignores anything but files.
fn hash_file(path: &Path, hasher: &mut impl Hasher) {
    if let Ok(metadata) = path.metadata()
        && metadata.is_file()
    {
        path.hash(hasher);
        metadata.ino().hash(hasher);
        metadata.len().hash(hasher);
        metadata.mtime().hash(hasher);
        metadata.mtime_nsec().hash(hasher);
    }
}

/// A set of files and their state at the last change.
pub(crate) struct FileWatch {
    patterns: Arc<[WatchPattern]>,
    fingerprint: Option<u64>,
}

impl FileWatch {
    pub(crate) fn new(patterns: impl Into<Arc<[WatchPattern]>>) -> Self {
        Self {
            patterns: patterns.into(),
            fingerprint: None,
        }
    }

    pub(crate) fn patterns(&self) -> &[WatchPattern] {
        &self.patterns
    }

    async fn scan(&self) -> Option<u64> {
        let patterns = Arc::clone(&self.patterns);
        let scan = tokio::task::spawn_blocking(move || fingerprint(&patterns));
        scan.await.ok()
    }

    /// Resolves once a file has been created, modified or removed since the previous result, or
    /// since the first call.
    pub(crate) async fn changed(&mut self) {
        let mut previous = self.fingerprint;
        loop {
            let began = clock::now();
            let current = self.scan().await;
            if self.fingerprint.is_none() {
                self.fingerprint = current;
            }

            if current == self.fingerprint {
                sleep(PERIOD.max(began.elapsed() * PAUSE_FACTOR)).await;
            } else if current == previous {
                // Two scans in a row agree, so the change is complete.
                self.fingerprint = current;
                return;
            } else {
                sleep(SETTLE).await;
            }
            previous = current;
        }
    }
}

fn fingerprint(patterns: &[WatchPattern]) -> u64 {
    let mut hasher = DefaultHasher::new();
    for pattern in patterns {
        pattern.hash_files(&mut hasher);
    }
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_select_sources_and_skip_generated_files() {
        #[track_caller]
        fn check(pattern: &str, file: &str, expected: bool) {
            let dir = tempfile::tempdir().expect("a directory");
            std::fs::write(dir.path().join(".gitignore"), "*.log\n/bin\n").expect("written");
            let patterns = [WatchPattern::parse(dir.path(), pattern).expect("valid")];
            let before = fingerprint(&patterns);

            let path = dir.path().join(file);
            std::fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
            std::fs::write(path, "x").expect("written");

            assert_eq!(
                fingerprint(&patterns) != before,
                expected,
                "{pattern} and {file}"
            );
        }

        check("*.{py,js}", "deep/app.py", true);
        check("*.{py,js}", "data.db", false);
        check("*.js", "node_modules/a/index.js", false);
        check("*.py", ".#app.py", false);
        check("src/*.go", "src/main.go", true);
        check("src/*.go", "src/deep/main.go", false);
        check("src/**/*.go", "src/deep/main.go", true);
        check(".", "templates/index.html", true);
        check(".", "server.log", false);
        check(".", ".slimfaas/store/store.redb", false);
        check("bin/server", "bin/server", true);
        check("target/debug/app", "target/debug/app", true);
        check(".env", ".env", true);

        assert!(WatchPattern::parse(Path::new("."), "*.{py").is_err());
    }
}
