//! TLS settings of HTTP clients.

use std::io;
use std::path::Path;
use std::sync::Arc;

use hyper_rustls::{ConfigBuilderExt as _, HttpsConnector};
use hyper_util::client::legacy::connect::HttpConnector;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};

/// A connector for the clients of hyper-util and tonic.
pub type Connector = HttpsConnector<HttpConnector>;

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
    #[error("{0} (it must be a PEM file)")]
    File(String),
    /// The system's CA store cannot be loaded.
    #[error(transparent)]
    System(io::Error),
}

/// Builds a connector for `http` and `https` URLs, which offers only HTTP/2 if `is_http2` is set,
/// and only HTTP/1.1 otherwise.
///
/// # Errors
///
/// Fails if the root certificates cannot be loaded.
pub fn connector(roots: TrustRoots<'_>, is_http2: bool) -> Result<Connector, TrustRootsError> {
    let mut connector = HttpConnector::new();
    connector.enforce_http(false);
    connector.set_nodelay(true);
    Ok((connector, tls(roots, is_http2)?).into())
}

pub(super) fn tls(roots: TrustRoots<'_>, is_http2: bool) -> Result<ClientConfig, TrustRootsError> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let algorithms = provider.signature_verification_algorithms;
    let builder =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.expect("the provider has the default versions");
    let builder = match roots {
        TrustRoots::System => builder
            .with_native_roots()
            .map_err(TrustRootsError::System)?,
        TrustRoots::File(file) => builder
            .with_root_certificates(read(file).map_err(|reason| {
                TrustRootsError::File(format!("{}: {reason}", file.display()))
            })?),
        TrustRoots::None => builder.with_root_certificates(RootCertStore::empty()),
        TrustRoots::Any => builder
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AnyCertificate(algorithms))),
    };
    let mut config = builder.with_no_client_auth();
    config.alpn_protocols = vec![if is_http2 {
        b"h2".to_vec()
    } else {
        b"http/1.1".to_vec()
    }];
    Ok(config)
}

fn read(file: &Path) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_file_iter(file).map_err(|error| error.to_string())? {
        roots
            .add(certificate.map_err(|error| error.to_string())?)
            .map_err(|error| error.to_string())?;
    }
    if roots.is_empty() {
        Err("no certificates found".to_owned())
    } else {
        Ok(roots)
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
