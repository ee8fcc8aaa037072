//! Reads and replaces the content of volumes on their members, as archives of `tar`.

use raptor_api::deploy::records;
use raptor_api::{ApiClient, VolumeDriver, VolumeReport};
use raptor_model::{AppRecords, Name};
use raptor_planner::services::volumes::{AppVolume, app_volumes};
use raptor_store::backup::catalog::ARCHIVE_SIZE_MAX;
use serde_json::Value;
use zeroize::Zeroizing;

use crate::cli::error::CliError;
use crate::cli::output::bytes;
use crate::cli::terminal;

/// Where the volume is in the container that reads it, and what begins the names in such an archive.
const FOLDER: &str = "volume";

/// An archive without files: the image of the container that reads a volume.
const EMPTY_ARCHIVE: [u8; 1024] = [0; 1024];

/// Longest name of a file in an archive's first header.
const HEADER_NAME_LENGTH: usize = 100;

/// Runs programs on the member that has a volume.
pub struct VolumeMember<'c> {
    pub client: &'c ApiClient,
    pub node: Name,
}

impl VolumeMember<'_> {
    /// All files of a volume with their owners and modes.
    pub async fn read(&self, volume: &VolumeReport) -> Result<Zeroizing<Vec<u8>>, CliError> {
        if volume.size_bytes.is_some_and(|size| size > ARCHIVE_SIZE_MAX) {
            return Err(too_large(&volume.name));
        }
        let content = match volume.driver {
            VolumeDriver::Folder => {
                let folder = ["--directory", &volume.path, "."];
                let argv = [&["tar", "--create", "--numeric-owner"], &folder[..]].concat();
                self.run(&argv, &[]).await?
            }
            VolumeDriver::Docker => {
                let container = self.open(&volume.name).await?;
                let source = format!("{}:/{FOLDER}", container.id);
                let content = self.run(&["docker", "cp", &source, "-"], &[]).await;
                self.close(&container).await;
                content?
            }
        };
        if content.len() as u64 > ARCHIVE_SIZE_MAX {
            return Err(too_large(&volume.name));
        }
        Ok(content)
    }

    /// Replaces all files of a volume. The member must have it.
    pub async fn replace(&self, volume: &VolumeReport, content: &[u8]) -> Result<(), CliError> {
        // Volumes of the two drivers have different archives, and each can take both.
        let header = &content[..content.len().min(HEADER_NAME_LENGTH)];
        let has_folder = header.starts_with(format!("{FOLDER}/").as_bytes());
        match volume.driver {
            VolumeDriver::Folder => {
                self.run(&["find", &volume.path, "-mindepth", "1", "-delete"], &[]).await?;
                let strip =
                    if has_folder { "--strip-components=1" } else { "--strip-components=0" };
                let options = ["--numeric-owner", "--preserve-permissions", strip];
                let folder = ["--directory", &volume.path];
                self.run(&[&["tar", "--extract"], &options[..], &folder].concat(), content).await?;
            }
            VolumeDriver::Docker => {
                self.empty(&volume.name).await?;
                let container = self.open(&volume.name).await?;
                let folder = if has_folder { "" } else { FOLDER };
                let target = format!("{}:/{folder}", container.id);
                let copied = self.run(&["docker", "cp", "-", &target], content).await;
                self.close(&container).await;
                copied?;
            }
        }
        Ok(())
    }

    /// Creates a volume of the Docker engine again, with its labels and options.
    async fn empty(&self, name: &str) -> Result<(), CliError> {
        let inspect = ["docker", "volume", "inspect", "--format", "{{json .}}", "--", name];
        let described = self.run(&inspect, &[]).await?;
        let described: Value = serde_json::from_slice(&described)
            .map_err(|error| CliError::remote(format!("docker volume inspect {name}: {error}")))?;
        let mut create = vec!["docker".to_owned(), "volume".to_owned(), "create".to_owned()];
        create.extend(described["Driver"].as_str().map(|driver| format!("--driver={driver}")));
        for (field, flag) in [("Labels", "label"), ("Options", "opt")] {
            for (key, value) in described[field].as_object().into_iter().flatten() {
                create.push(format!("--{flag}={key}={}", value.as_str().unwrap_or_default()));
            }
        }
        create.extend(["--".to_owned(), name.to_owned()]);
        let removed = self.run(&["docker", "volume", "rm", "--", name], &[]).await;
        removed.map_err(|error| error.with_hint("stop the services that use it first"))?;
        let create: Vec<&str> = create.iter().map(String::as_str).collect();
        self.run(&create, &[]).await.map(drop)
    }

    /// Creates a container that has the volume and never runs. The engine reads and writes its files, so that
    /// this works without root and for volumes on other machines.
    async fn open(&self, volume: &str) -> Result<ReaderContainer, CliError> {
        let image = self.run(&["docker", "import", "-"], &EMPTY_ARCHIVE).await?;
        let image = String::from_utf8_lossy(&image).trim().to_owned();
        let mount = format!("--volume={volume}:/{FOLDER}");
        let create = ["docker", "create", "--network=none", &mount, &image, "-"];
        let id = match self.run(&create, &[]).await {
            Ok(id) => String::from_utf8_lossy(&id).trim().to_owned(),
            Err(error) => {
                let _ = self.run(&["docker", "image", "rm", &image], &[]).await;
                return Err(error);
            }
        };
        Ok(ReaderContainer { id, image })
    }

    async fn close(&self, container: &ReaderContainer) {
        // What stays takes no space.
        let _ = self.run(&["docker", "rm", &container.id], &[]).await;
        let _ = self.run(&["docker", "image", "rm", &container.image], &[]).await;
    }

    async fn run(&self, argv: &[&str], input: &[u8]) -> Result<Zeroizing<Vec<u8>>, CliError> {
        let (mut output, mut errors) = (Zeroizing::new(Vec::new()), Vec::new());
        let words: Vec<String> = argv.iter().map(|word| (*word).to_owned()).collect();
        let node = self.node.to_string();
        let run = terminal::run_with(self.client, &node, words, input, &mut output, &mut errors);
        let status = run.await?;
        if status == 0 {
            return Ok(output);
        }
        let errors = String::from_utf8_lossy(&errors).trim().to_owned();
        let command = argv[..argv.len().min(3)].join(" ");
        Err(CliError::remote(format!("{node}: `{command}` ended with status {status}: {errors}")))
    }
}

/// A container through which a volume is read, and its image.
struct ReaderContainer {
    id: String,
    image: String,
}

fn too_large(name: &str) -> CliError {
    CliError::user(format!("the volume {name} is larger than 1 GiB"))
        .with_hint("copy it with a program of its own, such as a database's dump")
}

/// The volumes that only `app` has, which go with it.
pub fn own_volumes(document: &Value, app: &str, known: &[VolumeReport]) -> Vec<VolumeReport> {
    let used = app_volumes(&records(document));
    let is_own = |report: &&VolumeReport| {
        let mut users = used.iter().filter(|volume| volume.name == report.name).peekable();
        users.peek().is_some() && users.all(|volume| volume.app == app && !volume.is_external)
    };
    known
        .iter()
        .filter(|report| report.apps.iter().any(|user| user == app))
        .filter(is_own)
        .cloned()
        .collect()
}

/// `shop_db (1.2 GB), shop_media (size unknown)`.
pub fn describe(volumes: &[VolumeReport]) -> String {
    let one = |volume: &VolumeReport| {
        let size = volume.size_bytes.map_or_else(|| "size unknown".to_owned(), bytes);
        format!("{} ({size})", volume.name)
    };
    volumes.iter().map(one).collect::<Vec<_>>().join(", ")
}

/// How the apps of the document use the volume `name`.
pub fn uses(apps: &AppRecords, name: &str) -> Vec<AppVolume> {
    app_volumes(apps).into_iter().filter(|volume| volume.name == name).collect()
}
