//! `raptor module`: installs, lists and removes modules, and runs hooks.

use std::io::{IsTerminal, Read};
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::{Args, Subcommand};
use raptor_agent::process::hooks::{self, HookOutcome, HookRun};
use raptor_client::configuration::{self, trust};
use raptor_client::error::{CommandError, ErrorKind, ExitStatus};
use raptor_machines::config::error::nearest;
use raptor_machines::config::module::found_in;
use raptor_machines::config::{Home, InlineModule};
use raptor_model::{FieldChange, FieldPath, Hook, HookEvent};
use raptor_sys::task::spawn_blocking;
use serde::Serialize;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::cli::commands::config::{ConfigSource, write};
use crate::cli::global_options::GlobalOptions;
use crate::cli::outcome::{CommandResult, Outcome};
use crate::cli::output::{Report, Table, Text};

/// Install, list and remove modules, and run hooks
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:
  raptor module install ./modules/web
  raptor module ls
  raptor module rm web
  raptor module hook cluster_change")]
pub enum ModuleCommand {
    #[command(flatten)]
    Store(StoreCommand),
    Hook(HookArguments),
}

#[derive(Debug, Subcommand)]
pub enum StoreCommand {
    /// Install modules on the whole cluster: your own server types and compute types
    ///
    /// Modules are part of the cluster's configuration: every member gets them, including members that join
    /// later. An installed module does not change when its source changes.
    #[command(after_long_help = "Examples:
  raptor module install ./modules/web
  raptor module install web                        a folder of that name in the home's modules/
  raptor module install owner/repository@v1.2      from GitHub, at that tag
  raptor module install https://git.example.org/modules.git@4f2c91a")]
    Install {
        /// Folder, module name, OWNER/REPOSITORY or URL of a git repository, with @REVISION
        module: String,
    },
    /// List the installed modules
    #[command(after_long_help = "Examples:
  raptor module ls")]
    Ls,
    /// Remove a module; a bundled module with the same name is used again
    #[command(after_long_help = "Examples:
  raptor module rm web")]
    Rm {
        /// Module
        module: String,
    },
}

/// Short form of `raptor module install`, `ls` and `rm`
#[derive(Debug, Args)]
pub struct InstallShortArguments {
    /// What to install [default: list the installed modules]
    module: Option<String>,
    /// Remove the module
    #[arg(long, requires = "module")]
    remove: bool,
}

impl From<InstallShortArguments> for StoreCommand {
    fn from(InstallShortArguments { module, remove }: InstallShortArguments) -> Self {
        match module {
            Some(module) if remove => Self::Rm { module },
            Some(module) => Self::Install { module },
            None => Self::Ls,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum ModuleSource {
    Folder(PathBuf),
    Git { url: String, revision: Option<String> },
}

pub async fn run(globals: &GlobalOptions, command: StoreCommand) -> CommandResult<'_> {
    match command {
        StoreCommand::Install { module } => install(globals, &module).await,
        StoreCommand::Ls => Ok(list(globals).await?.into()),
        StoreCommand::Rm { module } => remove(globals, &module).await,
    }
}

async fn install<'a>(globals: &'a GlobalOptions, module: &str) -> CommandResult<'a> {
    let origin = origin(module, &Home::new(&globals.home))?;
    let modules = spawn_blocking(move || fetch(&origin)).await.map_err(|error| {
        CommandError::bug(format!("reading modules was interrupted: {error}"))
    })??;
    let sources = ConfigSource::open(globals).await?;
    let plan = plan(&modules, &installed(globals, &sources)?);
    let (mut names, mut changes) = (Vec::new(), Vec::new());
    for (name, inline) in &modules {
        // The plan says the same.
        if !globals.dry_run {
            globals.note(&format!("{name}: {}", describe(inline)));
        }
        names.push(name.as_str());
        changes.push(FieldChange::Set { path: path_of(name), value: json!(inline) });
    }
    write::with_plan(globals, sources, plan, changes, Some(format!("install {}", names.join(", "))))
}

async fn remove<'a>(globals: &'a GlobalOptions, module: &str) -> CommandResult<'a> {
    let sources = ConfigSource::open(globals).await?;
    let known = installed(globals, &sources)?;
    if !known.contains_key(module) {
        let names: Vec<&str> = known.keys().map(String::as_str).collect();
        let hint = match names.as_slice() {
            [] => "no modules are installed; bundled modules cannot be removed".to_owned(),
            names => format!("installed modules: {}", names.join(", ")),
        };
        return Err(
            CommandError::user(format!("no module {module:?} is installed")).with_hint(hint)
        );
    }
    let note = format!("remove module {module}");
    let change = FieldChange::Unset { path: path_of(module) };
    write::with_plan(globals, sources, vec![format!("{note}\n")], vec![change], Some(note))
}

fn describe(inline: &InlineModule) -> String {
    let files = match inline.files.len() {
        1 => "1 file".to_owned(),
        count => format!("{count} files"),
    };
    let revision = inline.revision.as_ref().map(|revision| format!(" at {revision}"));
    format!("{files}, sha256 {}{}", inline.sha256, revision.unwrap_or_default())
}

/// The planned changes, one per line, without modules that stay the same.
fn plan(
    modules: &[(String, InlineModule)],
    installed: &serde_json::Map<String, Value>,
) -> Vec<String> {
    let line = |(name, inline): &(String, InlineModule)| match installed.get(name) {
        Some(there) if *there == json!(inline) => None,
        Some(_) => Some(format!("replace {name}: {}\n", describe(inline))),
        None => Some(format!("install {name}: {}\n", describe(inline))),
    };
    modules.iter().filter_map(line).collect()
}

fn path_of(name: &str) -> FieldPath {
    FieldPath::root().join("modules").join(name)
}

fn installed(
    globals: &GlobalOptions,
    sources: &ConfigSource,
) -> Result<serde_json::Map<String, Value>, CommandError> {
    let effective = configuration::load(globals, sources.document.as_ref())?;
    let modules = effective.get("modules").and_then(Value::as_object).cloned();
    let mut modules = modules.unwrap_or_default();
    modules.retain(|name, _| !name.starts_with("_comment"));
    Ok(modules)
}

#[derive(Debug, Serialize)]
struct ModuleRow {
    kind: Option<String>,
    name: String,
    revision: Option<String>,
    sha256: Option<String>,
    source: Option<String>,
}

impl Report for Vec<ModuleRow> {
    fn text(&self, text: &mut Text) {
        let mut table = Table::new(["Module", "Kind", "Revision", "Sha256", "Source"]);
        for row in self {
            let [kind, revision, sha256, source] =
                [&row.kind, &row.revision, &row.sha256, &row.source]
                    .map(|cell| cell.as_deref().unwrap_or_default());
            table.push([
                &row.name,
                kind,
                &format!("{revision:.12}"),
                &format!("{sha256:.12}"),
                source,
            ]);
        }
        text.push(table.render());
    }
}

async fn list(globals: &GlobalOptions) -> Result<Vec<ModuleRow>, CommandError> {
    let mut rows = Vec::new();
    for (name, module) in installed(globals, &ConfigSource::open(globals).await?)? {
        let [kind, revision, sha256, source] = ["kind", "revision", "sha256", "source"]
            .map(|key| module[key].as_str().map(str::to_owned));
        rows.push(ModuleRow { kind, name, revision, sha256, source });
    }
    Ok(rows)
}

/// Finds out what `module` is: an existing folder, a module in the home, or a git repository.
fn origin(module: &str, home: &Home) -> Result<ModuleSource, CommandError> {
    let is_address = module.contains("://") || module.starts_with("git@");
    let folder = Path::new(module);
    if !is_address && folder.is_dir() {
        return Ok(ModuleSource::Folder(folder.to_owned()));
    }
    for kind in ["provisioning", "compute_types"] {
        let folder = home.modules_folder().join(kind).join(module);
        if !module.contains('/') && !module.starts_with('.') && folder.is_dir() {
            return Ok(ModuleSource::Folder(folder));
        }
    }
    // Look for the revision after the last slash: `git@host:path` has another @.
    let (place, name) = module.rsplit_once('/').unwrap_or(("", module));
    let (name, revision) = match name.split_once('@') {
        Some((name, revision)) => (name, Some(revision.to_owned())),
        None => (name, None),
    };
    let is_valid = |text: &str| !text.is_empty() && !text.starts_with('-');
    if !is_valid(name)
        || !is_valid(module)
        || revision.as_deref().is_some_and(|text| !is_valid(text))
    {
        return Err(CommandError::usage(format!("{module:?} is not a module name")));
    }
    if is_address {
        return Ok(ModuleSource::Git { url: format!("{place}/{name}"), revision });
    }
    if place.is_empty() || place.contains(['/', '.']) {
        let folder = home.modules_folder();
        return Err(CommandError::user(format!("there is no module {module:?}")).with_hint(
            format!("use a folder, a name in {}, OWNER/REPOSITORY, or a git URL", folder.display()),
        ));
    }
    Ok(ModuleSource::Git { url: format!("https://github.com/{place}/{name}.git"), revision })
}

/// Fetches and packs the modules at `origin`.
fn fetch(origin: &ModuleSource) -> Result<Vec<(String, InlineModule)>, CommandError> {
    let (folder, source, revision, _clone) = match origin {
        ModuleSource::Folder(folder) => (folder.clone(), folder.display().to_string(), None, None),
        ModuleSource::Git { url, revision } => {
            let (clone, commit) = cloned(url, revision.as_deref())?;
            (clone.path().to_owned(), without_login(url), Some(commit), Some(clone))
        }
    };
    let found =
        found_in(&folder).map_err(|error| CommandError::caused(ErrorKind::Config, &error))?;
    if found.is_empty() {
        return Err(CommandError::user(format!("there is no module in {source}")).with_hint(
            "a module is a folder with module.toml; a repository may have several in \
             provisioning/ and compute_types/",
        ));
    }
    let pack = |(name, kind, files)| {
        let packed = InlineModule::pack(kind, &source, revision.clone(), &files);
        let packed = packed.map_err(|error| CommandError::user(format!("{name}: {error}")))?;
        Ok((name, packed))
    };
    found.into_iter().map(pack).collect()
}

/// The URL without its password, for messages.
fn without_login(url: &str) -> String {
    match url.split_once("://") {
        Some((scheme, rest)) => {
            let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
            let host = authority.rsplit_once('@').map_or(authority, |(_, host)| host);
            format!("{scheme}://{host}/{path}")
        }
        None => url.to_owned(),
    }
}

/// Clones a repository. Returns the folder and the commit.
fn cloned(url: &str, revision: Option<&str>) -> Result<(TempDir, String), CommandError> {
    let folder = tempfile::tempdir()
        .map_err(|error| CommandError::file("create", Path::new("a temporary folder"), &error))?;
    let place = folder.path().display().to_string();
    // Run no hooks, neither the repository's nor the user's.
    let quiet = ["-c", "core.hooksPath=/dev/null", "-c", "protocol.ext.allow=never"];
    git(&[&quiet[..], &["clone", "--quiet", "--no-checkout", "--", url, &place]].concat(), url)?;
    let wanted = revision.unwrap_or("HEAD");
    let commit = [format!("refs/remotes/origin/{wanted}"), wanted.to_owned()]
        .iter()
        .find_map(|name| {
            let name = format!("{name}^{{commit}}");
            git(&["-C", &place, "rev-parse", "--quiet", "--verify", "--end-of-options", &name], url)
                .ok()
        })
        .ok_or_else(|| CommandError::user(format!("{} has no {wanted:?}", without_login(url))))?;
    let commit = commit.lines().last().unwrap_or_default().to_owned();
    git(&[&quiet[..], &["-C", &place, "checkout", "--quiet", "--detach", &commit]].concat(), url)?;
    Ok((folder, commit))
}

/// Runs git and returns its output.
fn git(arguments: &[&str], url: &str) -> Result<String, CommandError> {
    let failed = |why: &str| CommandError::user(format!("git, {}: {why}", without_login(url)));
    let mut command = Command::new("git");
    command.args(arguments).env("GIT_TERMINAL_PROMPT", "0");
    let output = command
        .output()
        .map_err(|error| failed(&error.to_string()).with_hint("install git, or name a folder"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(failed(stderr.trim().lines().last().unwrap_or("it failed")))
}

/// Maximum size of the event on standard input, in bytes.
const PAYLOAD_SIZE_MAX: u64 = 16 * 1024 * 1024;

/// Run a hook on this machine now, or all hooks of an event
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:
  raptor config set hooks.tell '{\"event\": \"cluster_change\", \"command\": \"cat >>/tmp/changes\"}'
  raptor module hook tell
  raptor module hook cluster_change
  echo '{\"event\": \"after_mesh\"}' | raptor module hook after_mesh")]
pub struct HookArguments {
    /// Name of a hook or of an event: `after_start_instance`, `after_slave`, `after_mesh`,
    /// `after_assimilate`, `cluster_change`, `deployed`, `deploy_failed`, `task_failing`
    pub name: String,
}

#[derive(Debug, Serialize)]
struct PlannedHook {
    command: String,
    event: HookEvent,
    hook: String,
    predicate: String,
}

impl Report for Vec<PlannedHook> {
    fn text(&self, text: &mut Text) {
        for planned in self {
            text.line(format!("{}: {}", planned.hook, planned.command));
        }
    }
}

impl Report for Vec<HookRun> {
    fn text(&self, text: &mut Text) {
        for run in self {
            text.push(&run.output);
            match &run.outcome {
                HookOutcome::Skipped => text.line(format!("{}: skipped", run.hook)),
                HookOutcome::Done => text.line(format!("{}: done", run.hook)),
                HookOutcome::Failed { why } => {
                    text.message(format!("error: hook {}: {why}", run.hook));
                }
            }
        }
    }

    fn exit_status(&self) -> ExitStatus {
        exit_status(self)
    }
}

pub async fn hook(globals: &GlobalOptions, arguments: HookArguments) -> CommandResult<'_> {
    let document = ConfigSource::open(globals).await?.document;
    let name = arguments.name.as_str();
    let loaded = trust::confirmed(globals, document.as_ref(), |it| {
        let is_of_event = it.value["event"].as_str().is_none_or(|event| event == name);
        it.section() == "hooks" && (it.name() == Some(name) || is_of_event)
    });
    let mut chosen = loaded.await?.config.hooks;
    let event = HookEvent::ALL.into_iter().find(|event| event.name() == name);
    if event.is_none() && !chosen.contains_key(name) {
        let names = chosen.keys().map(String::as_str).chain(HookEvent::ALL.map(HookEvent::name));
        let error = CommandError::user(format!("there is no hook and no event named {name}"));
        return Err(match nearest(name, names) {
            Some(nearest) => error.with_hint(format!("did you mean {nearest}?")),
            None => error,
        });
    }
    chosen.retain(|key, hook| key == name || Some(hook.event) == event);
    let mut plan = Vec::new();
    for (hook, Hook { command, event, predicate, .. }) in chosen.clone() {
        plan.push(PlannedHook { command, event, hook, predicate });
    }
    Ok(Outcome::change(plan, async move {
        let given = payload()?;
        let home = Home::new(&globals.home);
        let mut runs = Vec::new();
        for (name, hook) in &chosen {
            let payload = given.clone().unwrap_or_else(|| json!({"event": hook.event}));
            runs.push(hooks::run(name, hook, &payload, &home).await);
        }
        Ok(runs.into())
    }))
}

fn exit_status(runs: &[HookRun]) -> ExitStatus {
    let has_failed = |run: &&HookRun| matches!(run.outcome, HookOutcome::Failed { .. });
    ExitStatus::of_failures(runs.iter().filter(has_failed).count(), runs.len())
}

/// The event from standard input; none if that is a terminal or empty.
fn payload() -> Result<Option<Value>, CommandError> {
    let input = std::io::stdin();
    if input.is_terminal() {
        return Ok(None);
    }
    let mut text = String::new();
    let read = input.lock().take(PAYLOAD_SIZE_MAX).read_to_string(&mut text);
    read.map_err(|error| CommandError::user(format!("standard input cannot be read: {error}")))?;
    if text.trim().is_empty() {
        return Ok(None);
    }
    let value = serde_json::from_str(&text);
    value
        .map(Some)
        .map_err(|error| CommandError::user(format!("standard input is not valid JSON: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn module_argument_is_recognised_as_a_folder_or_git_repository() {
        let folder = tempfile::tempdir().unwrap();
        let home = Home::new(folder.path());
        let own = home.modules_folder().join("provisioning/web");
        std::fs::create_dir_all(&own).unwrap();
        let git = |url: &str, revision: Option<&str>| ModuleSource::Git {
            url: url.to_owned(),
            revision: revision.map(str::to_owned),
        };
        for (module, meant) in [
            ("web", ModuleSource::Folder(own.clone())),
            ("/tmp", ModuleSource::Folder("/tmp".into())),
            ("a/b", git("https://github.com/a/b.git", None)),
            ("a/b@v1.2", git("https://github.com/a/b.git", Some("v1.2"))),
            ("https://u:p@h/x/y.git@4f2", git("https://u:p@h/x/y.git", Some("4f2"))),
            ("git@h:x/y.git@main", git("git@h:x/y.git", Some("main"))),
            ("file:///srv/y", git("file:///srv/y", None)),
        ] {
            assert_eq!(origin(module, &home).ok(), Some(meant), "{module}");
        }
        for module in ["nothing", "./nothing", "a/b/c", "a/", "a/b@", "a/--upload-pack=x", "-a/b"] {
            assert!(origin(module, &home).is_err(), "{module}");
        }
    }

    #[test]
    fn install_plan_lists_new_and_replaced_modules() {
        let pack = |text: &str| {
            let files = [("a".to_owned(), text.as_bytes().to_vec().into())].into_iter().collect();
            InlineModule::pack("server_type", "/m", None, &files).unwrap()
        };
        let new = [("web".to_owned(), pack("1"))];
        let none = serde_json::Map::new();
        assert!(plan(&new, &none)[0].starts_with("install web: 1 file, sha256 "));
        let mut there = none;
        there.insert("web".to_owned(), json!(pack("1")));
        assert!(plan(&new, &there).is_empty());
        there.insert("web".to_owned(), json!(pack("2")));
        assert!(plan(&new, &there)[0].starts_with("replace web: "));
    }

    #[test]
    fn passwords_are_removed_from_git_addresses() {
        assert_eq!(without_login("https://u:p@h/x.git"), "https://h/x.git");
        assert_eq!(without_login("git@h:x.git"), "git@h:x.git");
    }

    #[test]
    fn exit_status_is_partial_when_only_some_hooks_fail() {
        let run = |failed: bool| {
            let failure = HookOutcome::Failed { why: "no".to_owned() };
            let outcome = if failed { failure } else { HookOutcome::Done };
            HookRun { hook: "it".to_owned(), outcome, output: String::new() }
        };
        assert_eq!(exit_status(&[run(true)]), ExitStatus::FAILED);
        assert_eq!(exit_status(&[run(true), run(false)]), ExitStatus::PARTIAL);
        assert_eq!(exit_status(&[run(false)]), ExitStatus::DONE);
    }
}
