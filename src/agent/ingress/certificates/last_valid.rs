//! Keeps the last valid certificate of each host, so that an unusable certificate never replaces
//! it. That happens, for example, between the two commands that renew a certificate and its key.
//!
//! The document has only the latest value of a secret. Each member therefore stores the
//! certificates that it serves in a file, encrypted with its own key, where they survive a reboot.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::Context as _;
use raptor_gateway::check_certificate;
use raptor_machines::config::Home;
use raptor_model::gateway::TlsCertificate;
use raptor_model::{NodeId, Timestamp};
use raptor_planner::certificates::Validity;
use raptor_store::secrets::{Vault, seal};
use raptor_sys::clock::random_bytes;
use raptor_sys::files::{read_bounded, write_atomic};
use raptor_sys::task::spawn_blocking;
use zeroize::Zeroizing;

/// The maximum size of the file that is read, in bytes.
const FILE_SIZE_MAX: u64 = 64 * 1024 * 1024;

/// Certificates by host name.
pub(super) type Certificates = BTreeMap<String, TlsCertificate>;

/// The certificates that this member has last chosen to serve.
pub(super) struct LastValid {
    path: PathBuf,
    me: NodeId,
    /// The content of the file, or `None` until it has been read.
    stored: Option<Certificates>,
}

/// Returns the path of the file that stores the certificates.
pub(super) fn file(home: &Home) -> PathBuf {
    home.agent_directory().join("certificates.json")
}

impl LastValid {
    pub(super) fn new(path: PathBuf, me: NodeId) -> Self {
        Self { path, me, stored: None }
    }

    /// Returns the certificates to serve for `hosts`, and remembers them. `offered` has the
    /// certificates that are in the document now.
    pub(super) async fn update(
        &mut self,
        vault: &Vault,
        hosts: impl Iterator<Item = &String>,
        mut offered: Certificates,
        now: Timestamp,
    ) -> Certificates {
        let previous = match self.stored.take() {
            Some(stored) => stored,
            None => self.read(vault).await.unwrap_or_else(|error| {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "cannot read the last valid certificates"
                );
                Certificates::new()
            }),
        };

        let mut chosen = Certificates::new();
        for host in hosts {
            if let Some(certificate) = choose(host, offered.remove(host), previous.get(host), now) {
                chosen.insert(host.clone(), certificate);
            }
        }

        // A full disk must not keep a new certificate from being served.
        if chosen != previous
            && let Err(error) = self.write(&chosen, now).await
        {
            tracing::warn!(
                error = format!("{error:#}"),
                "cannot store the last valid certificates"
            );
        }
        self.stored = Some(chosen.clone());
        chosen
    }

    async fn read(&self, vault: &Vault) -> anyhow::Result<Certificates> {
        if !self.path.exists() {
            return Ok(Certificates::new());
        }
        let path = self.path.clone();
        let content = spawn_blocking(move || read_bounded(&path, FILE_SIZE_MAX)).await??;
        let text = vault.decrypt_value(&serde_json::from_slice(&content)?)?;
        // The parser's message could quote a private key.
        serde_json::from_slice(&text).ok().context("the file is damaged")
    }

    async fn write(&self, certificates: &Certificates, now: Timestamp) -> anyhow::Result<()> {
        let text = Zeroizing::new(serde_json::to_string(certificates)?);
        let seed = Zeroizing::new(random_bytes()?);
        let content = serde_json::to_vec(&seal(&text, [self.me], &[], now, &seed)?)?;
        let path = self.path.clone();
        Ok(spawn_blocking(move || write_atomic(&path, &content)).await??)
    }
}

/// Chooses between the certificate that the document offers for `host` and the previous one. The
/// previous certificate stays only while it is valid and the offered one is not.
fn choose(
    host: &str,
    offered: Option<TlsCertificate>,
    previous: Option<&TlsCertificate>,
    now: Timestamp,
) -> Option<TlsCertificate> {
    let is_valid = |certificate: &TlsCertificate| {
        let validity = Validity::of_pem(&certificate.chain);
        validity.is_some_and(|validity| (validity.from..=validity.until).contains(&now))
            && check_certificate(host, certificate).is_ok()
    };
    if offered.as_ref() == previous || offered.as_ref().is_some_and(is_valid) {
        return offered;
    }
    previous.filter(|previous| is_valid(previous)).cloned().or(offered)
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use raptor_model::gateway::PrivateKeyPem;
    use raptor_model::identity::testing::key;
    use raptor_store::secrets::Decryptor;
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    /// A day in September 2020.
    const NOW: Timestamp = Timestamp::from_millis(1_600_000_000_000);

    fn certificate(host: &str, years: Range<i32>) -> TlsCertificate {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new([host.to_owned()]).unwrap();
        params.not_before = date_time_ymd(years.start, 1, 1);
        params.not_after = date_time_ymd(years.end, 1, 1);
        let chain = params.self_signed(&key).unwrap().pem();
        TlsCertificate { chain, key: PrivateKeyPem::new(key.serialize_pem()) }
    }

    #[test]
    fn only_a_valid_certificate_replaces_a_valid_one() {
        let old = certificate("shop.org", 2020..2021);
        let new = certificate("shop.org", 2020..2022);
        let expired = certificate("shop.org", 2018..2019);
        for (fault, offered) in [
            ("missing", None),
            ("old key", Some(TlsCertificate { key: old.key.clone(), ..new.clone() })),
            ("not PEM", Some(TlsCertificate { chain: "text".to_owned(), ..new.clone() })),
            ("other host", Some(certificate("other.org", 2020..2022))),
            ("expired", Some(expired.clone())),
            ("not valid yet", Some(certificate("shop.org", 2021..2022))),
        ] {
            assert_eq!(
                choose("shop.org", offered, Some(&old), NOW).as_ref(),
                Some(&old),
                "{fault}"
            );
        }

        assert_eq!(choose("shop.org", Some(new.clone()), Some(&old), NOW), Some(new));
        assert_eq!(choose("shop.org", None, Some(&expired), NOW), None);
        assert_eq!(choose("shop.org", Some(expired.clone()), None, NOW), Some(expired));
    }

    #[tokio::test]
    async fn certificate_survives_a_restart_encrypted_until_its_host_is_removed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("certificates.json");
        let vault = Vault::new(vec![Decryptor::member(&key(1))]);
        let hosts = ["shop.org".to_owned()];
        let after_restart = async |hosts: &[String], offered: Certificates| {
            let mut last_valid = LastValid::new(path.clone(), key(1).node_id());
            last_valid.update(&vault, hosts.iter(), offered, NOW).await
        };

        let valid = Certificates::from([(hosts[0].clone(), certificate("shop.org", 2020..2021))]);
        assert_eq!(after_restart(&hosts, valid.clone()).await, valid);
        assert_eq!(after_restart(&hosts, Certificates::new()).await, valid);
        assert!(!std::fs::read_to_string(&path).unwrap().contains("PRIVATE KEY"));

        after_restart(&[], Certificates::new()).await;
        assert_eq!(after_restart(&hosts, Certificates::new()).await, Certificates::new());
    }
}
