//! Remembers which parts of `--all` have passed, so that a run can be interrupted and continued.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context, Result};

/// The prefix of the variables that choose binaries, scenarios or lengths of tests.
const SETTINGS_PREFIX: &[u8] = b"SLIMFAAS_";

/// The records for one state of the working tree: a file for each part that has passed, which lists
/// its tests.
#[derive(PartialEq, Eq)]
pub(super) struct PartRecords {
    dir: PathBuf,
}

impl PartRecords {
    /// Selects the records below `root` for the present content of `files`.
    ///
    /// The settings in `environment` count too, since a run of one scenario proves nothing about the
    /// others.
    pub(super) fn open(
        root: &Path,
        mut files: Vec<PathBuf>,
        environment: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Self> {
        let mut hasher = DefaultHasher::new();

        // Git lists untracked files first, so `git add` would change the order.
        files.sort();
        for file in files {
            hash_file(&file, &mut hasher)
                .with_context(|| format!("cannot read {}", file.display()))?;
        }

        let mut settings = BTreeMap::from_iter(environment);
        settings.retain(|name, _| name.as_encoded_bytes().starts_with(SETTINGS_PREFIX));
        settings.hash(&mut hasher);

        let dir = root.join(format!("{:016x}", hasher.finish()));
        Ok(Self { dir })
    }

    /// Returns the tests of `part`, or `None` if it has not passed.
    pub(super) fn passed_tests(&self, part: &str) -> Option<Vec<String>> {
        let text = fs::read_to_string(self.dir.join(part)).ok()?;
        Some(text.lines().map(str::to_owned).collect())
    }

    pub(super) fn record(&self, part: &str, tests: &[String]) -> Result<()> {
        let file = self.dir.join(part);
        fs::create_dir_all(&self.dir)
            .and_then(|()| fs::write(&file, tests.join("\n")))
            .with_context(|| format!("cannot write {}", file.display()))
    }

    /// Removes the record of `part`, so that an earlier success cannot hide a later failure.
    pub(super) fn forget(&self, part: &str) -> Result<()> {
        let file = self.dir.join(part);
        if file.exists() {
            fs::remove_file(&file).with_context(|| format!("cannot remove {}", file.display()))?;
        }
        Ok(())
    }
}

fn hash_file(file: &Path, hasher: &mut DefaultHasher) -> io::Result<()> {
    file.hash(hasher);
    fs::metadata(file)?.permissions().mode().hash(hasher);
    fs::read(file)?.hash(hasher);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(dir: &Path, files: &[&str], variable: &str) -> PartRecords {
        let files = files.iter().map(|name| dir.join(name)).collect();
        PartRecords::open(dir, files, [(variable.into(), "1".into())]).unwrap()
    }

    fn has_passed(dir: &Path, files: &[&str], variable: &str) -> bool {
        open(dir, files, variable).passed_tests("quick").is_some()
    }

    #[test]
    fn a_record_holds_only_for_the_same_files_and_settings() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        fs::write(dir.join("a"), "one").unwrap();
        fs::write(dir.join("b"), "two").unwrap();
        open(dir, &["a", "b"], "TERM").record("quick", &[]).unwrap();

        assert!(has_passed(dir, &["b", "a"], "LANG"));
        assert!(!has_passed(dir, &["a"], "TERM"));
        assert!(!has_passed(dir, &["a", "b"], "SLIMFAAS_GROUP_SCENARIOS"));

        fs::write(dir.join("b"), "six").unwrap();
        assert!(!has_passed(dir, &["a", "b"], "TERM"));
    }

    #[test]
    fn a_record_lists_the_tests_of_its_part_until_it_is_forgotten() {
        let dir = tempfile::tempdir().unwrap();
        let records = open(dir.path(), &[], "TERM");
        records
            .record("quick", &["a::b".into(), "c".into()])
            .unwrap();

        assert_eq!(records.passed_tests("quick").unwrap(), ["a::b", "c"]);
        assert_eq!(records.passed_tests("cluster"), None);

        records.forget("quick").unwrap();
        assert_eq!(records.passed_tests("quick"), None);
    }
}
