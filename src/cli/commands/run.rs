//! `raptor run`: an app of one service, without a file.

use clap::Args;
use raptor_compose::{LocalPath, ProjectFiles, Request, read};
use serde_json::{Map, Value, json};

use crate::cli::commands::deploy;
use crate::cli::error::CliError;
use crate::cli::exit_status::ExitStatus;
use crate::cli::global_options::GlobalOptions;
use crate::cli::interrupt::Interrupt;
use crate::cli::operations::apps::Project;

/// The file that is made of the arguments. There is none on disk.
const FILE_NAME: &str = "raptor-run.json";

/// Run an image as a service
///
/// The service is an app of its own. raptor restarts it when it fails. The same command with another image
/// or other options replaces it without dropping a request.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor run nginx -p 8080:80
  raptor run --name cache -v data:/data redis:7
  raptor run -e TZ=UTC alpine -- sh -c 'while true; do date; sleep 10; done'
  raptor service rm nginx")]
pub struct RunArguments {
    /// Image
    pub image: String,

    /// Command for the container [default: the image's]
    #[arg(last = true, value_name = "CMD")]
    pub command: Vec<String>,

    /// Name of the app [default: the image's]
    #[arg(long)]
    pub name: Option<String>,

    /// Publish a port, such as 8080:80; may be repeated
    #[arg(short, long = "publish", value_name = "PORT")]
    pub ports: Vec<String>,

    /// Set an environment variable; may be repeated
    #[arg(short, long = "env", value_name = "NAME=VALUE")]
    pub environment: Vec<String>,

    /// Mount a volume or folder, such as data:/data; may be repeated
    #[arg(short = 'V', long = "volume", value_name = "NAME:PATH")]
    pub volumes: Vec<String>,

    /// Do not wait until the service is ready
    #[arg(long)]
    pub detach: bool,
}

/// Deploys the image and waits until it is ready.
///
/// # Errors
/// An argument is invalid, no agent answers, or the service does not get ready.
pub async fn run(
    globals: &GlobalOptions,
    arguments: RunArguments,
    interrupt: Interrupt,
) -> Result<ExitStatus, CliError> {
    let folder = std::env::current_dir();
    let folder = folder.map_err(|error| CliError::file("find", ".".as_ref(), &error))?;
    let folder = folder.to_string_lossy().into_owned();
    let path = format!("{}/{FILE_NAME}", folder.trim_end_matches('/'));
    let files = Generated { path: path.clone(), text: compose_file(&arguments).to_string() };
    let reading = read(&Request { files: vec![path], folder, ..Request::default() }, &files);
    deploy::run_reading(globals, reading, &[], arguments.detach, interrupt).await
}

/// The arguments as a Compose file.
fn compose_file(arguments: &RunArguments) -> Value {
    let name = arguments.name.clone().unwrap_or_else(|| name_of(&arguments.image));
    let escape = |texts: &[String]| -> Vec<String> {
        // A file may contain variables; arguments do not.
        texts.iter().map(|text| text.replace('$', "$$")).collect()
    };
    let mut service = json!({
        "image": arguments.image,
        "restart": "always",
        "ports": escape(&arguments.ports),
        "environment": escape(&arguments.environment),
        "volumes": escape(&arguments.volumes),
    });
    if !arguments.command.is_empty() {
        service["command"] = json!(escape(&arguments.command));
    }
    let sources = arguments.volumes.iter().filter_map(|volume| volume.split_once(':'));
    let named =
        sources.map(|(source, _)| source).filter(|source| !source.starts_with(['/', '.', '~']));
    let volumes: Map<String, Value> = named.map(|name| (name.to_owned(), Value::Null)).collect();
    json!({"name": name, "services": {&name: service}, "volumes": volumes})
}

/// `ghcr.io/a/web:1` is called `web`.
fn name_of(image: &str) -> String {
    let last = image.rsplit('/').next().unwrap_or(image);
    let name = last.split(['@', ':']).next().unwrap_or(last).to_ascii_lowercase();
    let is_sound = |letter: &char| letter.is_ascii_alphanumeric() || matches!(letter, '-' | '_');
    name.chars().filter(is_sound).collect()
}

/// The person's files, and one that exists only here.
struct Generated {
    path: String,
    text: String,
}

impl ProjectFiles for Generated {
    fn read(&self, path: &str) -> Result<Option<String>, String> {
        if path == self.path { Ok(Some(self.text.clone())) } else { Project.read(path) }
    }

    fn inspect(&self, path: &str) -> Result<LocalPath, String> {
        Project.inspect(path)
    }
}

#[cfg(test)]
mod tests {
    use raptor_model::service::Runtime;

    use super::*;

    #[test]
    fn arguments_become_an_app_with_one_service() {
        let arguments = RunArguments {
            image: "ghcr.io/a/Web:1.2".to_owned(),
            command: vec!["echo".to_owned(), "$HOME".to_owned()],
            name: None,
            ports: vec!["8080:80".to_owned()],
            environment: vec!["A=$b".to_owned()],
            volumes: vec!["data:/data".to_owned()],
            detach: false,
        };
        let path = "/p/run.json".to_owned();
        let files = Generated { path: path.clone(), text: compose_file(&arguments).to_string() };
        let request = Request { files: vec![path], folder: "/p".to_owned(), ..Request::default() };
        let reading = read(&request, &files);
        assert_eq!((&reading.refusals[..], reading.app.name.as_str()), (&[][..], "web"));
        let service = &reading.app.services["web"];
        assert!(
            matches!(&service.runtime, Runtime::Docker { image, .. } if image == "ghcr.io/a/Web:1.2")
        );
        assert_eq!(service.command.as_ref().unwrap()[1], "$HOME");
        assert_eq!(
            (service.environment["A"].as_str(), service.ports[0].published),
            ("$b", Some(8080))
        );
        assert!(service.has_local_data());
    }
}
