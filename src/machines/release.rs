//! Downloads the raptor binary from a release, and trusts only what the release's key has signed.
//!
//! `SHA256SUMS.sig` signs `SHA256SUMS`, which names the version and lists the hash of each archive.

use std::fs::{self, File};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use raptor_model::Progress;
use raptor_sys::http;
use raptor_sys::task::spawn_blocking;
use tokio::process::Command;

use crate::binary::Binary;
use crate::config::ARTEFACT_BYTES_MAX;
use crate::config::artefact_directory::digest_of;
use crate::config::schema::ReleaseConfig;

const LIST_BYTES_MAX: u64 = 64 * 1024;
/// How long `ssh-keygen` may take to verify a signature.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(30);

/// A published version of raptor, from which binaries can be downloaded.
#[derive(Debug, Clone)]
pub struct Release {
    /// The version that the release must contain, such as `0.1.0`.
    pub version: String,
    /// The URL of the directory with the release's files, without a trailing slash.
    pub url: String,
    /// The public SSH key with which the release is signed.
    pub public_key: String,
}

impl Release {
    /// Returns the release of `version`. The URL and the key come from `config`, or else from the
    /// build of this binary. Returns `None` if either is missing.
    pub fn of(version: &str, config: &ReleaseConfig) -> Option<Self> {
        let given = |own: &str, built: Option<&str>| {
            let choices = [own, built.unwrap_or_default()].map(str::trim);
            choices.into_iter().find(|text| !text.is_empty()).map(str::to_owned)
        };
        let url = given(&config.url, option_env!("RAPTOR_RELEASE_URL"))?;
        Some(Self {
            version: version.to_owned(),
            url: url.trim_end_matches('/').replace("{version}", version),
            public_key: given(&config.public_key, option_env!("RAPTOR_RELEASE_KEY"))?,
        })
    }

    /// Downloads and verifies the Linux binary for `architecture`. The download is reported to
    /// `progress` under the name `machine`.
    ///
    /// # Errors
    ///
    /// Fails if a download fails, if the signature or the checksum is wrong, or if the release has
    /// no binary of this version and architecture.
    pub async fn download_binary(
        &self,
        architecture: &str,
        progress: &dyn Progress,
        machine: &str,
    ) -> Result<Binary> {
        let Self { version, url, .. } = self;
        progress.stage(machine, &format!("downloading raptor {version} for {architecture}"));
        let list = self.download("SHA256SUMS", LIST_BYTES_MAX, |_, _| {}).await?;
        let signature = self.download("SHA256SUMS.sig", LIST_BYTES_MAX, |_, _| {}).await?;
        self.verify(&list, &signature).await?;

        let list = String::from_utf8_lossy(&list);
        let heading = format!("# raptor {version}");
        ensure!(
            list.lines().any(|line| line == heading),
            "{url} is not the release of raptor {version}"
        );

        let name = format!("raptor-{architecture}-linux.tar.gz");
        let expected_sha256 =
            list.lines().find_map(|line| line.strip_suffix(name.as_str())?.strip_suffix("  "));
        let expected_sha256 =
            expected_sha256.with_context(|| format!("{url} has no binary for {architecture}"))?;

        let report = |bytes, total| progress.transferred(machine, bytes, total);
        let archive = self.download(&name, ARTEFACT_BYTES_MAX, report).await?;
        ensure!(
            digest_of(&archive) == expected_sha256,
            "{url}/{name} is damaged or forged: its SHA-256 is wrong"
        );

        let wanted = architecture.to_owned();
        let read = spawn_blocking(move || Binary::read(archive, Some(&wanted))).await?;
        let binary = read.with_context(|| format!("{url}/{name}"))?;
        ensure!(binary.version == *version, "{url}/{name} contains raptor {}", binary.version);
        Ok(binary)
    }

    /// Downloads the release's file `name`. Calls `report` with the bytes received so far, and the
    /// total if it is known.
    async fn download(
        &self,
        name: &str,
        body_bytes_max: u64,
        report: impl Fn(u64, Option<u64>),
    ) -> Result<Vec<u8>> {
        let address = format!("{}/{name}", self.url);
        let work = async {
            // A redirect can do no harm, because no request has credentials and every download is
            // verified.
            let options =
                http::Options { follows_redirects: true, body_bytes_max, ..Default::default() };
            let url = http::parse_url(&address)?;
            let response = http::Client::new(options)?.download(&url, report).await?;
            ensure!(response.status.is_success(), "the server responded with {}", response.status);
            anyhow::Ok(response.body)
        };
        work.await.map_err(|error| anyhow!("cannot download {address}: {error}"))
    }

    /// Verifies with `ssh-keygen` that the release's key has signed the checksum `list`.
    async fn verify(&self, list: &[u8], signature: &[u8]) -> Result<()> {
        let directory = tempfile::tempdir().context("cannot create a temporary directory")?;
        let signers = format!("raptor {}\n", self.public_key);
        for (name, content) in
            [("list", list), ("signature", signature), ("signers", signers.as_bytes())]
        {
            fs::write(directory.path().join(name), content)
                .context("cannot write a temporary file")?;
        }

        let mut command = Command::new("ssh-keygen");
        command.args("-Y verify -n raptor-release -I raptor -f signers -s signature".split(' '));
        command
            .current_dir(directory.path())
            .stdin(File::open(directory.path().join("list"))?)
            .kill_on_drop(true);
        let output = tokio::time::timeout(VERIFY_TIMEOUT, command.output()).await;
        let output = output.context("ssh-keygen timed out")?.context("cannot run ssh-keygen")?;

        let is_old = String::from_utf8_lossy(&output.stderr).contains("option -- Y");
        ensure!(!is_old, "checking a signature needs ssh-keygen from OpenSSH 8.1 or later");
        ensure!(
            output.status.success(),
            "{}/SHA256SUMS is not signed with the release's key",
            self.url
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use axum::http::{StatusCode, Uri};
    use raptor_model::NoProgress;

    use super::*;
    use crate::binary::tests::{AARCH64, ARMV7, archive, binary};

    const ARCHIVE: &str = "raptor-aarch64-linux.tar.gz";

    fn ssh_keygen(directory: &Path, arguments: &[&str]) {
        let run = std::process::Command::new("ssh-keygen")
            .args(arguments)
            .current_dir(directory)
            .output();
        assert!(run.unwrap().status.success(), "{arguments:?}");
    }

    /// Writes the release 2.0.0 to `directory`, with a checksum list that names `version` and is
    /// signed with `key`.
    fn publish(directory: &Path, content: &[u8], version: &str, key: &str) {
        let directory = directory.join("v2.0.0");
        let packed = archive("raptor-aarch64-linux/raptor", content);
        let _absent = fs::remove_dir_all(&directory);
        fs::create_dir(&directory).unwrap();
        let list = format!("# raptor {version}\n{}  {ARCHIVE}\n", digest_of(&packed));
        fs::write(directory.join("SHA256SUMS"), list).unwrap();
        fs::write(directory.join(ARCHIVE), packed).unwrap();
        ssh_keygen(
            &directory,
            &["-Y", "sign", "-n", "raptor-release", "-f", &format!("../{key}"), "SHA256SUMS"],
        );
    }

    async fn serve(directory: &Path) -> String {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let directory = directory.to_owned();
        let file = move |uri: Uri| {
            std::future::ready(
                fs::read(directory.join(&uri.path()[1..])).map_err(|_| StatusCode::NOT_FOUND),
            )
        };
        tokio::spawn(axum::serve(listener, axum::Router::new().fallback(file)).into_future());
        format!("http://{address}/v{{version}}/")
    }

    async fn assert_rejected(release: &Release, architecture: &str, expected: &str) {
        let error = release.download_binary(architecture, &NoProgress, "pi").await.err().unwrap();
        assert!(format!("{error:#}").contains(expected), "{error:#}");
    }

    #[tokio::test]
    #[ignore = "needs the OpenSSH client: run by ./runtests.sh"]
    async fn only_the_signed_binary_of_this_version_and_architecture_is_accepted() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = temporary.path();
        for key in ["key", "other"] {
            ssh_keygen(directory, &["-q", "-t", "ed25519", "-N", "", "-f", key]);
        }
        let public_key = fs::read_to_string(directory.join("key.pub")).unwrap();
        let config = ReleaseConfig { url: serve(directory).await, public_key };
        let release = Release::of("2.0.0", &config).unwrap();
        let good = binary(AARCH64, "2.0.0");
        for (content, version, key, expected) in [
            (&good, "2.0.0", "other", "is not signed with the release's key"),
            (&good, "1.0.0", "key", "is not the release of raptor 2.0.0"),
            (&binary(AARCH64, "1.0.0"), "2.0.0", "key", "contains raptor 1.0.0"),
            (&binary(ARMV7, "2.0.0"), "2.0.0", "key", "it is for armv7, not for aarch64"),
        ] {
            publish(directory, content, version, key);
            assert_rejected(&release, "aarch64", expected).await;
        }
        publish(directory, &good, "2.0.0", "key");
        assert_eq!(
            release.download_binary("aarch64", &NoProgress, "pi").await.unwrap().bytes,
            good
        );
        assert_rejected(&release, "armv7", "has no binary for armv7").await;

        let files = directory.join("v2.0.0");
        let forged = archive("raptor-aarch64-linux/raptor", &[&good[..], b"!"].concat());
        fs::write(files.join(ARCHIVE), &forged).unwrap();
        assert_rejected(&release, "aarch64", "its SHA-256 is wrong").await;
        let list = format!("# raptor 2.0.0\n{}  {ARCHIVE}\n", digest_of(&forged));
        fs::write(files.join("SHA256SUMS"), list).unwrap();
        assert_rejected(&release, "aarch64", "is not signed").await;
        fs::remove_file(files.join("SHA256SUMS.sig")).unwrap();
        assert_rejected(&release, "aarch64", "SHA256SUMS.sig: the server responded with 404").await;
        fs::write(files.join("SHA256SUMS"), vec![0; 100_000]).unwrap();
        assert_rejected(&release, "aarch64", "is longer than 65536 bytes").await;
        let offline = Release { url: "http://127.0.0.1:0".to_owned(), ..release };
        assert_rejected(&offline, "aarch64", "cannot download http://127.0.0.1:0/SHA256SUMS").await;
    }
}
