//! Serves the Unix socket through which `slimfaas store` administers a gateway's store. The
//! protocol is in [`slimfaas_store::admin_socket`].
//!
//! Only the gateway's user and root are served: they can read and delete the files anyway, so no
//! token is needed.

mod status;

use std::io::{self, BufReader};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use slimfaas_store::admin_socket::{
    self, AdminOperation, AdminReply, AdminRequest, SOCKET_FILE, receive, send,
};
use slimfaas_store::state::inventory::Inventory;
use slimfaas_store::{AdminError, StoreAdmin};
use tokio::sync::Semaphore;

pub use self::status::store_status;

/// Time without progress after which a transfer is aborted, as it excludes other operations.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of connections that are served at once. Each takes a thread.
const CONNECTIONS_MAX: usize = 4;

/// Delay before the socket is created again, for example on a disk that was full.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Serves the socket until it is aborted.
pub fn run(admin: StoreAdmin) -> BoxFuture<'static, ()> {
    Box::pin(listen_with_retries(admin))
}

async fn listen_with_retries(admin: StoreAdmin) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let mut has_warned = false;

    loop {
        if let Err(error) = listen(&admin, &permits).await
            && !has_warned
        {
            has_warned = true;
            tracing::warn!(
                %error,
                "failed to listen on {SOCKET_FILE} for `slimfaas store`; will retry"
            );
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Binds the admin socket, and serves each connection on a blocking thread that holds a permit.
async fn listen(admin: &StoreAdmin, permits: &Arc<Semaphore>) -> io::Result<()> {
    let listener = admin
        .spawn(|admin| admin_socket::listen(&admin.volume().dir))
        .await??;
    let listener = tokio::net::UnixListener::from_std(listener)?;

    loop {
        let permit = Arc::clone(permits)
            .acquire_owned()
            .await
            .expect("the semaphore is never closed");
        let (stream, _) = listener.accept().await?;

        // Another user may have connected before `bind` restricted the socket's permissions.
        if !is_root_or_current_user(stream.peer_cred()?.uid()) {
            continue;
        }

        let stream = stream.into_std()?;
        admin.spawn(move |admin| {
            let _permit = permit;
            serve_connection(admin, &stream);
        });
    }
}

fn is_root_or_current_user(uid: u32) -> bool {
    uid == 0 || uid == rustix::process::geteuid().as_raw()
}

/// Executes the request of an authorized connection. Blocks.
pub fn serve_connection(admin: &StoreAdmin, stream: &UnixStream) {
    if let Err(error) = execute(admin, stream) {
        tracing::debug!(%error, "lost the connection of `slimfaas store`");
    }
}

fn execute(admin: &StoreAdmin, stream: &UnixStream) -> io::Result<()> {
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(IDLE_TIMEOUT))?;
    stream.set_write_timeout(Some(IDLE_TIMEOUT))?;

    let mut input = BufReader::new(stream);
    let AdminRequest { operation, force } = receive(&mut input)?;

    match operation {
        AdminOperation::Status => {
            send(stream, &AdminReply::Ok(()))?;
            send(stream, &store_status(&admin.status()))
        }
        AdminOperation::Backup => send_backup(admin, stream),
        AdminOperation::Restore => send_discarded(stream, admin.restore(input, force)),
        AdminOperation::Recover => send_reply(stream, admin.recover(force)),
        AdminOperation::Reset => send_discarded(stream, admin.reset(force)),
    }
}

fn send_backup(admin: &StoreAdmin, stream: &UnixStream) -> io::Result<()> {
    match admin.backup() {
        Ok(backup) => {
            send(stream, &AdminReply::Ok(()))?;
            backup.write_to(stream);
            Ok(())
        }
        Err(error) => send_reply(stream, Err(error)),
    }
}

fn send_discarded(stream: &UnixStream, outcome: Result<Inventory, AdminError>) -> io::Result<()> {
    let discarded = match outcome {
        Ok(discarded) if discarded.is_empty() => None,
        Ok(discarded) => Some(discarded.to_string()),
        Err(error) => return send_reply(stream, Err(error)),
    };

    send(stream, &AdminReply::Ok(()))?;
    send(stream, &discarded)
}

fn send_reply(stream: &UnixStream, outcome: Result<(), impl ToString>) -> io::Result<()> {
    let reply: AdminReply = outcome.map_err(|error| error.to_string());
    send(stream, &reply)
}
