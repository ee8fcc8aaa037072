//! Finds and checks the programs that an upgrade installs.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use raptor_api::blobs::{BlobKind, GetBlob};
use raptor_api::{ApiClient, ClientError};
use raptor_machines::config::artefact_store::digest_of;
use raptor_machines::config::{ARTEFACT_BYTES_MAX, Config};
use raptor_machines::program::{Program, own_architecture};
use raptor_machines::release::Release;
use raptor_model::shell::hint_argument;
use raptor_model::snapshot::is_valid_name;
use raptor_model::version::{is_newer, is_version};
use raptor_model::{BUILD, Progress};
use raptor_planner::upgrade::{ProgramFile, Upgrade, UpgradeMember, UpgradeView, names};
use raptor_sys::files::{OWN_PROGRAM, read_bounded};

use crate::error::{CommandError, ErrorKind};
use crate::input_file::InputFile;
use crate::session::Session;

#[derive(Debug, PartialEq, Eq)]
pub enum Source {
    ThisProgram,
    /// The signed release of this version.
    Release(String),
    Files(Vec<PathBuf>),
    /// The programs of the last upgrade, which the members have.
    LastUpgrade,
}

impl Source {
    /// From the values of `--to`. Without any it never goes back to an older version, and it does not turn an
    /// interrupted upgrade around.
    pub fn of(words: &[String], view: &UpgradeView) -> Result<Self, CommandError> {
        fn version(word: &str) -> Option<&str> {
            Some(word.strip_prefix('v').unwrap_or(word))
                .filter(|it| is_version(it) && !Path::new(word).is_file())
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
            is_newer(&last.version, BUILD)
                || (is_running && (last.version == BUILD || last.is_downgrade))
        });
        let version = resumed.map_or(BUILD, |last| &last.version);
        let is_agreed = resumed.is_some_and(|last| last.is_downgrade && is_running);
        let ahead = |it: &&UpgradeMember| {
            !it.role.is_worker() && is_newer(&it.build, version) && !is_agreed
        };
        if let Some(UpgradeMember { name, build, .. }) = view.members.iter().find(ahead) {
            return Err(CommandError::user(format!(
                "{name} runs raptor {build}, which is newer than {version}"
            ))
            .with_hint(format!(
                "`raptor upgrade --to {}` upgrades the others to it",
                hint_argument(build)
            )));
        }
        Ok(if resumed.is_some() { Self::LastUpgrade } else { Self::ThisProgram })
    }
}

/// Programs of one version.
#[derive(Default)]
pub struct Target {
    pub version: String,
    /// By architecture.
    pub programs: BTreeMap<String, ProgramFile>,
    /// Those that the members do not have yet, by SHA-256.
    pub uploads: BTreeMap<String, Program>,
}

pub struct Search<'a> {
    pub session: &'a Session,
    pub client: &'a ApiClient,
    pub config: &'a Config,
    pub view: &'a UpgradeView,
    pub progress: &'a dyn Progress,
}

impl Search<'_> {
    /// Fails unless there is a program for every full member that will follow, even if it is away.
    pub async fn find(&self, source: &Source) -> Result<Target, CommandError> {
        let mut target = match (source, &self.view.upgrade) {
            (Source::Files(files), _) => read_files(self.session, files)?,
            (Source::Release(version), _) => {
                Target { version: version.clone(), ..Target::default() }
            }
            (Source::LastUpgrade, Some(Upgrade { version, programs, .. })) => {
                Target { version: version.clone(), programs: programs.clone(), ..Target::default() }
            }
            _ if own_architecture().is_some() => read_files(self.session, &[OWN_PROGRAM.into()])?,
            _ => Target { version: BUILD.to_owned(), ..Target::default() },
        };
        let mut needed = BTreeMap::<&str, Vec<&UpgradeMember>>::new();
        for member in
            self.view.members.iter().filter(|it| !it.build.is_empty() && it.obstacle().is_none())
        {
            needed.entry(&member.architecture).or_default().push(member);
        }
        for (architecture, members) in needed {
            if !target.programs.contains_key(architecture) {
                match self.find_one(source, &target.version, architecture).await {
                    Ok(program) => target.add(program),
                    // A worker could invent an architecture. Without a program, it reports that it is skipped.
                    Err(_) if members.iter().all(|member| member.role.is_worker()) => {}
                    Err(why) => return Err(missing(&target.version, architecture, &members, &why)),
                }
            }
        }
        for program in target.uploads.values() {
            check_protocols(program, self.view)?;
        }
        Ok(target)
    }

    async fn find_one(
        &self,
        source: &Source,
        version: &str,
        architecture: &str,
    ) -> Result<Program, MissingProgram> {
        // The architecture becomes a part of a URL.
        if !is_valid_name(architecture) {
            return Err(MissingProgram::InvalidArchitecture);
        }

        let mut artefacts = self.config.artefacts.values();
        let artefact = artefacts.find(|it| {
            it.target.as_deref() == Some(architecture) && it.version.as_deref() == Some(version)
        });
        let stored = match source {
            Source::ThisProgram => artefact.map(|artefact| &artefact.sha256),
            Source::Release(_) | Source::LastUpgrade => None,
            Source::Files(_) => return Err(MissingProgram::NoFile),
        };
        if let Some(sha256) = stored {
            let bytes =
                self.client.download(&GetBlob::new(BlobKind::Artefact, sha256.clone())).await?;
            if digest_of(&bytes) != *sha256 {
                return Err(MissingProgram::DamagedCopy);
            }
            return Program::read(bytes, Some(architecture)).map_err(MissingProgram::Unusable);
        }
        let release =
            Release::of(version, &self.config.release).ok_or(MissingProgram::NoRelease)?;
        let fetched = release.fetch(architecture, self.progress, architecture).await;
        match &fetched {
            Ok(_) => self.progress.done(architecture, "downloaded; its signature is valid"),
            Err(_) => self.progress.failed(architecture, "not downloaded"),
        }
        fetched.map_err(MissingProgram::Unusable)
    }
}

/// Why there is no binary for an architecture.
#[derive(Debug, thiserror::Error)]
enum MissingProgram {
    #[error("that is not the name of an architecture")]
    InvalidArchitecture,
    #[error("no file is for it")]
    NoFile,
    #[error(transparent)]
    Download(#[from] ClientError),
    #[error("the member's copy has another SHA-256")]
    DamagedCopy,
    #[error(
        "there is no release to download it from (the settings release.url and release.public_key)"
    )]
    NoRelease,
    #[error("{0:#}")]
    Unusable(anyhow::Error),
}

impl Target {
    fn add(&mut self, program: Program) {
        let (sha256, bytes) = (digest_of(&program.bytes), program.bytes.len() as u64);
        self.programs
            .insert(program.architecture.to_owned(), ProgramFile { sha256: sha256.clone(), bytes });
        self.uploads.insert(sha256, program);
    }
}

fn missing(
    version: &str,
    architecture: &str,
    members: &[&UpgradeMember],
    why: &MissingProgram,
) -> CommandError {
    let of = names(members);
    CommandError::user(format!("raptor {version} for {architecture} ({of}) is missing, so nothing was changed: {why}"))
        .with_hint("`raptor upgrade --to FILE --to FILE` takes a program or a release's archive for each architecture")
}

fn read_files(session: &Session, files: &[PathBuf]) -> Result<Target, CommandError> {
    let mut target = Target::default();
    for file in files {
        let bytes = read_bounded(InputFile::open(session, file)?.path(), ARTEFACT_BYTES_MAX)
            .map_err(|error| CommandError::caused(ErrorKind::User, &error))?;
        let refused = |why: String| {
            CommandError::user(format!("cannot upgrade to {}: {why}", file.display()))
        };
        let program = Program::read(bytes, None).map_err(|error| refused(format!("{error:#}")))?;
        if !target.programs.is_empty() && program.version != target.version {
            return Err(refused(format!(
                "it is raptor {}, and the other is {}",
                program.version, target.version
            )));
        }
        target.version.clone_from(&program.version);
        if target.programs.contains_key(program.architecture) {
            return Err(refused(format!("another file is for {} too", program.architecture)));
        }
        target.add(program);
    }
    Ok(target)
}

/// The new program must speak the protocol of every full member, and read all that they may have written.
/// A worker could claim any protocol to prevent the upgrade.
fn check_protocols(program: &Program, view: &UpgradeView) -> Result<(), CommandError> {
    let version = &program.version;
    let protocols = program.protocols().ok_or_else(|| {
        CommandError::user(format!(
            "this build of raptor {version} is too old for `raptor upgrade`"
        ))
    })?;
    let known =
        view.members.iter().filter(|member| !member.build.is_empty() && !member.role.is_worker());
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

    fn program(protocols: &str) -> Program {
        let bytes = format!("<raptor-protocols>{protocols}</raptor-protocols>").into_bytes();
        Program { bytes, architecture: "x86_64", version: "9.0.0".to_owned() }
    }

    #[test]
    fn without_a_target_an_upgrade_is_resumed_and_no_member_is_downgraded() {
        let mut view = view(BUILD, "x86_64", 1);
        let words = |words: &[&str]| words.iter().map(|it| (*it).to_owned()).collect::<Vec<_>>();
        assert_eq!(
            Source::of(&words(&["v1.2.0"]), &view).unwrap(),
            Source::Release("1.2.0".to_owned())
        );
        assert!(Source::of(&words(&["1.2.0", "./raptor"]), &view).is_err());
        assert_eq!(Source::of(&[], &view).unwrap(), Source::ThisProgram);
        let (version, batches) = (BUILD.to_owned(), vec![vec![key(1).node_id()]]);
        view.upgrade = Some(Upgrade { id: "u".to_owned(), version, batches, ..Upgrade::default() });
        assert_eq!(Source::of(&[], &view).unwrap(), Source::LastUpgrade);
        view.upgrade.as_mut().unwrap().stopped = Some("pi: it crashed".to_owned());
        assert_eq!(Source::of(&[], &view).unwrap(), Source::ThisProgram);
        view.members[0].build = "99.0.0".to_owned();
        assert!(Source::of(&[], &view).unwrap_err().message().contains("newer than"));
    }

    #[test]
    fn program_must_speak_the_protocol_of_the_oldest_member() {
        let refusal = |protocols, of_member| {
            let checked = check_protocols(&program(protocols), &view("1.0.0", "x86_64", of_member));
            checked.err().map(|error| error.message().to_owned()).unwrap_or_default()
        };
        assert_eq!([refusal("2-3", 2), refusal("2-3", 3)], ["", ""]);
        assert!(refusal("2-3", 1).contains("cannot work with raptor 1.0.0 on pi"));
        assert!(refusal("2-3", 4).contains("cannot read") && refusal("", 2).contains("too old"));
    }

    #[tokio::test]
    async fn architecture_of_a_member_that_is_away_must_not_be_missing() {
        let (client, config) = (ApiClient::new(Path::new("/nowhere")).unwrap(), Config::default());
        let view = view("0.0.1", "armv7", 1);
        let session = Session::new("/nowhere");
        let search = Search {
            session: &session,
            client: &client,
            config: &config,
            view: &view,
            progress: &NoProgress,
        };
        let error = search.find(&Source::Files(Vec::new())).await.err().unwrap();
        assert!(error.message().contains("for armv7 (pi) is missing, so nothing was changed"));
    }

    #[tokio::test]
    async fn architecture_and_protocol_of_a_worker_prevent_no_upgrade() {
        let client = ApiClient::new(Path::new("/nowhere")).unwrap();
        let config = Config::default();
        let mut view = view("0.0.1", "../invented", 0);
        view.members[0].role = Role::Worker;

        let session = Session::new("/nowhere");
        let search = Search {
            session: &session,
            client: &client,
            config: &config,
            view: &view,
            progress: &NoProgress,
        };
        assert!(search.find(&Source::Files(Vec::new())).await.is_ok());
        assert!(check_protocols(&program("2-3"), &view).is_ok());
    }
}
