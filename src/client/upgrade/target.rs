//! Finds and checks the binaries that an upgrade installs.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use raptor_api::blobs::{BlobKind, GetBlob};
use raptor_api::{ApiClient, ClientError};
use raptor_machines::binary::{Binary, own_architecture};
use raptor_machines::config::artefact_directory::digest_of;
use raptor_machines::config::{ARTEFACT_BYTES_MAX, Config};
use raptor_machines::release::Release;
use raptor_model::shell::quote_for_hint;
use raptor_model::snapshot::is_valid_name;
use raptor_model::version::{is_newer, is_version};
use raptor_model::{Progress, Purpose, RELEASE_VERSION};
use raptor_planner::upgrade::{
    BinaryFile, Upgrade, UpgradeMember, UpgradeView, format_member_names,
};
use raptor_sys::files::{OWN_BINARY, read_bounded};

use crate::error::{CommandError, ErrorKind};
use crate::input_file::InputFile;
use crate::session::Session;

/// Where the binaries of an upgrade come from.
#[derive(Debug, PartialEq, Eq)]
pub enum BinarySource {
    /// The running binary, and binaries of the same version for other architectures.
    ThisBinary,
    /// The signed release of this version.
    Release(String),
    /// The binaries or release archives that the user has named.
    Files(Vec<PathBuf>),
    /// The binaries of the last upgrade, which the members already have.
    LastUpgrade,
}

impl BinarySource {
    /// Chooses the source from the values of `--to`.
    ///
    /// Without any value, this never downgrades a member, and never reverses an interrupted
    /// upgrade.
    pub fn of(words: &[String], view: &UpgradeView) -> Result<Self, CommandError> {
        fn version(word: &str) -> Option<&str> {
            let version = word.strip_prefix('v').unwrap_or(word);
            if is_version(version) && !Path::new(word).is_file() { Some(version) } else { None }
        }

        match words {
            [] => {}
            [word] if version(word).is_some() => {
                return Ok(Self::Release(version(word).unwrap_or_default().to_owned()));
            }
            _ if words.iter().any(|word| version(word).is_some()) => {
                return Err(CommandError::usage(
                    "--to takes one version, or one file for each architecture",
                ));
            }
            _ => return Ok(Self::Files(words.iter().map(PathBuf::from).collect())),
        }

        let is_running = !view.pending().is_empty();
        let resumed = view.upgrade.as_ref().filter(|last| {
            is_newer(&last.version, RELEASE_VERSION)
                || (is_running && (last.version == RELEASE_VERSION || last.is_downgrade))
        });
        let version = resumed.map_or(RELEASE_VERSION, |last| &last.version);
        let is_agreed_downgrade = resumed.is_some_and(|last| last.is_downgrade && is_running);
        let is_ahead = |member: &&UpgradeMember| {
            member.role.may(Purpose::ReportVersion)
                && is_newer(&member.build, version)
                && !is_agreed_downgrade
        };
        if let Some(UpgradeMember { name, build, .. }) = view.members.iter().find(is_ahead) {
            return Err(CommandError::user(format!(
                "{name} runs raptor {build}, which is newer than {version}"
            ))
            .with_hint(format!(
                "run `raptor upgrade --to {}` to upgrade the other members to that version",
                quote_for_hint(build)
            )));
        }
        Ok(if resumed.is_some() { Self::LastUpgrade } else { Self::ThisBinary })
    }
}

/// The binaries that an upgrade installs, which all have the same version.
#[derive(Default)]
pub struct TargetBinaries {
    pub version: String,
    /// The digest and size of each binary, by architecture.
    pub binaries: BTreeMap<String, BinaryFile>,
    /// The binaries that the members do not have yet, by their SHA-256 digest.
    pub uploads: BTreeMap<String, Binary>,
}

/// The context for finding a binary for each architecture in the cluster.
pub struct BinarySearch<'a> {
    pub session: &'a Session,
    pub client: &'a ApiClient,
    pub config: &'a Config,
    pub view: &'a UpgradeView,
    pub progress: &'a dyn Progress,
}

impl BinarySearch<'_> {
    /// Finds a binary for each architecture of the members that will upgrade. Unreachable members
    /// count too, if their version is known.
    ///
    /// Fails if a binary is missing, unless only workers need it.
    pub async fn find(&self, source: &BinarySource) -> Result<TargetBinaries, CommandError> {
        let mut target = match (source, &self.view.upgrade) {
            (BinarySource::Files(files), _) => read_files(self.session, files)?,
            (BinarySource::Release(version), _) => {
                TargetBinaries { version: version.clone(), ..TargetBinaries::default() }
            }
            (BinarySource::LastUpgrade, Some(Upgrade { version, binaries, .. })) => {
                TargetBinaries {
                    version: version.clone(),
                    binaries: binaries.clone(),
                    ..TargetBinaries::default()
                }
            }
            _ if own_architecture().is_some() => read_files(self.session, &[OWN_BINARY.into()])?,
            _ => {
                TargetBinaries { version: RELEASE_VERSION.to_owned(), ..TargetBinaries::default() }
            }
        };

        let mut needed = BTreeMap::<&str, Vec<&UpgradeMember>>::new();
        for member in self
            .view
            .members
            .iter()
            .filter(|member| !member.build.is_empty() && member.skip_reason().is_none())
        {
            needed.entry(&member.architecture).or_default().push(member);
        }
        for (architecture, members) in needed {
            if !target.binaries.contains_key(architecture) {
                match self.find_for_architecture(source, &target.version, architecture).await {
                    Ok(binary) => target.add(binary),
                    // A worker could invent an architecture. Without a binary, it reports that it
                    // is skipped.
                    Err(_)
                        if members
                            .iter()
                            .all(|member| !member.role.may(Purpose::ReportVersion)) => {}
                    Err(error) => {
                        return Err(missing_binary_error(
                            &target.version,
                            architecture,
                            &members,
                            &error,
                        ));
                    }
                }
            }
        }

        for binary in target.uploads.values() {
            check_protocols(binary, self.view)?;
        }
        Ok(target)
    }

    /// Downloads the binary for one architecture, from the cluster's artefacts or from a release.
    async fn find_for_architecture(
        &self,
        source: &BinarySource,
        version: &str,
        architecture: &str,
    ) -> Result<Binary, MissingBinary> {
        // The architecture becomes a part of a URL.
        if !is_valid_name(architecture) {
            return Err(MissingBinary::InvalidArchitecture);
        }

        let mut artefacts = self.config.artefacts.values();
        let artefact = artefacts.find(|artefact| {
            artefact.target.as_deref() == Some(architecture)
                && artefact.version.as_deref() == Some(version)
        });
        let stored = match source {
            BinarySource::ThisBinary => artefact.map(|artefact| &artefact.sha256),
            BinarySource::Release(_) | BinarySource::LastUpgrade => None,
            BinarySource::Files(_) => return Err(MissingBinary::NoFile),
        };
        if let Some(sha256) = stored {
            let bytes =
                self.client.download(&GetBlob::new(BlobKind::Artefact, sha256.clone())).await?;
            if digest_of(&bytes) != *sha256 {
                return Err(MissingBinary::DamagedCopy);
            }
            return Binary::read(bytes, Some(architecture)).map_err(MissingBinary::Unusable);
        }

        let release = Release::of(version, &self.config.release).ok_or(MissingBinary::NoRelease)?;
        let fetched = release.download_binary(architecture, self.progress, architecture).await;
        match &fetched {
            Ok(_) => self.progress.done(architecture, "downloaded; its signature is valid"),
            Err(_) => self.progress.failed(architecture, "not downloaded"),
        }
        fetched.map_err(MissingBinary::Unusable)
    }
}

/// Why there is no binary for an architecture.
#[derive(Debug, thiserror::Error)]
enum MissingBinary {
    #[error("that is not the name of an architecture")]
    InvalidArchitecture,
    #[error("none of the given files is for this architecture")]
    NoFile,
    #[error(transparent)]
    Download(#[from] ClientError),
    #[error("the member's copy has a different SHA-256")]
    DamagedCopy,
    #[error(
        "there is no release to download it from (see the settings release.url and release.public_key)"
    )]
    NoRelease,
    #[error("{0:#}")]
    Unusable(anyhow::Error),
}

impl TargetBinaries {
    fn add(&mut self, binary: Binary) {
        let sha256 = digest_of(&binary.bytes);
        let bytes = binary.bytes.len() as u64;
        self.binaries
            .insert(binary.architecture.to_owned(), BinaryFile { sha256: sha256.clone(), bytes });
        self.uploads.insert(sha256, binary);
    }
}

/// Builds the error for `members` whose architecture has no binary.
fn missing_binary_error(
    version: &str,
    architecture: &str,
    members: &[&UpgradeMember],
    error: &MissingBinary,
) -> CommandError {
    let names = format_member_names(members);
    CommandError::user(format!(
        "raptor {version} for {architecture} ({names}) is missing, so nothing was changed: {error}"
    ))
    .with_hint(
        "run `raptor upgrade --to FILE --to FILE` with a binary or a release archive for each \
             architecture",
    )
}

/// Reads the binaries in `files`, which must have the same version and different architectures.
fn read_files(session: &Session, files: &[PathBuf]) -> Result<TargetBinaries, CommandError> {
    let mut target = TargetBinaries::default();
    for file in files {
        let bytes = read_bounded(InputFile::open(session, file)?.path(), ARTEFACT_BYTES_MAX)
            .map_err(|error| CommandError::from_error_chain(ErrorKind::User, &error))?;
        let rejected = |reason: String| {
            CommandError::user(format!("cannot upgrade to {}: {reason}", file.display()))
        };
        let binary = Binary::read(bytes, None).map_err(|error| rejected(format!("{error:#}")))?;
        if !target.binaries.is_empty() && binary.version != target.version {
            return Err(rejected(format!(
                "it is raptor {}, but another file is raptor {}",
                binary.version, target.version
            )));
        }
        target.version.clone_from(&binary.version);
        if target.binaries.contains_key(binary.architecture) {
            return Err(rejected(format!("another file is for {} too", binary.architecture)));
        }
        target.add(binary);
    }
    Ok(target)
}

/// Checks that the new binary speaks the protocol of every full member, and can read all that they
/// may have written.
///
/// Workers are ignored, because a worker could claim any protocol to prevent the upgrade.
fn check_protocols(binary: &Binary, view: &UpgradeView) -> Result<(), CommandError> {
    let version = &binary.version;
    let protocols = binary.protocols().ok_or_else(|| {
        CommandError::user(format!(
            "this build of raptor {version} is too old for `raptor upgrade`"
        ))
    })?;

    let known = view
        .members
        .iter()
        .filter(|member| !member.build.is_empty() && member.role.may(Purpose::ReportVersion));
    let Some(oldest) = known.min_by_key(|member| member.protocol) else { return Ok(()) };
    let UpgradeMember { name, build, protocol, .. } = oldest;
    if protocol < protocols.start() {
        return Err(CommandError::user(format!(
            "raptor {version} cannot work with raptor {build} on {name}"
        ))
        .with_hint("upgrade to a version in between first; the changelog names it"));
    }
    if protocol > protocols.end() {
        return Err(CommandError::user(format!(
            "raptor {version} cannot read what raptor {build} may have written"
        ))
        .with_hint("to go back, restore a backup from before the upgrade with the old version"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use raptor_model::identity::testing::key;
    use raptor_model::{NoProgress, Role, Status};
    use raptor_planner::upgrade::UpgradeProgress;

    use super::*;

    fn view(build: &str, architecture: &str, protocol: u32) -> UpgradeView {
        let member = UpgradeMember {
            id: key(1).node_id(),
            name: "pi".parse().unwrap(),
            role: Role::Full,
            status: Status::Failed,
            build: build.to_owned(),
            architecture: architecture.to_owned(),
            protocol,
            takes_upgrades: true,
            progress: Some(UpgradeProgress::default()),
        };
        UpgradeView { upgrade: None, members: vec![member] }
    }

    fn binary(protocols: &str) -> Binary {
        let bytes = format!("<raptor-protocols>{protocols}</raptor-protocols>").into_bytes();
        Binary { bytes, architecture: "x86_64", version: "9.0.0".to_owned() }
    }

    #[test]
    fn without_a_target_an_upgrade_is_resumed_and_no_member_is_downgraded() {
        let mut view = view(RELEASE_VERSION, "x86_64", 1);
        let words =
            |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();
        assert_eq!(
            BinarySource::of(&words(&["v1.2.0"]), &view).unwrap(),
            BinarySource::Release("1.2.0".to_owned())
        );
        assert!(BinarySource::of(&words(&["1.2.0", "./raptor"]), &view).is_err());
        assert_eq!(BinarySource::of(&[], &view).unwrap(), BinarySource::ThisBinary);
        let version = RELEASE_VERSION.to_owned();
        let batches = vec![vec![key(1).node_id()]];
        view.upgrade = Some(Upgrade { id: "u".to_owned(), version, batches, ..Upgrade::default() });
        assert_eq!(BinarySource::of(&[], &view).unwrap(), BinarySource::LastUpgrade);
        view.upgrade.as_mut().unwrap().stopped = Some("pi: it crashed".to_owned());
        assert_eq!(BinarySource::of(&[], &view).unwrap(), BinarySource::ThisBinary);
        view.members[0].build = "99.0.0".to_owned();
        assert!(BinarySource::of(&[], &view).unwrap_err().message().contains("newer than"));
    }

    #[test]
    fn binary_must_speak_the_protocol_of_the_oldest_member() {
        let rejection = |protocols, of_member| {
            let checked = check_protocols(&binary(protocols), &view("1.0.0", "x86_64", of_member));
            checked.err().map_or_default(|error| error.message().to_owned())
        };
        assert_eq!([rejection("2-3", 2), rejection("2-3", 3)], ["", ""]);
        assert!(rejection("2-3", 1).contains("cannot work with raptor 1.0.0 on pi"));
        assert!(
            rejection("2-3", 4).contains("cannot read") && rejection("", 2).contains("too old")
        );
    }

    #[tokio::test]
    async fn architecture_of_a_member_that_is_away_must_not_be_missing() {
        let client = ApiClient::new(Path::new("/nowhere")).unwrap();
        let config = Config::default();
        let view = view("0.0.1", "armv7", 1);
        let session = Session::new("/nowhere");
        let search = BinarySearch {
            session: &session,
            client: &client,
            config: &config,
            view: &view,
            progress: &NoProgress,
        };
        let error = search.find(&BinarySource::Files(Vec::new())).await.err().unwrap();
        assert!(error.message().contains("for armv7 (pi) is missing, so nothing was changed"));
    }

    #[tokio::test]
    async fn architecture_and_protocol_of_a_worker_prevent_no_upgrade() {
        let client = ApiClient::new(Path::new("/nowhere")).unwrap();
        let config = Config::default();
        let mut view = view("0.0.1", "../invented", 0);
        view.members[0].role = Role::Worker;

        let session = Session::new("/nowhere");
        let search = BinarySearch {
            session: &session,
            client: &client,
            config: &config,
            view: &view,
            progress: &NoProgress,
        };
        assert!(search.find(&BinarySource::Files(Vec::new())).await.is_ok());
        assert!(check_protocols(&binary("2-3"), &view).is_ok());
    }
}
