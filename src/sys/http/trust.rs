//! Decides which servers' certificates are trusted.
//!
//! The trusted authorities are those of the system, and those in `SSL_CERT_FILE` and
//! `SSL_CERT_DIR`. A new machine may have no trust store, so Mozilla's list is built into the
//! binary as a substitute.

use std::env;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{self, CryptoProvider};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};
use rustls_native_certs::{CertificateResult, load_certs_from_paths, load_native_certs};
use webpki_roots::TLS_SERVER_ROOTS;

use super::environment::{CERTIFICATE_DIRECTORY, CERTIFICATE_FILE};
use super::{Environment, crypto_provider};

type Certificates = Vec<CertificateDer<'static>>;

/// Returns a TLS configuration that also trusts the certificates in the PEM text `extra_roots`.
pub(super) fn tls_config(
    environment: &Environment,
    extra_roots: &str,
) -> Result<ClientConfig, Error> {
    let extra: Certificates =
        CertificateDer::pem_slice_iter(extra_roots.as_bytes()).flatten().collect();
    for root in &extra {
        RootCertStore::empty().add(root.clone())?;
    }

    let provider = crypto_provider();
    let verifier = Verifier {
        provider: Arc::clone(&provider),
        environment: environment.clone(),
        extra,
        store: OnceLock::new(),
    };
    Ok(ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth())
}

/// rustls's verifier, with a store that is read at the first handshake. Like OpenSSL, it also
/// accepts a server whose own certificate is in the store.
#[derive(Debug)]
struct Verifier {
    provider: Arc<CryptoProvider>,
    environment: Environment,
    extra: Certificates,
    store: OnceLock<Result<Store, Error>>,
}

#[derive(Debug)]
struct Store {
    certificates: Certificates,
    chains: Arc<WebPkiServerVerifier>,
    /// Why `SSL_CERT_FILE` or `SSL_CERT_DIR` could not be used.
    unusable: Option<String>,
}

impl Verifier {
    fn read_store(&self) -> Result<Store, Error> {
        let mut certificates = system_certificates();
        let mut roots = roots_of(&certificates);

        let mut added = self.extra.clone();
        let mut unusable = None;
        for (variable, loaded) in named_certificates(&self.environment) {
            if let Some(error) = loaded.errors.first() {
                unusable = Some(format!("cannot use {variable}: {error}"));
            } else if loaded.certs.is_empty() {
                unusable = Some(format!("{variable} contains no certificate in PEM format"));
            }
            added.extend(loaded.certs);
        }
        roots.add_parsable_certificates(added.iter().cloned());
        certificates.extend(added);

        let provider = Arc::clone(&self.provider);
        let chains = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build();
        let chains = chains.map_err(|error| Error::General(error.to_string()))?;
        Ok(Store { certificates, chains, unusable })
    }
}

fn system_certificates() -> Certificates {
    // `load_native_certs` skips the system's store if one of the variables is set.
    if !openssl_probe::has_ssl_cert_env_vars() {
        let native = load_native_certs().certs;
        if !native.is_empty() {
            return native;
        }
    }
    let directories = openssl_probe::candidate_cert_dirs();
    directories.flat_map(|directory| load_certs_from_paths(None, Some(directory)).certs).collect()
}

/// Returns the system's roots, or the built-in roots as well if the system knows no public
/// authority. A machine without the package `ca-certificates` may still have a certificate or two.
fn roots_of(system: &Certificates) -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(system.iter().cloned());

    let is_known = |subject| roots.roots.iter().any(|root| root.subject.as_ref() == subject);
    if !TLS_SERVER_ROOTS.iter().any(|public| is_known(public.subject.as_ref())) {
        roots.extend(TLS_SERVER_ROOTS.iter().cloned());
    }
    roots
}

/// Reads the certificates that the environment names. Each result comes with its variable.
fn named_certificates(environment: &Environment) -> Vec<(&'static str, CertificateResult)> {
    let mut results = Vec::new();
    if let Some((variable, file)) = environment.first(CERTIFICATE_FILE) {
        results.push((variable, load_certs_from_paths(Some(Path::new(file)), None)));
    }
    if let Some((variable, directories)) = environment.first(CERTIFICATE_DIRECTORY) {
        for directory in env::split_paths(directories) {
            results.push((variable, load_certs_from_paths(None, Some(&directory))));
        }
    }
    results
}

/// Returns whether a certificate was rejected only because no trusted authority has issued it.
/// rustls checks the dates first, and reports a self-signed authority as `Other`.
pub(super) fn is_untrusted(error: &Error) -> bool {
    use CertificateError::{Other, UnknownIssuer};
    matches!(error, Error::InvalidCertificate(UnknownIssuer | Other(_)))
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let store = self.store.get_or_init(|| self.read_store()).as_ref().map_err(Error::clone)?;
        let error = match store.chains.verify_server_cert(own, intermediates, name, ocsp, now) {
            Err(error) if is_untrusted(&error) => error,
            result => return result,
        };

        if store.certificates.iter().any(|trusted| trusted.as_ref() == own.as_ref()) {
            rustls::client::verify_server_name(&ParsedCertificate::try_from(own)?, name)?;
            return Ok(ServerCertVerified::assertion());
        }
        Err(store.unusable.clone().map_or(error, Error::General))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        crypto::verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        crypto::verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn built_in_roots_stand_in_for_a_store_without_public_authorities() {
        let private = rcgen::generate_simple_self_signed(["nas".to_owned()]).unwrap();

        assert_eq!(roots_of(&Vec::new()).len(), TLS_SERVER_ROOTS.len());
        assert_eq!(roots_of(&vec![private.cert.der().clone()]).len(), TLS_SERVER_ROOTS.len() + 1);
    }
}
