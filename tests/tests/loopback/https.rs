//! Functions and event targets with `https://` URLs, and the compose demo of SlimFaas (.NET), which
//! has one.

use std::io::{self, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use serde_json::json;
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::eventually;
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;

use super::backend::{Backend, keep, ok};
use super::client::{self, Connection};
use super::gateway::{Fixed, start_example};

/// TLS servers with a self-signed certificate for `localhost`.
struct TlsServers {
    acceptor: TlsAcceptor,
    scratch: Scratch,
}

impl TlsServers {
    fn new() -> Result<Self> {
        Self::with(&CertificateParams::new(["localhost".to_owned()])?)
    }

    fn with(parameters: &CertificateParams) -> Result<Self> {
        let key = KeyPair::generate()?;
        let certificate = parameters.self_signed(&key)?;
        let scratch = Scratch::new("https")?;
        std::fs::write(scratch.path().join("ca.pem"), certificate.pem())?;
        let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
        let mut config = ServerConfig::builder_with_provider(Arc::new(
            slimfaas_platform::net::https::crypto_provider(),
        ))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], key)?;
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(Self {
            acceptor: TlsAcceptor::from(Arc::new(config)),
            scratch,
        })
    }

    /// Terminates TLS for `backend` until the process ends, and returns the URL.
    fn url_of(&self, backend: SocketAddr) -> Result<String> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let acceptor = self.acceptor.clone();
        let url = format!("https://localhost:{}", listener.local_addr()?.port());
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let acceptor = acceptor.clone();
                std::thread::spawn(move || relay(&acceptor, stream, backend));
            }
        });
        Ok(url)
    }

    /// Returns a gateway that trusts the certificate, and uses its default store.
    fn gateway(&self) -> Fixed<'static> {
        let dir = self.scratch.path();
        let gateway = Fixed::new().set("SSL_CERT_FILE", dir.join("ca.pem").display());
        gateway
            .set("TMPDIR", dir.display())
            .set("SlimFaas__Store__Directory", "")
    }
}

/// Relays one connection, if its client has named the server.
fn relay(
    acceptor: &TlsAcceptor,
    stream: std::net::TcpStream,
    backend: SocketAddr,
) -> io::Result<()> {
    stream.set_nonblocking(true)?;
    tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()?
        .block_on(async {
            let mut stream = acceptor.accept(TcpStream::from_std(stream)?).await?;
            if stream.get_ref().1.server_name() == Some("localhost") {
                tokio::io::copy_bidirectional(&mut stream, &mut TcpStream::connect(backend).await?)
                    .await?;
            }
            Ok(())
        })
}

#[test]
fn streams_bodies_and_fetches_api_documents_over_both_http_versions() -> Result<()> {
    // More than the buffers of the sockets hold.
    const BYTES: usize = 8 << 20;
    let tls = TlsServers::new()?;
    let (example, _scratch) = start_example("secure")?;
    let url = tls.url_of(example.address)?;
    let http2 = json!({"SlimFaas/AppProtocol": "h2c"});
    let gateway = tls
        .gateway()
        .function("one", &url, &json!({}))
        .function("two", &url, &http2)
        .start_ready()?;
    for name in ["one", "two"] {
        let uploaded = client::post(
            gateway.address,
            &format!("/function/{name}/upload"),
            &vec![7; BYTES],
        )?;
        assert!(
            uploaded.text().contains(&BYTES.to_string()),
            "{name}: {}\n{}",
            uploaded.text(),
            gateway.log()
        );
        assert_eq!(
            gateway
                .get(format!("/function/{name}/download?bytes={BYTES}"))?
                .body
                .len(),
            BYTES,
            "{name}"
        );
        eventually("the API document", Duration::from_secs(90), || {
            Ok(gateway
                .get("/openapi.json")?
                .text()
                .contains(&format!("/function/{name}/"))
                .then_some(()))
        })?;
    }
    Ok(())
}

#[test]
fn relays_upgraded_connections() -> Result<()> {
    let tls = TlsServers::new()?;
    let echo = Backend::raw(|mut stream, _head| {
        let head = b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n";
        stream
            .write_all(head)
            .and_then(|()| io::copy(&mut &stream, &mut &stream))
            .ok();
    })?;
    let gateway = tls
        .gateway()
        .function("f", tls.url_of(echo.address)?, &json!({}))
        .start()?;
    let mut connection = Connection::open(gateway.address)?;
    connection.send(
        "GET /function/f/ HTTP/1.1\r\nHost: h\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n",
    )?;
    assert_eq!(client::status_of(&connection.head()?)?, 101);
    connection.send("ping")?;
    assert_eq!(connection.bytes(4)?, b"ping");
    Ok(())
}

#[test]
fn rejects_unverified_certificates_unless_they_are_allowed() -> Result<()> {
    let tls = TlsServers::new()?;
    let untrusted = TlsServers::new()?;
    let backend = Backend::start(|_| ok("x"))?;
    let misnamed = tls
        .url_of(backend.address)?
        .replace("localhost", "127.0.0.1");
    let unknown = untrusted.url_of(backend.address)?;
    let builder = || {
        tls.gateway()
            .function("misnamed", &misnamed, &json!({}))
            .function("f", &unknown, &json!({}))
    };
    let gateway = builder().start()?;
    for (name, logged) in [
        ("f", "invalid peer certificate"),
        ("misnamed", "not valid for name"),
    ] {
        assert_eq!(
            gateway.get(format!("/function/{name}/"))?.status,
            503,
            "{name}"
        );
        gateway.wait_for_log(logged)?;
    }
    assert_eq!(backend.accepted(), 0);
    let lenient = builder().set("SLIMFAAS_ALLOW_UNSECURE_SSL", true).start()?;
    assert_eq!(
        lenient.get("/function/f/")?.status,
        200,
        "{}",
        lenient.log()
    );
    Ok(())
}

/// `openssl req -x509` marks its certificates as CAs.
#[test]
fn a_trusted_ca_certificate_may_be_that_of_the_server() -> Result<()> {
    let backend = Backend::start(|_| ok("x"))?;
    let mut parameters = CertificateParams::new(["localhost".to_owned()])?;
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let valid = TlsServers::with(&parameters)?;
    let untrusted = TlsServers::with(&parameters)?;
    parameters.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let expired = TlsServers::with(&parameters)?;

    for (trusted, server, host, expected) in [
        (&valid, &valid, "localhost", None),
        (&valid, &valid, "127.0.0.1", Some("not valid for name")),
        (&valid, &untrusted, "localhost", Some("CaUsedAsEndEntity")),
        (&expired, &expired, "localhost", Some("expired")),
    ] {
        let url = server.url_of(backend.address)?.replace("localhost", host);
        let gateway = trusted.gateway().function("f", &url, &json!({})).start()?;

        let status = gateway.get("/function/f/")?.status;
        match expected {
            None => assert_eq!(status, 200, "{}", gateway.log()),
            Some(failure) => {
                assert_eq!(status, 503, "{failure}");
                gateway.wait_for_log(failure)?;
            }
        }
    }
    Ok(())
}

/// Sets the variables of the demo, with addresses of this machine.
#[test]
fn the_compose_demo_serves_calls_queued_requests_and_events() -> Result<()> {
    const FUNCTIONS: &str = r#"{"Functions":[{"Name":"fibonacci","NumberParallelRequest":1}],"Slimfaas":[{"Name":"slimfaas-1"}]}"#;
    let tls = TlsServers::new()?;
    let function = Backend::start(|_| ok("x"))?;
    let subscriber = Backend::start(|request| match (request.target(), request.header("host")) {
        ("/old", Some(host)) => keep(&format!(
            "HTTP/1.1 307 Moved\r\nLocation: https://{host}/new\r\nContent-Length: 0\r\n\r\n"
        )),
        _ => ok("x"),
    })?;
    let url = format!("http://{}/{{function_name}}", function.address);
    let mut gateway = tls
        .gateway()
        .set("BASE_FUNCTION_URL", &url)
        .set("BASE_FUNCTION_POD_URL", &url)
        .set("MOCK_KUBERNETES_FUNCTIONS", FUNCTIONS)
        .set("BASE_SLIMDATA_URL", "http://localhost:3262/")
        .set("HOSTNAME", "slimfaas-1")
        .set("SLIMDATA_CONFIGURATION", r#"{"coldStart":"true"}"#)
        .set(
            "SLIMFAAS_SUBSCRIBE_EVENTS",
            format!("reload=>{}", tls.url_of(subscriber.address)?),
        )
        .start_ready()?;
    gateway.wait_for_log("temporary directory")?;
    // A restarted container finds its directory again.
    gateway.restart()?;
    assert_eq!(gateway.get("/function/fibonacci/now")?.status, 200);
    assert_eq!(
        client::post(gateway.address, "/async-function/fibonacci/later", b"x")?.status,
        202
    );
    assert_eq!(
        function.wait_for_requests(2)?[1].target(),
        "/fibonacci/later"
    );
    assert_eq!(
        client::post(gateway.address, "/publish-event/reload/old", b"x")?.status,
        204
    );
    assert_eq!(subscriber.wait_for_requests(2)?[1].target(), "/new");
    Ok(())
}

#[test]
fn serves_calls_if_the_default_store_cannot_be_created() -> Result<()> {
    let backend = Backend::start(|_| ok("x"))?;
    let gateway = Fixed::at(backend.address)
        .set("SlimFaas__Store__Directory", "")
        .set("TMPDIR", "/proc")
        .start()?;
    gateway.wait_for_log("failed to create the store")?;
    assert_eq!(gateway.get("/function/f/")?.status, 200);
    Ok(())
}
