//! TLS settings of HTTP clients.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::connect::HttpConnector;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
};
use slimfaas_model::spec::UpstreamProtocol;

/// A connector for the clients of hyper-util and tonic.
pub type Connector = HttpsConnector<HttpConnector>;

/// Returns the cryptography of all TLS connections, which is ring's. It has no post-quantum key
/// exchange.
#[expect(deprecated, reason = "`deny.toml` says why ring is the only provider")]
pub fn crypto_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// The root certificates that a client trusts.
#[derive(Clone, Copy, Debug)]
pub enum TrustRoots<'a> {
    /// Trusts the system's CA store.
    System,
    /// Trusts the CAs in this PEM file.
    File(&'a Path),
    /// Trusts no CA, for clients that only use cleartext HTTP.
    None,
    /// Accepts every certificate, so the server is not authenticated.
    Any,
}

/// A failure to load root certificates.
#[derive(Debug, thiserror::Error)]
pub enum TrustRootsError {
    /// The CA file is unreadable, malformed or empty.
    #[error("{0}: {1} (it must be a PEM file)")]
    File(PathBuf, Box<CaFileError>),
    /// The system's CA store cannot be loaded.
    #[error(transparent)]
    System(io::Error),
}

/// The reason why a file with certificates cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CaFileError {
    /// The file is unreadable, or not in PEM format.
    #[error(transparent)]
    Pem(#[from] pem::Error),
    /// A certificate is malformed.
    #[error(transparent)]
    Certificate(#[from] rustls::Error),
    /// The file has no certificate.
    #[error("no certificates found")]
    Empty,
}

/// Builds a connector for `http` and `https` URLs, which offers only the HTTP version of
/// `protocol`. It presents `identity` to servers that ask for a client certificate.
///
/// # Errors
///
/// Fails if the root certificates cannot be loaded.
pub fn connector(
    roots: TrustRoots<'_>,
    protocol: UpstreamProtocol,
    identity: Option<ClientIdentity>,
) -> Result<Connector, TrustRootsError> {
    let mut config = tls_config(roots, protocol)?;
    if let Some(ClientIdentity(key)) = identity {
        config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(key));
    }

    let mut connector = HttpConnector::new();
    connector.enforce_http(false);
    connector.set_nodelay(true);
    Ok((connector, config).into())
}

/// A client certificate with its private key.
#[derive(Clone)]
pub struct ClientIdentity(CertifiedKey);

impl ClientIdentity {
    /// Reads a certificate chain and its key from PEM files.
    ///
    /// # Errors
    ///
    /// Fails if a file is unusable, or if the key is not that of the certificate.
    pub fn read(certificate: &Path, key: &Path) -> Result<Self, CaFileError> {
        let chain = CertificateDer::pem_file_iter(certificate)?.collect::<Result<_, _>>()?;
        let key = PrivateKeyDer::from_pem_file(key)?;
        let provider = crypto_provider();
        Ok(Self(CertifiedKey::from_der(chain, key, &provider)?))
    }
}

/// Builds a client configuration that trusts `roots`, and offers only `protocol` in ALPN.
pub(super) fn tls_config(
    roots: TrustRoots<'_>,
    protocol: UpstreamProtocol,
) -> Result<ClientConfig, TrustRootsError> {
    let provider = Arc::new(crypto_provider());
    let algorithms = provider.signature_verification_algorithms;
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .expect("the provider has the default versions");

    let builder = match roots {
        TrustRoots::System => builder
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(SystemRoots::load(provider)?)),
        TrustRoots::File(file) => {
            let store = read_ca_file(file)
                .map_err(|error| TrustRootsError::File(file.to_owned(), Box::new(error)))?;
            builder.with_root_certificates(store)
        }
        TrustRoots::None => builder.with_root_certificates(RootCertStore::empty()),
        TrustRoots::Any => builder
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AnyCertificate(algorithms))),
    };

    let alpn = match protocol {
        UpstreamProtocol::Http1 => "http/1.1",
        UpstreamProtocol::H2c => "h2",
    };
    let mut config = builder.with_no_client_auth();
    config.alpn_protocols = vec![alpn.into()];
    Ok(config)
}

fn read_ca_file(file: &Path) -> Result<RootCertStore, CaFileError> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_file_iter(file)? {
        roots.add(certificate?)?;
    }

    if roots.is_empty() {
        return Err(CaFileError::Empty);
    }
    Ok(roots)
}

/// The verifier of [`TrustRoots::System`]. Like OpenSSL, it also accepts a server whose certificate
/// is itself a trusted CA, as `openssl req -x509` creates it.
#[derive(Debug)]
struct SystemRoots {
    certificates: Vec<CertificateDer<'static>>,
    standard: Arc<WebPkiServerVerifier>,
}

impl SystemRoots {
    fn load(provider: Arc<CryptoProvider>) -> Result<Self, TrustRootsError> {
        let loaded = rustls_native_certs::load_native_certs();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(loaded.certs.iter().cloned());

        let builder = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider);
        let standard = builder.build().map_err(|error| {
            let message = format!("{error} (errors: {:?})", loaded.errors);
            TrustRootsError::System(io::Error::other(message))
        })?;
        Ok(Self {
            certificates: loaded.certs,
            standard,
        })
    }
}

impl ServerCertVerifier for SystemRoots {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let result =
            self.standard
                .verify_server_cert(certificate, intermediates, name, ocsp_response, now);

        // webpki checks the dates before it reports this error, and the name afterwards.
        if let Err(rustls::Error::InvalidCertificate(CertificateError::Other(error))) = &result
            && matches!(
                error.0.downcast_ref(),
                Some(webpki::Error::CaUsedAsEndEntity)
            )
            && self.certificates.contains(certificate)
        {
            verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
            return Ok(ServerCertVerified::assertion());
        }
        result
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.standard
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.standard
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.standard.supported_verify_schemes()
    }
}

/// The verifier of [`TrustRoots::Any`]. It only checks that the server has the key of its
/// certificate.
#[derive(Debug)]
struct AnyCertificate(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _certificate: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}
