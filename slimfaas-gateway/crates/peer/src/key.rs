//! The keys that authenticate the gateways of one cluster: from a file that is reloaded, or shared
//! through the cluster.
//!
//! Each line of the file is a key. All are accepted for incoming connections; outgoing ones try
//! them in order. To rotate without downtime, add the new key before the old one everywhere, then
//! remove the old one.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ring::digest::{Context, SHA256};
use ring::rand::SystemRandom;
use slimfaas_platform::workers;
use tokio::sync::watch;

/// Minimum length of a key, against guessing; `openssl rand -base64 32` makes 44 characters.
const CHARACTERS_MIN: usize = 32;

/// Maximum number of keys; they are tried in order for each incoming handshake.
const KEYS_MAX: usize = 4;

/// Maximum size of a key file; far more than [`KEYS_MAX`] long lines.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// Reload interval of the key file. Kubernetes takes about a minute to update a mounted Secret.
pub(crate) const RELOAD_PERIOD: Duration = Duration::from_secs(5);

/// Generates a random key, as a line of a key file.
pub fn generate() -> String {
    slimfaas_model::codec::hex(&secret())
}

fn secret() -> [u8; 32] {
    let random = ring::rand::generate(&SystemRandom::new());
    random.expect("the kernel provides random bytes").expose()
}

/// Hashes `data` for one `purpose`.
pub(crate) fn digest(purpose: &[u8], data: &[u8]) -> [u8; 32] {
    let mut hash = Context::new(&SHA256);
    hash.update(purpose);
    hash.update(data);
    hash.finish()
        .as_ref()
        .try_into()
        .expect("SHA-256 has 32 bytes")
}

/// A pre-shared key; its `Debug` output is redacted.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct PeerKey([u8; 32]);

impl PeerKey {
    pub(crate) fn bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl fmt::Debug for PeerKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PeerKey(…)")
    }
}

/// The keys of a key file, the current one first; empty while there is no file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Keys(Vec<PeerKey>);

/// An unreadable or invalid key file.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The file cannot be read.
    #[error("cannot read the key file {}: {source}", path.display())]
    Read {
        /// Path of the key file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The file is larger than 64 KiB.
    #[error("the key file {} is larger than 64 KiB; check that it is the right file", .0.display())]
    TooLarge(PathBuf),
    /// The text contains no key.
    #[error("no key found; add one on a line of its own (`openssl rand -base64 32` makes one)")]
    None,
    /// The key with this number, counted from 1, has fewer than 32 characters.
    #[error("key number {0} is shorter than 32 characters; `openssl rand -base64 32` makes one")]
    TooShort(usize),
    /// The text contains more than four keys.
    #[error("more than 4 keys; keep the current and the previous one")]
    TooMany,
}

impl KeyError {
    fn is_not_found(&self) -> bool {
        matches!(self, Self::Read { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }
}

impl Keys {
    /// Parses one key per line; ignores blank lines and lines that start with `#`.
    ///
    /// # Errors
    /// Fails if there is no key, a key is too short, or there are too many.
    pub fn parse(text: &str) -> Result<Self, KeyError> {
        let lines = text
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty() && !line.starts_with('#'));

        let mut keys = Vec::new();
        for (index, line) in lines.enumerate() {
            if index == KEYS_MAX {
                return Err(KeyError::TooMany);
            }
            if line.chars().count() < CHARACTERS_MIN {
                return Err(KeyError::TooShort(index + 1));
            }
            keys.push(PeerKey(digest(b"slimfaas peer key\n", line.as_bytes())));
        }

        if keys.is_empty() {
            Err(KeyError::None)
        } else {
            Ok(Self(keys))
        }
    }

    /// Generates one random key, for peers within a single process.
    pub fn random() -> Self {
        Self(vec![PeerKey(secret())])
    }

    /// The key for outgoing connections.
    pub(crate) fn current(&self) -> Option<&PeerKey> {
        self.0.first()
    }

    pub(crate) fn all(&self) -> &[PeerKey] {
        &self.0
    }

    pub(crate) fn accepts(&self, key: &PeerKey) -> bool {
        self.0.contains(key)
    }
}

/// The origin of the peer keys.
#[derive(Clone, Debug)]
pub enum KeySource {
    /// A key file that is reloaded every five seconds.
    File(PathBuf),
    /// A key file that is reloaded at the given interval.
    FileEvery(PathBuf, Duration),
    /// Keys that never change.
    Fixed(Keys),
    /// Keys that another task maintains; they may be empty at first.
    Shared(watch::Receiver<Arc<Keys>>),
}

impl KeySource {
    /// Reads the keys. A missing file is no error: a single gateway needs no key, and the file may
    /// appear later.
    pub(crate) fn read(&self) -> Result<Keys, KeyError> {
        match self {
            Self::Fixed(keys) => Ok(keys.clone()),
            Self::Shared(shared) => Ok(Keys::clone(&shared.borrow())),
            Self::File(path) | Self::FileEvery(path, _) => match read_file(path) {
                Err(error) if error.is_not_found() => Ok(Keys::default()),
                result => result,
            },
        }
    }

    /// Keeps `keys` up to date and never returns. If the file becomes invalid or is removed, the
    /// last keys stay in use.
    pub(crate) async fn follow(self, keys: watch::Sender<Arc<Keys>>) {
        match self {
            Self::File(path) => follow_file(&path, RELOAD_PERIOD, &keys).await,
            Self::FileEvery(path, period) => follow_file(&path, period, &keys).await,
            Self::Fixed(_) => std::future::pending().await,
            Self::Shared(mut shared) => loop {
                let latest = Arc::clone(&shared.borrow_and_update());
                publish(&keys, latest);
                workers::changed_or_pending(&mut shared).await;
            },
        }
    }
}

async fn follow_file(path: &Path, period: Duration, keys: &watch::Sender<Arc<Keys>>) {
    let mut logged_problem = String::new();
    loop {
        tokio::time::sleep(period).await;

        // A few hundred bytes, mostly from the page cache: not worth a thread.
        match read_file(path) {
            Ok(latest) => {
                logged_problem.clear();
                publish(keys, Arc::new(latest));
            }
            Err(error) => {
                let problem = error.to_string();
                if problem != logged_problem {
                    let has_key = !keys.borrow().all().is_empty();
                    tracing::warn!(problem, has_key, "failed to read the peer key; will retry");
                    logged_problem = problem;
                }
            }
        }
    }
}

fn publish(keys: &watch::Sender<Arc<Keys>>, latest: Arc<Keys>) {
    if workers::send_if_changed(keys, latest) {
        tracing::info!("peer keys changed");
    }
}

fn read_file(path: &Path) -> Result<Keys, KeyError> {
    let metadata = std::fs::metadata(path).map_err(|error| read_error(path, error))?;
    if metadata.len() > FILE_BYTES_MAX {
        return Err(KeyError::TooLarge(path.to_owned()));
    }

    let text = std::fs::read_to_string(path).map_err(|error| read_error(path, error))?;
    Keys::parse(&text)
}

fn read_error(path: &Path, source: io::Error) -> KeyError {
    KeyError::Read {
        path: path.to_owned(),
        source,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(text: &str) -> Keys {
        Keys::parse(text).unwrap()
    }

    /// Asserts the number of keys in `text`, or the start of the error message.
    #[track_caller]
    fn check(text: &str, expected: Result<usize, &str>) {
        let found = Keys::parse(text)
            .map(|keys| keys.0.len())
            .map_err(|error| error.to_string());
        match (found, expected) {
            (Ok(found), Ok(expected)) => assert_eq!(found, expected, "{text:?}"),
            (Err(found), Err(expected)) => {
                assert!(found.starts_with(expected), "{text:?}: {found}")
            }
            (found, expected) => panic!("{text:?}: {found:?} instead of {expected:?}"),
        }
    }

    #[test]
    fn parses_one_key_per_line() {
        let one = "k".repeat(32);
        let short = "k".repeat(31);

        check(&one, Ok(1));
        check(&format!("# from the Secret\n\n  {one}\r\n{one}2\n"), Ok(2));
        check(&"é".repeat(32), Ok(1));
        check(&short, Err("key number 1 is shorter"));
        check(&format!("{one}\n{short}"), Err("key number 2 is shorter"));
        check("\n# nothing\n", Err("no key found"));
        check(&format!("{one}\n").repeat(4), Ok(4));
        check(&format!("{one}\n").repeat(5), Err("more than 4 keys"));
    }

    #[test]
    fn ignores_only_surrounding_blanks() {
        let one = "k".repeat(32);
        assert_eq!(keys(&one), keys(&format!(" {one}\n")));
        assert_ne!(keys(&one), keys(&one.to_uppercase()));
        assert!(keys(&format!("{one}1\n{one}")).accepts(keys(&one).current().unwrap()));
        assert!(!keys(&format!("{one}1")).accepts(keys(&one).current().unwrap()));
    }

    #[test]
    fn accepts_a_missing_file_but_not_an_invalid_one() {
        let dir = std::env::temp_dir().join(format!("slimfaas-key-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let file = dir.join("key");
        let source = KeySource::File(file.clone());
        assert_eq!(source.read().unwrap(), Keys::default());

        std::fs::write(&file, "short").unwrap();
        assert!(matches!(source.read(), Err(KeyError::TooShort(1))));

        std::fs::write(&file, "k".repeat(65 << 10)).unwrap();
        assert!(matches!(source.read(), Err(KeyError::TooLarge(_))));

        std::fs::write(&file, "k".repeat(32)).unwrap();
        assert_eq!(
            source.read().unwrap(),
            Keys::parse(&"k".repeat(32)).unwrap()
        );
        std::fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn debug_output_hides_keys() {
        let keys = Keys::parse(&"secret-".repeat(8)).unwrap();
        assert_eq!(
            format!("{keys:?} {:?}", KeySource::Fixed(keys.clone())),
            "Keys([PeerKey(…)]) Fixed(Keys([PeerKey(…)]))"
        );
    }
}
