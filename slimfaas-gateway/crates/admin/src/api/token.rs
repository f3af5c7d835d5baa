//! Bearer tokens, read from files or a Secret. A request with a token has the permissions of its
//! role, even from outside.

use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use http::{HeaderMap, header, request};
use rand::TryRng as _;
use rand::rngs::SysRng;
use slimfaas_config::Config;
use slimfaas_model::access::caller::Access;
use slimfaas_platform::{drain, workers};
use slimfaas_proxy::rejection::Rejection;
use subtle::ConstantTimeEq;
use tokio::sync::watch;

/// Minimum token length; shorter tokens can be guessed and are ignored. `openssl rand -base64 32`
/// makes 44 characters.
const CHARACTERS_MIN: usize = 32;

const FILE_BYTES_MAX: u64 = 4096;

/// Reload interval. Kubernetes itself takes about a minute to update a Secret in a pod.
const READ_EVERY: Duration = Duration::from_secs(5);

/// Random bytes in a token that the gateway generates.
const RANDOM_BYTES: usize = 32;

/// The tokens of all roles. A role without a token has no members.
#[derive(Clone)]
pub struct RoleTokens {
    /// The administrator's token, if one is configured.
    pub admin: Option<Arc<RoleToken>>,
    viewer: Option<Arc<RoleToken>>,
}

impl RoleTokens {
    /// Reads the configured token files. Without a file, the admin token is the first line of
    /// `admin_secret`.
    pub fn load(config: &Config, admin_secret: Option<watch::Receiver<Arc<String>>>) -> Self {
        let admin_file = config.admin_token_file.clone().map(TokenSource::File);
        let admin = admin_file.or(admin_secret.map(TokenSource::Secret));
        let viewer_file = config.viewer_token_file.clone();
        Self {
            admin: admin.map(|source| Arc::new(RoleToken::new("administrator", source))),
            viewer: viewer_file.map(|file| Arc::new(RoleToken::in_file("viewer", file))),
        }
    }

    /// Returns the configured tokens.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<RoleToken>> {
        self.admin.iter().chain(&self.viewer)
    }

    /// Returns the rejection of a request that needs a token and has none.
    pub(super) fn required(&self) -> Rejection {
        Rejection::TokenRequired {
            exists: self.iter().any(|token| token.current().is_some()),
        }
    }

    /// Returns whether a value of `Authorization` has the token of a role, with any scheme or none.
    pub(super) fn is_token(&self, authorization: &[u8]) -> bool {
        let sent = authorization
            .splitn(2, u8::is_ascii_whitespace)
            .last()
            .unwrap_or_default()
            .trim_ascii();
        self.iter().any(|token| matches(&token.token.load(), sent))
    }

    /// Returns a future that is ready when the token of the request's role changes, or `None` if
    /// there is no token.
    pub(super) fn revocation(
        &self,
        head: &request::Parts,
    ) -> Option<impl Future<Output = ()> + use<>> {
        // Subscribed before the token is checked, so that no change is missed.
        let admin = self.admin.as_ref().map(|token| token.changes.subscribe());
        let viewer = self.viewer.as_ref().map(|token| token.changes.subscribe());

        let mut changes = match self.access(head) {
            Access::Administrator => admin?,
            Access::Viewer => viewer?,
            Access::None => return None,
        };
        Some(async move {
            // An error means that the gateway shuts down, which ends the response too.
            let _ = changes.changed().await;
        })
    }

    /// Returns the role of a request. The dashboard's port has replaced the token by an extension.
    pub(super) fn access(&self, head: &request::Parts) -> Access {
        head.extensions
            .get()
            .copied()
            .unwrap_or_else(|| self.access_by_token(&head.headers))
    }

    pub(super) fn access_by_token(&self, headers: &HeaderMap) -> Access {
        if let Some(token) = &self.admin
            && token.authorizes(headers)
        {
            return Access::Administrator;
        }
        if let Some(token) = &self.viewer
            && token.authorizes(headers)
        {
            return Access::Viewer;
        }
        Access::None
    }

    /// Returns whether the request may use every queue and job. That includes viewers on the
    /// dashboard's port, which lets them reach only read-only routes.
    pub(super) fn is_authorized(&self, head: &request::Parts) -> bool {
        head.extensions.get::<Access>().is_some()
            || self.access_by_token(&head.headers) == Access::Administrator
    }
}

#[derive(Clone)]
enum TokenSource {
    File(PathBuf),
    /// The entry of a Secret, which the orchestrator reads.
    Secret(watch::Receiver<Arc<String>>),
}

impl TokenSource {
    /// Waits until the token may have changed.
    async fn changed(&mut self) {
        match self {
            Self::File(_) => tokio::time::sleep(READ_EVERY).await,
            Self::Secret(entry) => {
                // The sender is only dropped during the shutdown.
                if entry.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        }
    }

    fn read_first_line(&self) -> io::Result<String> {
        let text = match self {
            Self::File(file) => io::read_to_string(File::open(file)?.take(FILE_BYTES_MAX))?,
            Self::Secret(entry) => entry.borrow().to_string(),
        };
        Ok(text.lines().next().unwrap_or_default().trim().to_owned())
    }
}

impl fmt::Display for TokenSource {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(file) => file.display().fmt(formatter),
            Self::Secret(_) => formatter.write_str("Secret"),
        }
    }
}

/// The first line of its source, cached. Without one, no client has the role.
pub struct RoleToken {
    /// Name of the role, for log lines.
    role: &'static str,
    source: TokenSource,
    /// The current token; empty if there is none.
    token: ArcSwap<String>,
    changes: watch::Sender<()>,
}

impl RoleToken {
    pub(crate) fn in_file(role: &'static str, file: PathBuf) -> Self {
        Self::new(role, TokenSource::File(file))
    }

    fn new(role: &'static str, source: TokenSource) -> Self {
        let token = Self {
            role,
            source,
            token: ArcSwap::default(),
            changes: watch::Sender::new(()),
        };
        token.refresh();
        token
    }

    /// Reloads the token until `end`, so that a changed Secret applies without a restart.
    pub async fn follow(self: Arc<Self>, mut end: drain::Watch) {
        let mut source = self.source.clone();
        loop {
            tokio::select! {
                biased;
                () = end.signaled() => return,
                () = source.changed() => {}
            }

            // A disk that hangs must not delay the shutdown.
            let token = Arc::clone(&self);
            let refresh = tokio::task::spawn_blocking(move || token.refresh());
            tokio::select! {
                () = end.signaled() => return,
                joined = refresh => workers::unless_panicked(joined),
            };
        }
    }

    /// Reloads the token. A changed token ends the responses that the old one authorized. Blocks.
    fn refresh(&self) {
        // An unreadable file yields the empty token. Like any short token, it matches no request.
        let first_line = self.source.read_first_line();
        let new_token = first_line.as_deref().unwrap_or_default();
        if **self.token.load() == new_token {
            return;
        }

        let role = self.role;
        let source = &self.source;
        match &first_line {
            Err(error) => tracing::warn!(
                %error,
                %source,
                "failed to read the {role} token; no request is authorized by it"
            ),
            Ok(token) if token.len() < CHARACTERS_MIN => tracing::warn!(
                %source,
                "ignoring the {role} token: it needs {CHARACTERS_MIN} characters"
            ),
            Ok(_) => tracing::info!(%source, "loaded a new {role} token"),
        }

        self.token.store(Arc::new(new_token.to_owned()));
        self.changes.send_replace(());
    }

    /// The token, if it is valid.
    pub(crate) fn current(&self) -> Option<Arc<String>> {
        Some(self.token.load_full()).filter(|token| token.len() >= CHARACTERS_MIN)
    }

    /// Checks `Authorization: Bearer …`.
    fn authorizes(&self, headers: &HeaderMap) -> bool {
        bearer(headers).is_some_and(|sent| matches(&self.token.load(), sent.as_bytes()))
    }
}

/// Writes a random token into the file, unless it exists. Only this user can read it.
///
/// # Errors
///
/// Fails if the file cannot be written.
pub fn create_token_file(file: &Path) -> io::Result<()> {
    let mut random = [0; RANDOM_BYTES];
    SysRng.try_fill_bytes(&mut random)?;
    let token = slimfaas_model::codec::hex(&random);

    let opened = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(file);
    match opened {
        Ok(mut created) => writeln!(created, "{token}"),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(error),
    }
}

fn bearer(headers: &HeaderMap) -> Option<&str> {
    let authorization = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let (scheme, token) = authorization.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

fn matches(token: &str, sent: &[u8]) -> bool {
    token.len() >= CHARACTERS_MIN && bool::from(token.as_bytes().ct_eq(sent))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOKEN: &str = "0123456789abcdef0123456789abcdef";

    #[test]
    fn only_the_whole_token_matches() {
        let other = format!("{}X", &TOKEN[..31]);
        for (token, sent, expected) in [
            (TOKEN, TOKEN, true),
            (TOKEN, &other, false),
            (TOKEN, &TOKEN[..31], false),
            (TOKEN, "", false),
            (&TOKEN[..31], &TOKEN[..31], false),
            ("", "", false),
        ] {
            assert_eq!(
                matches(token, sent.as_bytes()),
                expected,
                "{token:?} {sent:?}"
            );
        }
    }

    fn authorizes(token: &RoleToken, authorization: &str) -> bool {
        let mut headers = HeaderMap::new();
        headers.insert(header::AUTHORIZATION, authorization.parse().unwrap());
        token.authorizes(&headers)
    }

    #[test]
    fn accepts_the_bearer_token_and_reloads_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("token");
        let token = RoleToken::in_file("administrator", file.clone());
        let valid = format!("Bearer {TOKEN}");
        assert!(!authorizes(&token, &valid), "there is no file yet");

        std::fs::write(&file, format!("{TOKEN}\n")).unwrap();
        assert!(!authorizes(&token, &valid), "requests do not read the file");

        token.refresh();
        assert!(authorizes(&token, &valid));
        assert!(authorizes(&token, &format!("bearer  {TOKEN}")));
        assert!(!authorizes(&token, &format!("Basic {TOKEN}")));
        assert!(!authorizes(&token, TOKEN));
        assert!(!authorizes(&token, "Bearer"));
        assert!(!token.authorizes(&HeaderMap::new()));

        std::fs::write(&file, "").unwrap();
        token.refresh();
        assert!(!authorizes(&token, &valid));
        assert!(!authorizes(&token, "Bearer "));
    }

    #[test]
    fn creates_a_valid_token_once() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("token");

        create_token_file(&file).unwrap();
        let token = RoleToken::in_file("administrator", file.clone());
        let created = token.current().unwrap();
        assert_eq!(created.len(), 2 * RANDOM_BYTES);

        create_token_file(&file).unwrap();
        token.refresh();
        assert_eq!(token.current(), Some(created), "an existing file is kept");
    }
}
