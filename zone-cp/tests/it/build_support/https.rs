//! A CA outside of the mesh, with HTTPS clients and servers that use it.

use std::{path::PathBuf, sync::Arc};

use axum::Router;
use hyper_util::rt::TokioIo;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::{
    ClientConfig, RootCertStore, ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};
use tempfile::NamedTempFile;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector, client::TlsStream};
use tower::ServiceExt;

pub struct PublicCa {
    issuer: CertifiedIssuer<'static, KeyPair>,
    file: NamedTempFile,
}

impl PublicCa {
    pub fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "public CA");
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let file = NamedTempFile::new().unwrap();
        std::fs::write(&file, issuer.pem()).unwrap();
        Self { issuer, file }
    }

    /// Path of the file with the CA's certificate.
    pub fn file(&self) -> PathBuf {
        self.file.path().to_owned()
    }

    /// Issues a certificate, and returns it with its key in one PEM text.
    pub fn issue(&self, names: &[&str]) -> String {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>()).unwrap();
        params.signed_by(&key, &self.issuer).unwrap().pem() + &key.serialize_pem()
    }

    /// Issues a certificate with these URIs. Returns it and its key as PEM.
    pub fn issue_uris(&self, uris: &[String]) -> (String, String) {
        let (key, mut params) = (KeyPair::generate().unwrap(), CertificateParams::default());
        params.subject_alt_names = uris
            .iter()
            .map(|uri| rcgen::SanType::URI(uri.as_str().try_into().unwrap()))
            .collect();
        params.key_usages = vec![rcgen::KeyUsagePurpose::DigitalSignature];
        (params.signed_by(&key, &self.issuer).unwrap().pem(), key.serialize_pem())
    }

    /// Starts TLS on a connection. The server must have a certificate from this CA for `name`.
    pub async fn connect(&self, stream: TcpStream, name: &str) -> Result<TlsStream<TcpStream>, String> {
        let mut roots = RootCertStore::empty();
        roots.add(self.issuer.der().clone()).unwrap();
        let config = ClientConfig::builder_with_provider(default_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        let connected = TlsConnector::from(Arc::new(config)).connect(name.to_owned().try_into().unwrap(), stream);
        connected.await.map_err(|error| error.to_string())
    }

    /// Serves HTTP/1.1 at a free port of `ip`, with a certificate for that address and `names`. Returns the port.
    pub async fn serve(&self, ip: &str, names: &[&str], router: Router) -> u16 {
        let pem = self.issue(&[&[ip], names].concat());
        let (chain, key) = (
            CertificateDer::from_pem_slice(pem.as_bytes()),
            PrivateKeyDer::from_pem_slice(pem.as_bytes()),
        );
        let config = ServerConfig::builder_with_provider(default_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![chain.unwrap()], key.unwrap());
        let acceptor = TlsAcceptor::from(Arc::new(config.unwrap()));
        let listener = TcpListener::bind((ip, 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (acceptor, router) = (acceptor.clone(), router.clone());
                tokio::spawn(async move {
                    let Ok(stream) = acceptor.accept(stream).await else { return };
                    let service = hyper::service::service_fn(move |request| router.clone().oneshot(request));
                    let _ = hyper::server::conn::http1::Builder::new()
                        .serve_connection(TokioIo::new(stream), service)
                        .await;
                });
            }
        });
        port
    }
}
