//! Reads the identity salt and the tag keys from a mounted Secret: one file each, with 32 hexadecimal digits.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use slimfaas_ebpf::contract::{Key, TagKeys};
use slimfaas_model::identity::keys::{self, KeyFormatError};

/// The identity Secret cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentitySecretError {
    /// A file could not be read.
    #[error("cannot read {path}: {source} (check the volume of the Secret)")]
    Read {
        /// Path of the file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A file does not contain a valid key.
    #[error("{path}: {source}")]
    Malformed {
        /// Path of the file.
        path: PathBuf,
        /// The underlying error.
        source: KeyFormatError,
    },
}

/// Reads the identity salt, which never changes while an agent runs.
pub(crate) fn read_salt(dir: &Path) -> Result<Key, IdentitySecretError> {
    let path = dir.join("salt");
    read(&path)?.ok_or_else(|| IdentitySecretError::Read { path, source: io::ErrorKind::NotFound.into() })
}

/// Reads the tag keys. `next` and `previous` exist only during a rotation.
pub(crate) fn read_keys(dir: &Path) -> Result<TagKeys, IdentitySecretError> {
    let [current, next, previous] = ["current", "next", "previous"].map(|name| read(&dir.join(name)));
    Ok(keys::tag_keys(current?, next?, previous?))
}

fn read(path: &Path) -> Result<Option<Key>, IdentitySecretError> {
    let text = match fs::read_to_string(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(IdentitySecretError::Read { path: path.to_owned(), source }),
    };
    let key = keys::parse(&text).map_err(|source| IdentitySecretError::Malformed { path: path.to_owned(), source })?;
    Ok(Some(key))
}

#[cfg(test)]
mod tests {
    use slimfaas_ebpf::contract::KeySlot;

    use super::*;

    #[test]
    fn reads_keys_from_files() {
        let dir = tempfile::tempdir().expect("a directory");
        let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).expect("it can be written");
        assert!(matches!(read_salt(dir.path()), Err(IdentitySecretError::Read { .. })));
        assert_eq!(read_keys(dir.path()).expect("no keys"), TagKeys::default());
        write("salt", "00000000000000000000000000000001\n");
        write("current", "02000000000000000000000000000000");
        write("previous", "03000000000000000000000000000000");
        assert_eq!(read_salt(dir.path()).expect("a salt"), Key { k0: 0, k1: 1 << 56 });
        let keys = read_keys(dir.path()).expect("keys");
        assert_eq!(keys.key(KeySlot::Current), Some(Key { k0: 2, k1: 0 }));
        assert_eq!(keys.key(KeySlot::Next), None);
        assert_eq!(keys.key(KeySlot::Previous), Some(Key { k0: 3, k1: 0 }));
        write("next", "x");
        assert!(matches!(read_keys(dir.path()), Err(IdentitySecretError::Malformed { .. })));
    }
}
