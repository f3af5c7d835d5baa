//! Sends requests to the API server over few HTTP/2 connections, and detects dead ones by pings.
//!
//! kube's own transport speaks HTTP/1.1, where each watch needs a connection, and a connection that
//! died silently looks like a watch without changes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, Uri};
use http_body_util::BodyExt;
use http_body_util::combinators::BoxBody;
use hyper_rustls::{FixedServerNameResolver, HttpsConnector};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use kube::Config;
use kube::client::{Body, ConfigExt};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tower::BoxError;

/// Maximum number of streams on one connection. kube-apiserver allows 100 by default, and hyper
/// would let further requests wait for a watch to end.
const STREAMS_MAX: u32 = 96;
/// Maximum number of connections. One carries all watches; the others are for log streams, and for
/// the lists of many namespaces that join at once. Tests reach it sooner.
const CONNECTIONS_MAX: usize = if cfg!(test) { 4 } else { 180 };
/// Flow-control window of a stream, in bytes. A connection's window is the sum for all its streams,
/// so that a log with a slow reader never stalls a watch.
const STREAM_WINDOW: u32 = 128 * 1024;
/// Silence after which a connection is pinged, and the time for the answer.
const PING_INTERVAL: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

type Connector = HttpsConnector<HttpConnector>;
type HttpClient = hyper_util::client::legacy::Client<Connector, Body>;

/// The body of a response, which occupies a stream until it is dropped.
pub(super) type StreamBody = BoxBody<Bytes, hyper::Error>;

/// All streams that a request may use are open.
#[derive(Debug, thiserror::Error)]
#[error("the limit of {CONNECTIONS_MAX} connections to the API server is reached")]
struct ConnectionLimitReached;

/// A pool of connections that grows with the number of open streams.
pub struct ApiTransport {
    connector: Connector,
    channels: Mutex<Vec<ApiChannel>>,
}

/// One HTTP/2 connection, which hyper replaces when it fails. Behind a proxy without HTTP/2, each
/// stream is a connection.
struct ApiChannel {
    client: HttpClient,
    streams: Arc<Semaphore>,
}

impl ApiTransport {
    pub(super) fn new(config: &Config) -> Result<Self, BoxError> {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        // HTTP/1.1 has no pings.
        tcp.set_keepalive(Some(PING_INTERVAL));
        tcp.set_keepalive_interval(Some(PING_INTERVAL));

        let mut tls = config.rustls_client_config()?;
        tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];

        let connector = match &config.tls_server_name {
            Some(name) => {
                let resolver = FixedServerNameResolver::new(name.clone().try_into()?);
                HttpsConnector::new(tcp, tls, false, Arc::new(resolver))
            }
            None => HttpsConnector::from((tcp, tls)),
        };
        Ok(Self {
            connector,
            channels: Mutex::default(),
        })
    }

    pub(super) async fn send(
        self: Arc<Self>,
        request: Request<Body>,
    ) -> Result<Response<StreamBody>, BoxError> {
        let (client, stream) = self.open_stream(connections_for(request.uri()))?;
        let response = client.request(request).await?;

        Ok(response.map(|body| {
            let holding_stream = body.map_frame(move |frame| {
                let _held_by_the_closure = &stream;
                frame
            });
            holding_stream.boxed()
        }))
    }

    /// Reserves a stream on the first channel that has room, among the first `usable` ones.
    fn open_stream(
        &self,
        usable: usize,
    ) -> Result<(HttpClient, OwnedSemaphorePermit), ConnectionLimitReached> {
        let mut channels = self.channels.lock();
        for position in 0..usable {
            if position == channels.len() {
                channels.push(ApiChannel::new(self.connector.clone()));
            }

            let channel = &channels[position];
            if let Ok(stream) = Arc::clone(&channel.streams).try_acquire_owned() {
                return Ok((channel.client.clone(), stream));
            }
        }
        Err(ConnectionLimitReached)
    }

    /// Returns the number of connections in the pool.
    pub fn connections(&self) -> usize {
        self.channels.lock().len()
    }

    /// Returns the number of open streams on all connections.
    pub fn streams(&self) -> usize {
        let channels = self.channels.lock();
        let free: usize = channels
            .iter()
            .map(|channel| channel.streams.available_permits())
            .sum();
        channels.len() * STREAMS_MAX as usize - free
    }
}

impl ApiChannel {
    fn new(connector: Connector) -> Self {
        let client = hyper_util::client::legacy::Client::builder(TokioExecutor::new())
            .timer(TokioTimer::new())
            // To the pool, a connection that only carries watches looks idle.
            .pool_idle_timeout(None)
            .http2_initial_stream_window_size(STREAM_WINDOW)
            .http2_initial_connection_window_size(STREAM_WINDOW * STREAMS_MAX)
            .http2_keep_alive_interval(PING_INTERVAL)
            .http2_keep_alive_timeout(PING_INTERVAL)
            .http2_keep_alive_while_idle(true)
            .build(connector);

        Self {
            client,
            streams: Arc::new(Semaphore::new(STREAMS_MAX as usize)),
        }
    }
}

/// Returns the number of connections that a request may use. Streams without an end leave one to
/// the other requests, so that they never keep a function from waking.
fn connections_for(target: &Uri) -> usize {
    let mut parameters = target.query().unwrap_or_default().split('&');
    if parameters.any(|parameter| matches!(parameter, "watch=true" | "follow=true")) {
        CONNECTIONS_MAX - 1
    } else {
        CONNECTIONS_MAX
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use hyper::body::Frame;
    use hyper_util::rt::TokioIo;
    use tokio::net::{TcpListener, TcpStream};
    use tokio::sync::watch;
    use tokio::task::JoinSet;
    use tokio_rustls::TlsAcceptor;
    use tokio_rustls::rustls::ServerConfig;
    use tokio_rustls::rustls::pki_types::PrivateKeyDer;

    use super::*;

    /// An HTTP/2 server whose responses never end, like watches without changes.
    struct WatchServer {
        transport: Arc<ApiTransport>,
        url: String,
        connections: Arc<AtomicUsize>,
        /// Makes all connections silent, without closing them.
        silence: watch::Sender<bool>,
        _tasks: JoinSet<()>,
    }

    impl WatchServer {
        async fn start() -> Self {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = format!("https://{}/", listener.local_addr().unwrap());
            let connections = Arc::new(AtomicUsize::new(0));
            let (silence, is_silent) = watch::channel(false);

            let accepted = Arc::clone(&connections);
            let tls = acceptor();
            let mut tasks = JoinSet::new();
            tasks.spawn(async move {
                let mut servers = JoinSet::new();
                while let Ok((socket, _)) = listener.accept().await {
                    accepted.fetch_add(1, Ordering::Relaxed);
                    servers.spawn(serve(tls.clone(), socket, is_silent.clone()));
                }
            });

            let mut config = Config::new(url.parse().unwrap());
            config.accept_invalid_certs = true;
            config.root_cert = Some(Vec::new());
            Self {
                transport: Arc::new(ApiTransport::new(&config).unwrap()),
                url,
                connections,
                silence,
                _tasks: tasks,
            }
        }

        async fn watch(&self) -> StreamBody {
            self.get("?watch=true").await.unwrap()
        }

        async fn get(&self, query: &str) -> Result<StreamBody, BoxError> {
            let request = Request::get(format!("{}{query}", self.url)).body(Body::empty())?;
            let response = Arc::clone(&self.transport).send(request).await?;
            Ok(response.into_body())
        }
    }

    fn acceptor() -> TlsAcceptor {
        let identity = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let key = PrivateKeyDer::try_from(identity.signing_key.serialize_der()).unwrap();
        let provider = slimfaas_platform::net::https::crypto_provider();
        let mut config = ServerConfig::builder_with_provider(Arc::new(provider))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![identity.cert.der().clone()], key)
            .unwrap();

        config.alpn_protocols = vec![b"h2".to_vec()];
        TlsAcceptor::from(Arc::new(config))
    }

    async fn serve(tls: TlsAcceptor, socket: TcpStream, mut is_silent: watch::Receiver<bool>) {
        let service = hyper::service::service_fn(|_request| async {
            let frames = futures::stream::pending::<Result<Frame<Bytes>, !>>();
            Ok::<_, !>(Response::new(http_body_util::StreamBody::new(frames)))
        });
        let socket = TokioIo::new(tls.accept(socket).await.unwrap());
        let mut connection = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
            .max_concurrent_streams(100)
            .serve_connection(socket, service);

        tokio::select! {
            _ = &mut connection => return,
            _ = is_silent.changed() => {}
        }
        std::future::pending::<()>().await;
    }

    #[tokio::test]
    async fn watches_share_connections_and_ended_ones_leave_room() {
        let server = WatchServer::start().await;

        for _round in 0..2 {
            let mut watches = Vec::new();
            for _ in 0..250 {
                watches.push(server.watch().await);
            }
            assert_eq!(server.connections.load(Ordering::Relaxed), 3);
        }
    }

    #[tokio::test]
    async fn a_watch_fails_when_its_connection_dies_silently() {
        let server = WatchServer::start().await;
        let mut watch = server.watch().await;

        server.silence.send_replace(true);
        tokio::time::pause();

        let next_frame = tokio::time::timeout(PING_INTERVAL * 3, watch.frame()).await;
        assert!(matches!(next_frame, Ok(Some(Err(_)))), "{next_frame:?}");
    }

    #[tokio::test]
    async fn watches_at_the_limit_fail_and_leave_a_connection_to_other_requests() {
        let server = WatchServer::start().await;
        let mut watches = Vec::new();
        for _ in 0..(CONNECTIONS_MAX - 1) * STREAMS_MAX as usize {
            watches.push(server.watch().await);
        }

        let error = server.get("?watch=true").await.unwrap_err();
        assert!(error.is::<ConnectionLimitReached>(), "{error}");

        let _patch = server.get("").await.unwrap();
        assert_eq!(server.transport.connections(), CONNECTIONS_MAX);
        assert_eq!(server.transport.streams(), watches.len() + 1);
    }
}
