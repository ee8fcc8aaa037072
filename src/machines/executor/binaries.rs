//! Finds the raptor binary of the current version for a machine's architecture.
//!
//! The candidates are, in order: the running binary, an artefact of the cluster, and a download
//! from the release.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, ensure};
use futures_util::future::BoxFuture;
use raptor_api::ApiClient;
use raptor_api::blobs::{BlobKind, GetBlob, PutBlob};
use raptor_model::sections::{CONFIG_SECTION, UPGRADES_SECTION};
use raptor_model::{ClusterRecords, RELEASE_VERSION};
use raptor_planner::fields;
use raptor_planner::upgrade::Upgrade;
use raptor_sys::files::{create_directory, read_bounded, write_atomic};
use raptor_sys::task::spawn_blocking;
use serde_json::json;
use tokio::sync::Mutex;

use crate::binary::{self, own_architecture};
use crate::config::artefact_directory::digest_of;
use crate::config::trust::{self, Setting};
use crate::config::{ARTEFACT_BYTES_MAX, Artefact, ArtefactDirectory, Home};
use crate::executor::batch::write_document_changes;
use crate::executor::{MachineExecutor, WithHint};
use crate::provision::RaptorBinary;
use crate::release::Release;

/// A callback that asks the user a yes-or-no question. It resolves to `true` for yes.
pub type ConfirmCallback = Arc<dyn Fn(String) -> BoxFuture<'static, bool> + Send + Sync>;

/// An architecture for which raptor is released, with the names needed to cross-compile for it.
struct ReleasedArchitecture {
    name: &'static str,
    rust_target: &'static str,
    /// The prefix of the C cross-compiler's commands.
    compiler_prefix: &'static str,
    debian_name: &'static str,
}

const RELEASED_ARCHITECTURES: [ReleasedArchitecture; 3] = [
    ReleasedArchitecture {
        name: "x86_64",
        rust_target: "x86_64-unknown-linux-gnu",
        compiler_prefix: "x86_64-linux-gnu",
        debian_name: "amd64",
    },
    ReleasedArchitecture {
        name: "aarch64",
        rust_target: "aarch64-unknown-linux-gnu",
        compiler_prefix: "aarch64-linux-gnu",
        debian_name: "arm64",
    },
    ReleasedArchitecture {
        name: "armv7",
        rust_target: "armv7-unknown-linux-gnueabihf",
        compiler_prefix: "arm-linux-gnueabihf",
        debian_name: "armhf",
    },
];

/// Finds raptor binaries for other architectures, and caches the results. The machines of a batch
/// thus share one prompt, and one download or failure for each architecture.
#[derive(Default)]
pub(super) struct BinaryFinder(Mutex<BinarySearchCache>);

#[derive(Default)]
struct BinarySearchCache {
    /// Whether the user has agreed to download binaries, or `None` if the user has not been asked
    /// yet.
    has_agreed: Option<bool>,
    /// The result of each search, keyed by architecture.
    found: BTreeMap<String, Result<FoundBinary, Arc<anyhow::Error>>>,
}

#[derive(Clone)]
struct FoundBinary {
    binary: RaptorBinary,
    /// Whether the members already have the binary.
    is_shared: bool,
}

impl BinaryFinder {
    /// Returns the raptor binary for a machine whose `uname -m` printed `uname_machine`. `machine`
    /// names it in messages.
    pub(super) async fn find(
        &self,
        executor: &MachineExecutor,
        client: Option<&ApiClient>,
        machine: &str,
        uname_machine: &str,
    ) -> Result<RaptorBinary> {
        // Escape the text, because it comes from the machine and is printed.
        let architecture =
            binary::normalise_architecture(uname_machine).escape_default().to_string();
        if own_architecture().as_ref() == Some(&architecture) {
            return executor.own_binary();
        }

        let step = format!("get raptor {RELEASE_VERSION} for its architecture, {architecture}");
        executor.progress().stage(machine, &format!("looking for raptor for {architecture}"));
        let mut searches = self.0.lock().await;
        let found = if let Some(found) = searches.found.get(&architecture) {
            found.clone()
        } else if let Some(found) = executor.binary_from_artefacts(client, &architecture).await {
            Ok(found)
        } else {
            let released = executor
                .binary_from_release(machine, &architecture, &mut searches.has_agreed)
                .await;
            released.map(|binary| FoundBinary { binary, is_shared: false }).map_err(Arc::new)
        };
        searches.found.insert(architecture.clone(), found.clone());

        let failed = |cause: Arc<anyhow::Error>| {
            anyhow!("{cause:#}").context(step).with_hint(build_hint(&architecture))
        };
        found.map(|found| found.binary).map_err(failed)
    }

    /// Uploads the binaries that only this host has to the cluster, as artefacts.
    pub(super) async fn upload_as_artefacts(&self, home: &Home, client: &ApiClient) -> Result<()> {
        for (architecture, found) in &self.0.lock().await.found {
            let Ok(FoundBinary { binary, is_shared: false }) = found else { continue };
            let content = tokio::fs::read(&binary.path).await.context("read the binary")?;
            let artefact = Artefact {
                sha256: binary.sha256.clone(),
                bytes: content.len() as u64,
                target: Some(architecture.clone()),
                version: Some(binary.version.clone()),
                sealed_with: None,
            };

            let request = PutBlob::new(BlobKind::Artefact, binary.sha256.clone());
            client.upload(&request, content).await.context("upload the binary")?;
            let name = binary::artefact_name(architecture);
            let setting = Setting::new(&["artefacts", name.as_str()], json!(artefact));
            trust::save_trusted_digests(home, [setting.digest()])?;
            let change = fields::setting(&setting.path).set(&setting.value);
            write_document_changes(client, &format!("add artefact {name}"), vec![change]).await?;
        }
        Ok(())
    }
}

impl MachineExecutor {
    /// Returns the binary for `architecture` from the artefacts or from the latest upgrade, and
    /// downloads it from the cluster if necessary.
    ///
    /// Returns `None` if there is no such binary, or if its file is missing, as it is after a
    /// restore.
    async fn binary_from_artefacts(
        &self,
        client: Option<&ApiClient>,
        architecture: &str,
    ) -> Option<FoundBinary> {
        let fits = |artefact: &&Artefact| {
            artefact.target.as_deref() == Some(architecture)
                && artefact.version.as_deref() == Some(RELEASE_VERSION)
        };
        let document = match client {
            Some(client) => client.sections(&[CONFIG_SECTION, UPGRADES_SECTION]).await.ok()?,
            None => ClusterRecords::default(),
        };

        let (sha256, is_shared) = match self.config().artefacts.values().find(fits) {
            Some(Artefact { sha256, .. }) => {
                (sha256.clone(), document.config()["artefacts"].to_string().contains(sha256))
            }
            None => (self.upgrade_binary_sha256(&document, architecture)?, true),
        };

        let artefacts = ArtefactDirectory::new(self.home());
        if artefacts.find(&sha256).is_none() {
            let bytes =
                client?.download(&GetBlob::new(BlobKind::Artefact, sha256.clone())).await.ok()?;
            let artefacts_for_thread = artefacts.clone();
            spawn_blocking(move || artefacts_for_thread.insert(&bytes)).await.ok()?.ok()?;
        }

        let binary = RaptorBinary {
            path: artefacts.find(&sha256)?,
            sha256,
            version: RELEASE_VERSION.to_owned(),
        };
        Some(FoundBinary { binary, is_shared })
    }

    /// Returns the SHA-256 of the binary for `architecture` in the cluster's latest upgrade.
    /// Returns `None` if that upgrade has another version than the running binary.
    ///
    /// A user's command, unlike an agent, also gets `None` unless the user has trusted that binary
    /// on this host.
    fn upgrade_binary_sha256(
        &self,
        document: &ClusterRecords,
        architecture: &str,
    ) -> Option<String> {
        let mut upgrade = Upgrade::latest(&document.raw()[UPGRADES_SECTION])
            .filter(|upgrade| upgrade.version == RELEASE_VERSION)?;
        let sha256 = upgrade.binaries.remove(architecture)?.sha256;
        let is_trusted = self.settings().member.is_some()
            || trust::load_trusted_digests(self.home())
                .contains(&Setting::binary(&sha256).digest());
        if is_trusted { Some(sha256) } else { None }
    }

    /// Returns the released binary for `architecture`, and downloads it unless it is cached in the
    /// home directory. Asks the user before the first download, and keeps the decision in
    /// `has_agreed`.
    async fn binary_from_release(
        &self,
        machine: &str,
        architecture: &str,
        has_agreed: &mut Option<bool>,
    ) -> Result<RaptorBinary> {
        ensure!(
            RELEASED_ARCHITECTURES.iter().any(|released| released.name == architecture),
            "there is no raptor release for this architecture"
        );
        let release = Release::of(RELEASE_VERSION, &self.config().release).context(
            "the binary is not among the artefacts, and there is no release to download it from (see the \
             settings release.url and release.public_key)",
        )?;

        // The file name includes the signing key, because a download that one key verified is not
        // trusted under another.
        let signer = digest_of(release.public_key.as_bytes());
        let directory = self.home().binaries_directory();
        let path = directory.join(format!("raptor-{RELEASE_VERSION}-{architecture}-{signer:.12}"));

        let mut fetched = None;
        if !path.exists() {
            if let (None, Some(confirm)) = (*has_agreed, &self.settings().confirm) {
                let url = &release.url;
                let question = format!(
                    "{machine} needs raptor {RELEASE_VERSION} for {architecture}: download it from {url}"
                );
                self.progress().hide(true);
                *has_agreed = Some(confirm(question).await);
                self.progress().hide(false);
            }
            ensure!(*has_agreed != Some(false), "you declined to download it");
            fetched = Some(
                release.download_binary(architecture, self.progress().as_ref(), machine).await?,
            );
        }

        spawn_blocking(move || {
            if let Some(binary) = fetched {
                create_directory(&directory)?;
                write_atomic(&path, &binary.bytes)?;
            }
            let sha256 = digest_of(&read_bounded(&path, ARTEFACT_BYTES_MAX)?);
            anyhow::Ok(RaptorBinary { path, sha256, version: release.version })
        })
        .await?
    }
}

/// Returns instructions for building raptor for `architecture`.
fn build_hint(architecture: &str) -> String {
    let Some(ReleasedArchitecture {
        rust_target: target,
        compiler_prefix: compiler,
        debian_name: debian,
        ..
    }) = RELEASED_ARCHITECTURES.iter().find(|released| released.name == architecture)
    else {
        return if architecture.starts_with("armv") {
            "raptor needs ARMv7 or later: a Raspberry Pi 2 or Zero 2 is supported, but a Pi 1 or Zero is not".to_owned()
        } else {
            format!(
                "build a static raptor {RELEASE_VERSION} for it (untested), then run `raptor artefact add FILE`"
            )
        };
    };

    let package = compiler.replace('_', "-");
    let variable = target.replace('-', "_").to_uppercase();
    format!(
        "to build it yourself, run this on Debian or Ubuntu in the source directory of raptor {RELEASE_VERSION}, \
         then try again:\n    rustup target add {target}\n    sudo apt-get install gcc-{package} \
         libc6-dev-{debian}-cross\n    export CARGO_TARGET_{variable}_LINKER={compiler}-gcc\n    cargo \
         build --release --target {target}\n    raptor artefact add target/{target}/release/raptor"
    )
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use raptor_model::NoProgress;
    use tokio::sync::watch;

    use super::*;
    use crate::compute;
    use crate::config::schema::ReleaseConfig;
    use crate::config::{Config, Home, Modules};
    use crate::executor::{ExecutorContext, ExecutorSettings, error_cause, error_hint};

    /// A released architecture that differs from that of this host.
    const OTHER: &str = if cfg!(target_arch = "arm") { "aarch64" } else { "armv7" };

    fn executor(home: &Home, config: Config, confirm: Option<ConfirmCallback>) -> MachineExecutor {
        MachineExecutor::new(ExecutorContext {
            infrastructure: Arc::new(crate::infrastructure::RealInfrastructure),
            home: home.clone(),
            cluster: "default".parse().unwrap(),
            config,
            modules: Modules::default(),
            secrets: compute::no_secrets(),
            settings: ExecutorSettings {
                max_parallel: 1,
                identity_file: None,
                sudo: crate::ssh::SudoAuth::default(),
                force: false,
                confirm,
                member: None,
            },
            progress: Arc::new(NoProgress),
            interrupt: watch::channel(false).1,
        })
    }

    #[tokio::test]
    async fn artefact_of_another_version_is_never_installed() {
        let directory = tempfile::tempdir().unwrap();
        let home = Home::new(directory.path());
        let sha256 = ArtefactDirectory::new(&home).insert(b"binary").unwrap();
        for (version, is_used) in
            [(Some(RELEASE_VERSION), true), (Some("0.0.1"), false), (None, false)]
        {
            let target = Some(OTHER.to_owned());
            let version = version.map(str::to_owned);
            let artefact =
                Artefact { sha256: sha256.clone(), target, version, ..Artefact::default() };
            let config =
                Config { artefacts: [("pi".to_owned(), artefact)].into(), ..Config::default() };
            let found = executor(&home, config, None).binary_from_artefacts(None, OTHER).await;
            assert_eq!(found.is_some(), is_used);
        }
    }

    #[tokio::test]
    async fn user_is_asked_once_and_gets_the_commands_after_declining() {
        let directory = tempfile::tempdir().unwrap();
        let questions = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&questions);
        let confirm: ConfirmCallback = Arc::new(move |_| {
            counter.fetch_add(1, Ordering::Relaxed);
            Box::pin(async { false })
        });
        let release =
            ReleaseConfig { url: "http://127.0.0.1:0".to_owned(), public_key: "k".to_owned() };
        let config = Config { release, ..Config::default() };
        let executor = executor(&Home::new(directory.path()), config, Some(confirm));
        let binaries = BinaryFinder::default();
        for machine in ["one", "two"] {
            let error = binaries.find(&executor, None, machine, OTHER).await.unwrap_err();
            assert_eq!(error_cause(&error), "you declined to download it");
            assert_eq!(error_hint(&error), Some(build_hint(OTHER)));
        }
        let error = binaries.find(&executor, None, "zero", "armv6l").await.unwrap_err();
        assert!(error_hint(&error).unwrap().contains("needs ARMv7"));
        assert_eq!(questions.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn commands_that_build_the_binary_are_complete() {
        let hint = build_hint("armv7");
        let commands: Vec<&str> = hint.lines().skip(1).map(str::trim).collect();
        let expected = [
            "rustup target add armv7-unknown-linux-gnueabihf",
            "sudo apt-get install gcc-arm-linux-gnueabihf libc6-dev-armhf-cross",
            "export CARGO_TARGET_ARMV7_UNKNOWN_LINUX_GNUEABIHF_LINKER=arm-linux-gnueabihf-gcc",
            "cargo build --release --target armv7-unknown-linux-gnueabihf",
            "raptor artefact add target/armv7-unknown-linux-gnueabihf/release/raptor",
        ];
        assert_eq!(commands, expected);
    }
}
