//! HTTP clients for servers that may need TLS.

use std::io;
use std::path::Path;
use std::sync::Arc;

use hyper::body::Body;
use hyper_rustls::{ConfigBuilderExt as _, HttpsConnector};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::{Builder, Client};
use hyper_util::rt::TokioExecutor;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, RootCertStore};

pub type HttpsClient<B> = Client<HttpsConnector<HttpConnector>, B>;

/// Who must have signed a server's certificate.
#[derive(Clone, Copy, Debug)]
pub enum Authorities<'a> {
    /// One that this machine trusts.
    Known,
    /// One in this PEM file.
    In(&'a Path),
    /// No server with TLS is called.
    None,
}

#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    #[error("{0} (it must be a PEM file)")]
    File(String),
    #[error(transparent)]
    Machine(io::Error),
}

/// A client with one connection for each request at a time. `is_http2`: it speaks nothing else.
pub fn client<B>(authorities: Authorities<'_>, is_http2: bool) -> Result<HttpsClient<B>, AuthorityError>
where
    B: Body + Send,
    B::Data: Send,
{
    let mut connector = HttpConnector::new();
    connector.enforce_http(false);
    let mut tls = tls(authorities)?;
    tls.alpn_protocols = vec![if is_http2 { b"h2".to_vec() } else { b"http/1.1".to_vec() }];
    Ok(Builder::new(TokioExecutor::new()).http2_only(is_http2).build((connector, tls).into()))
}

fn tls(authorities: Authorities<'_>) -> Result<ClientConfig, AuthorityError> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.expect("the provider has the default versions");
    let builder = match authorities {
        Authorities::Known => builder.with_native_roots().map_err(AuthorityError::Machine)?,
        Authorities::In(file) => builder.with_root_certificates(read(file).map_err(AuthorityError::File)?),
        Authorities::None => builder.with_root_certificates(RootCertStore::empty()),
    };
    Ok(builder.with_no_client_auth())
}

fn read(file: &Path) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_file_iter(file).map_err(|error| error.to_string())? {
        roots.add(certificate.map_err(|error| error.to_string())?).map_err(|error| error.to_string())?;
    }
    if roots.is_empty() { Err("it has none".to_owned()) } else { Ok(roots) }
}
