//! Authenticates a connection by TLS 1.3, with the shared key on both sides.
//!
//! Gateways have no identities of their own. Each derives the same Ed25519 key pair from the shared
//! key, and accepts only that raw public key (RFC 7250) from its peer. The initiator names its key in
//! SNI, so that the responder can choose among several during a rotation. A caller that names none
//! of them learns nothing. ALPN negotiates the version of the peer protocol.
//!
//! After the handshake, the initiator sends its name: one byte of length, and the text.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ring::signature::{Ed25519KeyPair, KeyPair as _};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use rustls::crypto::{CryptoProvider, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{
    CertificateDer, PrivatePkcs8KeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{Acceptor, AlwaysResolvesServerRawPublicKeys};
use rustls::sign::CertifiedKey;
use rustls::{
    AlertDescription, CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName,
    PeerIncompatible, ServerConfig, SignatureScheme,
};
use slimfaas_model::codec::hex;
use slimfaas_platform::net::{self, TcpStream};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio_rustls::{LazyConfigAcceptor, TlsConnector};
use tokio_util::io::{InspectReader, InspectWriter};

use crate::key::{Keys, PeerKey};
use crate::limits::{UNREAD_BYTES, UNSENT_BYTES};
use crate::stats::PeerStats;

/// The longest name of a pod.
pub(crate) const NAME_BYTES_MAX: usize = 253;

/// The protocol versions that a gateway speaks, the newest first. They cover the requests and the
/// payloads of all call kinds.
pub(crate) type Versions = &'static [&'static str];

/// The versions of this release.
pub(crate) const VERSIONS: Versions = &["slimfaas-peer/5"];

/// Size of a socket's read buffer in bytes. rustls alone would read 4 KiB with each system call.
const READ_BYTES: usize = 64 << 10;

/// The DER encodings of an Ed25519 seed and of its public key, up to their 32 bytes (RFC 8410).
const PKCS8_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
const SPKI_PREFIX: &[u8] = b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";

#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("handshake timed out")]
    TimedOut,
    #[error("this gateway has no peer key; check SlimFaas__Peer__KeyFile")]
    NoKey,
    #[error("the peer does not accept this gateway's key; check that both have the same key file")]
    KeyRejected,
    #[error("the caller has no accepted key or is not a gateway")]
    Unauthenticated,
    #[error("the peer's reply is not authentic; check that no other process listens on this port")]
    NotAuthentic,
    #[error("the peer speaks another version of the peer protocol; update the older gateway")]
    Version,
}

impl HandshakeError {
    /// Converts the error of a TLS handshake. `on_rejection` stands for any data that TLS rejects.
    fn of_tls(error: io::Error, on_rejection: Self) -> Self {
        match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(
                rustls::Error::NoApplicationProtocol
                | rustls::Error::AlertReceived(AlertDescription::NoApplicationProtocol),
            ) => Self::Version,
            Some(_) => on_rejection,
            None => Self::Io(error),
        }
    }
}

pub(crate) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// An authenticated connection. Writers must flush it.
pub(crate) type PeerStream = Box<dyn Duplex>;

pub(crate) struct AuthenticatedPeer {
    pub(crate) stream: PeerStream,
    pub(crate) key: PeerKey,
    /// The name that the caller states.
    pub(crate) caller: Arc<str>,
}

/// Performs the initiator's side of the handshake, for the gateway `name`.
pub(crate) async fn initiate(
    socket: TcpStream,
    key: &PeerKey,
    name: &str,
    versions: Versions,
    stats: &Arc<PeerStats>,
) -> Result<PeerStream, HandshakeError> {
    let connector = TlsConnector::from(SharedIdentity::of(key).client_config(versions));
    let key_name = ServerName::try_from(name_of(key)).expect("the name is a DNS name");
    let mut stream = match connector.connect(key_name, metered(socket, stats)).await {
        Ok(stream) => stream,
        // A peer that lacks the key closes the connection without a reply.
        Err(error) if is_close(&error) => return Err(HandshakeError::KeyRejected),
        Err(error) => return Err(HandshakeError::of_tls(error, HandshakeError::NotAuthentic)),
    };

    let length = u8::try_from(name.len()).expect("the name is at most that of a pod");
    stream
        .write_all(&[&[length], name.as_bytes()].concat())
        .await?;
    stream.flush().await?;
    Ok(Box::new(stream))
}

/// Performs the responder's side of the handshake, with any of `keys`.
pub(crate) async fn respond(
    socket: TcpStream,
    keys: &Keys,
    versions: Versions,
    stats: &Arc<PeerStats>,
) -> Result<AuthenticatedPeer, HandshakeError> {
    let rejected = |error| HandshakeError::of_tls(error, HandshakeError::Unauthenticated);

    let acceptor = LazyConfigAcceptor::new(Acceptor::default(), metered(socket, stats));
    let hello = acceptor.await.map_err(rejected)?;
    let key_name = hello.client_hello().server_name().map(str::to_owned);
    let key = keys.all().iter().find(|key| Some(name_of(key)) == key_name);
    let key = key.ok_or(HandshakeError::Unauthenticated)?;

    let config = SharedIdentity::of(key).server_config(versions);
    let mut stream = match hello.into_stream(config).await.map_err(rejected) {
        // The name of the key is no secret, and this side has already spent a signature.
        Err(HandshakeError::Io(_)) => return Err(HandshakeError::Unauthenticated),
        result => result?,
    };

    let mut name = vec![0; usize::from(stream.read_u8().await?)];
    stream.read_exact(&mut name).await?;
    Ok(AuthenticatedPeer {
        stream: Box::new(stream),
        key: key.clone(),
        caller: String::from_utf8_lossy(&name).into(),
    })
}

fn is_close(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
    matches!(
        error.kind(),
        UnexpectedEof | ConnectionReset | ConnectionAborted | BrokenPipe
    )
}

/// Limits a socket's queues, and counts its bytes.
fn metered(socket: TcpStream, stats: &Arc<PeerStats>) -> impl Duplex + 'static {
    // Best effort: without it, pings may wait longer behind transfers.
    let _ = net::limit_queues(&socket, UNSENT_BYTES, UNREAD_BYTES);

    let reader_stats = Arc::clone(stats);
    let socket = InspectReader::new(socket, move |data: &[u8]| {
        let bytes = data.len() as u64;
        reader_stats
            .bytes_received
            .fetch_add(bytes, Ordering::Relaxed);
    });
    let writer_stats = Arc::clone(stats);
    let socket = InspectWriter::new(socket, move |data: &[u8]| {
        let bytes = data.len() as u64;
        writer_stats.bytes_sent.fetch_add(bytes, Ordering::Relaxed);
    });
    BufReader::with_capacity(READ_BYTES, socket)
}

/// Returns a DNS name that identifies a key without revealing it.
fn name_of(key: &PeerKey) -> String {
    let digest = crate::key::digest(b"slimfaas peer key name\n", key.bytes());
    format!("{}.slimfaas.invalid", hex(&digest[..16]))
}

/// The key pair of all gateways that have one shared key. It verifies that a peer has it too.
#[derive(Debug)]
struct SharedIdentity {
    provider: Arc<CryptoProvider>,
    public_key: SubjectPublicKeyInfoDer<'static>,
    key_pair: Arc<CertifiedKey>,
}

impl SharedIdentity {
    fn of(key: &PeerKey) -> Arc<Self> {
        const VALID: &str = "any 32 bytes are the seed of a key";

        let pair = Ed25519KeyPair::from_seed_unchecked(key.bytes()).expect(VALID);
        let public_key = [SPKI_PREFIX, pair.public_key().as_ref()].concat();
        let private_key = PrivatePkcs8KeyDer::from([PKCS8_PREFIX, key.bytes()].concat());

        let provider = net::https::crypto_provider();
        let signer = provider.key_provider.load_private_key(private_key.into());
        let key_pair = CertifiedKey::new(vec![public_key.clone().into()], signer.expect(VALID));
        Arc::new(Self {
            provider: Arc::new(provider),
            public_key: public_key.into(),
            key_pair: Arc::new(key_pair),
        })
    }

    fn client_config(self: Arc<Self>, versions: Versions) -> Arc<ClientConfig> {
        let own_key = AlwaysResolvesClientRawPublicKeys::new(Arc::clone(&self.key_pair));
        let mut config = ClientConfig::builder_with_provider(Arc::clone(&self.provider))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("ring supports TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(self)
            .with_client_cert_resolver(Arc::new(own_key));

        config.alpn_protocols = alpn(versions);
        config.resumption = Resumption::disabled();
        Arc::new(config)
    }

    fn server_config(self: Arc<Self>, versions: Versions) -> Arc<ServerConfig> {
        let own_key = AlwaysResolvesServerRawPublicKeys::new(Arc::clone(&self.key_pair));
        let mut config = ServerConfig::builder_with_provider(Arc::clone(&self.provider))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("ring supports TLS 1.3")
            .with_client_cert_verifier(self)
            .with_cert_resolver(Arc::new(own_key));

        config.alpn_protocols = alpn(versions);
        config.send_tls13_tickets = 0;
        Arc::new(config)
    }

    fn verify_key(&self, presented: &CertificateDer<'_>) -> Result<(), rustls::Error> {
        if **presented != *self.public_key {
            return Err(CertificateError::UnknownIssuer.into());
        }
        Ok(())
    }

    fn verify_signature(
        &self,
        message: &[u8],
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature_with_raw_key(message, &self.public_key, signature, algorithms)
    }
}

fn alpn(versions: Versions) -> Vec<Vec<u8>> {
    versions.iter().map(|version| (*version).into()).collect()
}

/// The methods that rustls's two verifier traits have in common.
macro_rules! verify_signatures_of_the_shared_key {
    () => {
        fn verify_tls12_signature(
            &self,
            _message: &[u8],
            _key: &CertificateDer<'_>,
            _signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            Err(PeerIncompatible::Tls12NotOffered.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            _key: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            self.verify_signature(message, signature)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ED25519]
        }

        fn requires_raw_public_keys(&self) -> bool {
            true
        }
    };
}

impl ServerCertVerifier for SharedIdentity {
    fn verify_server_cert(
        &self,
        key: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.verify_key(key)?;
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures_of_the_shared_key!();
}

impl ClientCertVerifier for SharedIdentity {
    fn verify_client_cert(
        &self,
        key: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.verify_key(key)?;
        Ok(ClientCertVerified::assertion())
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    verify_signatures_of_the_shared_key!();
}

#[cfg(test)]
mod tests {
    use slimfaas_platform::net::TcpListener;

    use super::*;

    async fn socket_pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let initiator = TcpStream::connect(listener.local_addr().unwrap()).await;
        (initiator.unwrap(), listener.accept().await.unwrap().0)
    }

    /// Returns an identity that trusts `victim` and shows its public key, but signs with another.
    fn impostor_of(victim: &PeerKey) -> Arc<SharedIdentity> {
        let known = SharedIdentity::of(victim);
        let own = SharedIdentity::of(Keys::random().current().unwrap());
        let key_pair =
            CertifiedKey::new(known.key_pair.cert.clone(), Arc::clone(&own.key_pair.key));
        Arc::new(SharedIdentity {
            provider: Arc::clone(&known.provider),
            public_key: known.public_key.clone(),
            key_pair: Arc::new(key_pair),
        })
    }

    #[tokio::test]
    async fn a_caller_that_knows_the_name_and_the_public_key_is_rejected() {
        let keys = Keys::random();
        let key = keys.current().unwrap();
        let (initiator, responder) = socket_pair().await;
        let stats = Arc::default();

        let connector = TlsConnector::from(impostor_of(key).client_config(VERSIONS));
        let connecting = connector.connect(name_of(key).try_into().unwrap(), initiator);
        let (_stream, result) =
            tokio::join!(connecting, respond(responder, &keys, VERSIONS, &stats));

        assert!(matches!(result, Err(HandshakeError::Unauthenticated)));
    }

    #[tokio::test]
    async fn a_responder_that_knows_the_public_key_is_rejected() {
        let keys = Keys::random();
        let key = keys.current().unwrap();
        let (initiator, responder) = socket_pair().await;
        let stats = Arc::default();

        let acceptor = tokio_rustls::TlsAcceptor::from(impostor_of(key).server_config(VERSIONS));
        let connecting = initiate(initiator, key, "a", VERSIONS, &stats);
        let (result, _stream) = tokio::join!(connecting, acceptor.accept(responder));

        assert!(matches!(result, Err(HandshakeError::NotAuthentic)));
    }
}
